"""The style of matplotlib figures."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any


@contextlib.contextmanager
def styled_figure(**size: Any) -> Iterator[Any]:
    """Yield a matplotlib figure. Draw and save it inside the block, where the style applies."""
    import matplotlib.style
    from matplotlib.figure import Figure

    with matplotlib.style.context(Path(__file__).with_suffix(".mplstyle")):
        yield Figure(**size)
