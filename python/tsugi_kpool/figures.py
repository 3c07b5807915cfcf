"""The style of matplotlib figures."""

import contextlib
from collections.abc import Iterator
from typing import Any

STYLE = {
    "font.size": 10.5,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "grid.color": "#e5e7eb",
    "axes.axisbelow": True,
    "axes.titlelocation": "left",
}


@contextlib.contextmanager
def styled_figure(**size: Any) -> Iterator[Any]:
    """Yield a matplotlib figure. Draw and save it inside the block, where the style applies."""
    import matplotlib
    from matplotlib.figure import Figure

    with matplotlib.rc_context(STYLE):
        yield Figure(**size)
