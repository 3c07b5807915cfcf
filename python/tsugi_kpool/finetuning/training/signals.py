"""Turns Ctrl-C, SIGTERM and SIGHUP into a stop at which the weights and the optimizer can be saved.

The first signal asks for a checkpoint after the current step. A second Ctrl-C abandons that step, or the wait for
another rank, so that this process saves what it has. A third quits at once.
"""

import _thread
import contextlib
import os
import signal
import sys
import threading
from collections.abc import Iterator

from transformers import TrainerCallback

from ...comm.job import all_ranks
from ..console import Console
from ..errors import Interrupted
from .streams import StreamGuard

#: torchrun kills its ranks 30 s after a signal. So after this time, a rank acts as on a second Ctrl-C.
_GRACE_S = 12.0


class Signals(TrainerCallback):
    def __init__(self, console: Console) -> None:
        #: The number of the first signal, or 0.
        self.received = 0
        #: Whether a step has begun, so that there may be something to save.
        self.has_begun = False
        self._console = console
        self._streams = StreamGuard()
        self._is_urgent = False
        self._is_deferred = False
        self._timer = threading.Timer(_GRACE_S, _thread.interrupt_main)

    @contextlib.contextmanager
    def catching(self) -> Iterator[None]:
        previous = {number: signal.signal(number, self._handle) for number in _stopping_signals()}
        try:
            with self._streams:
                yield
        finally:
            self._timer.cancel()
            for number, handler in previous.items():
                signal.signal(number, handler)

    def defer(self, *_: object, **__: object) -> None:
        """Raise nothing from now on, because the weights or the files are changing."""
        self._is_deferred = True

    def allow(self, *_: object, **__: object) -> None:
        self._is_deferred = False
        if self._is_urgent:
            self._interrupt()

    on_pre_optimizer_step = defer
    on_step_end = allow

    @contextlib.contextmanager
    def deferred(self) -> Iterator[None]:
        self.defer()
        yield
        self.allow()

    def on_step_begin(self, *_: object, **__: object) -> None:
        self.has_begun = True

    def _handle(self, number: int, _: object) -> None:
        self._streams.is_stopping = True
        # torchrun sends SIGTERM as soon as any rank has ended, and both a shell and the kernel send SIGHUP.
        if self.received and number != signal.SIGINT:
            return
        if self._is_urgent:
            raise KeyboardInterrupt

        self._is_urgent = bool(self.received) or not self.has_begun
        self.received = self.received or number
        if self._is_urgent:
            self._timer.cancel()
            if not self._is_deferred:
                self._interrupt()
            return

        if all_ranks().size > 1 or "TORCHELASTIC_RUN_ID" in os.environ:
            self._timer.start()
        if self._console.is_printing:
            with contextlib.suppress(OSError, RuntimeError):  # the signal may have interrupted another write
                print("\nsaving after this step; press Ctrl-C again to save and quit now", file=sys.stderr, flush=True)

    def _interrupt(self) -> None:
        raise Interrupted(self.received)


def _stopping_signals() -> list[int]:
    """Return the signals to catch. Only the main thread can, Windows has no SIGHUP, and ``nohup`` ignores it."""
    if threading.current_thread() is not threading.main_thread():
        return []

    numbers: list[int] = [signal.SIGINT, signal.SIGTERM]
    hangup = getattr(signal, "SIGHUP", None)
    if hangup is not None and signal.getsignal(hangup) != signal.SIG_IGN:
        numbers.append(hangup)
    return numbers
