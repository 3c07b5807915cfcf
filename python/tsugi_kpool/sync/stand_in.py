"""A thread that answers syncs for a rank whose training has stalled, so that the other ranks keep synchronizing."""

import contextlib
import math
import statistics
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator

import torch

#: A step has stalled once it has taken this many times as long as the median of the last ones.
_PATIENCE, _HISTORY = 2.0, 9
_POLLS_PER_STEP = 4
_SHORTEST_POLL_S, _LONGEST_POLL_S = 0.01, 0.25


class StandIn:
    """Calls the method ``answer`` repeatedly while a step is overdue, and never during :meth:`excluded`.

    Args:
        answer: Returns whether to call it again during this step. It must not block.
    """

    def __init__(self, answer: Callable[[], bool], device: torch.device):
        self._answer = weakref.WeakMethod(answer)
        self._device = device
        self._lock = threading.RLock()
        self._closed = threading.Event()
        self._steps: deque[float] = deque(maxlen=_HISTORY)
        self._began: float | None = None  # the current step
        self._due = math.inf
        self._stream: torch.cuda.Stream | None = None
        self._error: Exception | None = None
        self.poll_s = _LONGEST_POLL_S

    def start(self) -> None:
        # Python would kill a daemon thread inside of a torch operator, which aborts the process.
        threading.Thread(target=self._run, name="tsugi_kpool stand-in", daemon=False).start()

    def close(self) -> None:
        with self._lock:
            self._due = math.inf
            self._closed.set()

    @contextlib.contextmanager
    def excluded(self) -> Iterator[None]:
        """Keep the thread out of the block, and first raise what ``answer`` has raised."""
        with self._lock:
            error, self._error = self._error, None
            if error is not None:
                raise error
            yield

    def begin_step(self) -> None:
        now = time.perf_counter()
        if self._began is not None:
            self._steps.append(now - self._began)
            step_s = statistics.median(self._steps)
            self.poll_s = min(max(step_s / _POLLS_PER_STEP, _SHORTEST_POLL_S), _LONGEST_POLL_S)
            self._due = now + _PATIENCE * max(step_s, _POLLS_PER_STEP * _SHORTEST_POLL_S)
        self._began = now
        if self._device.type == "cuda":
            self._stream = torch.cuda.current_stream(self._device)

    def rest(self) -> None:
        """Answer nothing until the next step."""
        self._due = math.inf

    def poll(self) -> None:
        with self._lock:
            answer = self._answer()
            if answer is None or time.perf_counter() < self._due:
                return
            try:
                with torch.cuda.stream(self._stream) if self._stream else contextlib.nullcontext():
                    continues = answer()
            except Exception as error:
                self._error, continues = error, False
            if not continues:
                self.rest()

    def _run(self) -> None:
        while not self._closed.wait(self.poll_s) and self._answer() and threading.main_thread().is_alive():
            self.poll()
