"""Show that a long phase is alive, and how far it is: as a bar on a terminal, and elsewhere in regular lines."""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar

_TICK_S = 0.5


class Phase:
    """Work on ``total`` units, or on an unknown number if that is 0. If none are counted, ``unit`` describes it."""

    def __init__(self, label: str, total: int, unit: str):
        self.label, self.total, self.unit = label, total, unit
        self.done = 0
        self._start = time.monotonic()

    def __str__(self) -> str:
        from tqdm import tqdm

        seconds = time.monotonic() - self._start
        done = min(self.done, self.total)
        if self.total:
            state = f"{done:,}/{self.total:,} {self.unit}"
        else:
            state = f"{self.done:,} {self.unit}" if self.done else self.unit

        if 0 < done < self.total:
            return f"{state}, {tqdm.format_interval(seconds * (self.total - done) / done)} left"
        return f"{state}, {tqdm.format_interval(seconds)} so far"


_counted: ContextVar[Phase | None] = ContextVar("counted", default=None)


@contextlib.contextmanager
def counting(phase: Phase) -> Iterator[None]:
    """Let :func:`advance` count for this phase."""
    token = _counted.set(phase)
    try:
        yield
    finally:
        _counted.reset(token)


def advance(count: int, unit: str) -> None:
    """Report finished work to the current phase, if that counts this unit."""
    phase = _counted.get()
    if phase is not None and phase.unit == unit:
        phase.done += count


@contextlib.contextmanager
def ticking(tick: Callable[[], None]) -> Iterator[None]:
    """Call ``tick`` regularly from another thread, because a single pass of a large model can take minutes."""
    has_ended = threading.Event()

    def run() -> None:
        with contextlib.suppress(OSError):  # the main thread reports a closed or full output
            while not has_ended.wait(_TICK_S):
                tick()

    thread = threading.Thread(target=run, name="tsugi-kpool progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


@contextlib.contextmanager
def as_bar(phase: Phase) -> Iterator[None]:
    from tqdm import tqdm

    layout = "|{bar}| {desc}" if phase.total else "{desc}"
    options = {"bar_format": f"{phase.label:10}{layout}", "dynamic_ncols": True, "leave": False}
    with tqdm(total=phase.total, desc=str(phase), **options) as bar:

        def draw() -> None:
            bar.n = min(phase.done, phase.total)
            bar.set_description_str(str(phase))

        with ticking(draw):
            yield
