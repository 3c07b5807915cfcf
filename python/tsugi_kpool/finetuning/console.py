"""Terminal output, if it is asked for. Under ``torchrun``, only the first process of each machine prints."""

import contextlib
import logging
import os
import shutil
import sys
import textwrap
import time
import warnings
from collections.abc import Callable, Iterable, Iterator
from typing import TextIO, TypeVar

from .progress import Phase, as_bar, counting, ticking

T = TypeVar("T")
_LABEL_WIDTH = 10
#: Outside a terminal, a phase prints a line after this long a silence.
SILENT_S = 20
#: Libraries whose log messages a user cannot act on.
_NOISY = ("bitsandbytes", "torchao", "accelerate", "huggingface_hub", "datasets", "kernels")


class Console:
    """Prints labeled lines if ``verbose``, and collects the warnings in any case."""

    def __init__(self, verbose: bool = True, file: TextIO | None = None):
        self.is_verbose = verbose
        self.is_printing = verbose and os.environ.get("LOCAL_RANK", "0") in ("0", "-1")
        self.is_animated = self.is_printing and sys.stderr.isatty()
        self.warnings: list[str] = []
        self._file = file
        self._said_at = time.monotonic()
        #: The open phases, with the innermost last, and what ends each.
        self._phases: dict[Phase, contextlib.ExitStack] = {}

    def say(self, label: str, text: str, file: TextIO | None = None, wrap: bool = True) -> None:
        """Print labeled text. On a terminal, it wraps below itself, unless it is a command to be copied."""
        file = file or self._file or sys.stdout
        self._said_at = time.monotonic()
        if self.is_printing:
            width = shutil.get_terminal_size().columns - _LABEL_WIDTH - 1 if wrap and file.isatty() else sys.maxsize
            wrapper = textwrap.TextWrapper(max(width, 20), break_long_words=False, break_on_hyphens=False)
            lines = [part for line in text.split("\n") for part in wrapper.wrap(line) or [""]]
            if self.is_animated:  # erase a progress bar, which its next update draws again
                print(f"\r{' ' * (shutil.get_terminal_size().columns - 1)}\r", end="", file=sys.stderr, flush=True)
            print(label.ljust(_LABEL_WIDTH) + f"\n{'':{_LABEL_WIDTH}}".join(lines), file=file, flush=True)

    def warn(self, *sentences: str) -> None:
        for sentence in sentences:
            if sentence not in self.warnings:
                self.warnings.append(sentence)
                self.say("warning", sentence, sys.stderr)

    def progress(
        self, items: Iterable[T], total: int, label: str, rows_in: Callable[[T], int] = lambda _: 1, unit: str = "rows"
    ) -> Iterator[T]:
        """Show the progress of a loop over ``total`` rows, which is 0 if their number is unknown."""
        phase = Phase(label, total, unit)
        with self._showing(phase):
            for item in items:
                yield item
                phase.done += rows_in(item)

    @contextlib.contextmanager
    def phase(self, label: str, unit: str, total: int = 0) -> Iterator[None]:
        """Show the progress of a block, which ``progress.advance`` reports. Without a total, ``unit`` describes it."""
        phase = Phase(label, total, unit)
        with self._showing(phase), counting(phase):
            yield

    @contextlib.contextmanager
    def ending_phases(self) -> Iterator[None]:
        """End the phases that begin in a block. A traceback can keep a loop of ``progress`` open."""
        earlier = len(self._phases)
        try:
            yield
        finally:
            displays = list(self._phases.values())
            for display in reversed(displays[earlier:]):
                display.close()

    @contextlib.contextmanager
    def _showing(self, phase: Phase) -> Iterator[None]:
        def log() -> None:
            if list(self._phases)[-1] is phase and self.silent_s > SILENT_S:
                self.say(phase.label, str(phase), sys.stderr)

        with contextlib.ExitStack() as stack:
            self._phases[phase] = stack
            stack.callback(self._phases.pop, phase)

            if self.is_printing:
                stack.enter_context(as_bar(phase) if self.is_animated else ticking(log))
            yield

    @property
    def silent_s(self) -> float:
        """The seconds since the last line of a log. A terminal is never silent."""
        return 0.0 if self.is_animated else time.monotonic() - self._said_at

    @contextlib.contextmanager
    def capturing(self) -> Iterator[None]:
        """Take over Python's warnings and silence the libraries, until the block ends. This imports transformers."""
        with contextlib.ExitStack() as stack:
            stack.enter_context(self.ending_phases())
            stack.enter_context(warnings.catch_warnings())
            from huggingface_hub import constants
            from transformers.utils import logging as output

            stack.callback(setattr, constants, "HF_HUB_OFFLINE", constants.HF_HUB_OFFLINE)
            for category in (FutureWarning, DeprecationWarning, ResourceWarning):
                warnings.simplefilter("ignore", category)
            warnings.filterwarnings("ignore", "Glyph")  # file names in scripts that the plot's font lacks
            # PEFT's remarks on what it saves, and on tied weights, which merging unties.
            warnings.filterwarnings("ignore", "Could not find a config|Setting `save_emb|.*tie_word_emb|fan_in_fan_out")
            warnings.showwarning = lambda message, *_, **__: self.warn(str(message))
            for logger in map(logging.getLogger, ("transformers", *_NOISY)):
                stack.callback(logger.setLevel, logger.level)
                logger.setLevel(logging.ERROR)
            logging.getLogger("tsugi_kpool").addHandler(handler := _Handler(self))
            stack.callback(logging.getLogger("tsugi_kpool").removeHandler, handler)
            if not self.is_animated and output.is_progress_bar_enabled():
                output.disable_progress_bar()
                stack.callback(output.enable_progress_bar)
            yield


class _Handler(logging.Handler):
    """Prints the log messages of a run on several machines."""

    def __init__(self, console: Console):
        super().__init__(logging.WARNING)
        self._console = console

    def emit(self, record: logging.LogRecord) -> None:
        console = self._console
        console.say("run", record.getMessage(), sys.stderr)
        if record.module == "waiting" and console.is_verbose and not console.is_printing:  # the first may be stalled
            print("run".ljust(_LABEL_WIDTH) + record.getMessage(), file=sys.stderr, flush=True)
