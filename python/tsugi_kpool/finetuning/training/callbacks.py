"""``Trainer`` callbacks for the progress bar, the held-out loss, divergence, and checkpoints on a timer or a signal."""

import contextlib
import math
import signal
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from tqdm import tqdm
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from ...data.report import counted
from ...hf_trainer.shared_run import record_progress
from ...runlog.rows import RowSet
from ..console import Console
from ..errors import FinetuneError, Interrupted
from .sync_method import DDP_RANKS

_SAVE_INTERVAL_S = 300
#: Ranks flush over their link before a checkpoint, so they train for this many times as long as the last one took.
_SAVE_RATIO, _LONGEST_INTERVAL_S = 50, 3600


class Progress(TrainerCallback):
    """Shows the loss, this process's tokens per second and the time left. Outside a terminal, prints a line every 30 s.

    Args:
        run_step: Returns the progress of the whole run, which other workers may advance too.
        workers: Returns the number of processes that train.
    """

    def __init__(self, run_step: Callable[[], int], workers: Callable[[], int], console: Console) -> None:
        self._console, self._workers, self._counted, self._had_help = console, workers, 0, False
        self._marks: deque[tuple[int, float]] = deque(maxlen=64)  # the run's step and the seconds, with these workers
        self.tokens, self.seconds = 0, 0.0
        self._run_step, self._loss, self._printed_at = run_step, "", -math.inf
        self._bar: Any = None

    def on_train_begin(self, args: TrainingArguments, state: TrainerState, *_: Any, **kwargs: Any) -> None:
        if self._console.is_animated:
            layout = "training  |{bar}| {desc}"
            self._bar = tqdm(total=state.max_steps, initial=self._run_step(), dynamic_ncols=True, bar_format=layout)
            self._bar.set_description_str(f"{self._run_step()}/{state.max_steps}")

    def on_step_begin(self, *_: Any, **kwargs: Any) -> None:
        self._start = time.perf_counter()
        if self._counted != (workers := self._workers()):
            self._counted, self._had_help = workers, self._had_help or workers > 1
            self._marks.clear()
        self._marks.append((self._run_step(), self.seconds))

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        self.seconds += time.perf_counter() - self._start
        control.should_log |= self._run_step() >= state.max_steps
        if not control.should_log:
            self._show(state)

    def on_log(
        self, args: TrainingArguments, state: TrainerState, *_: Any, logs: dict[str, float], **kwargs: Any
    ) -> None:
        if "loss" in logs:
            self._loss = f", loss {logs['loss']:.3f}"
            self._show(state)

    def close(self, *_: Any, **kwargs: Any) -> None:
        if self._bar is not None:
            self._bar.close()

    on_train_end = close

    def _show(self, state: TrainerState) -> None:
        step, (first_step, first_s) = self._run_step(), self._marks[0]
        left = tqdm.format_interval((state.max_steps - step) * (self.seconds - first_s) / max(step - first_step, 1))
        workers = f", {counted(self._counted, 'worker')}" * self._had_help
        text = f"{step}/{state.max_steps}{self._loss}{workers}, {self.tokens / self.seconds:,.0f} tokens/s, {left} left"
        if self._bar is not None:
            self._bar.n = step
            self._bar.set_description_str(text)
        elif time.monotonic() - self._printed_at > 30 or step >= state.max_steps:
            self._printed_at = time.monotonic()
            self._console.say("training", text, sys.stderr)


@dataclass(eq=False)
class HeldOutSchedule(TrainerCallback):
    """Asks for an evaluation every ``interval`` steps, and with ``saves`` for a checkpoint at each."""

    interval: int
    saves: bool
    is_watched: bool  # by callbacks that expect the last evaluation, which otherwise waits until the adapter is saved
    run_step: Callable[[], int]
    is_slow: Callable[[], bool]  # on a slow worker, an evaluation would take too many steps' time

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        step, at_end = self.run_step(), self.saves or self.is_watched
        is_due = state.global_step % self.interval == 0 and step + self.interval / 2 < state.max_steps
        control.should_evaluate = (is_due and not self.is_slow()) or (at_end and step >= state.max_steps)
        control.should_save |= control.should_evaluate and self.saves


@dataclass(eq=False)
class RecordRows(TrainerCallback):
    """Notes the trained rows of DDP with a batch per rank, because other numbers of ranks have other steps."""

    rows: int
    step_size: int

    def on_step_end(self, args: TrainingArguments, state: TrainerState, *_: Any, **kwargs: Any) -> None:
        epochs, steps = divmod(state.global_step, math.ceil(self.rows / self.step_size))
        record_progress(state, state.global_step, None, RowSet.below(epochs * self.rows + steps * self.step_size))
        state.stateful_callbacks[DDP_RANKS] = [args.world_size, state.global_step]


class StopOnNonFinite(TrainerCallback):
    """Stops on a NaN loss, before a diverged adapter replaces the last checkpoint.

    Args:
        is_synchronized: Whether ``SyncCallback`` restores diverged weights from other workers. Then only a loss that is
            not finite three times in ten, or never finite, stops the run.
    """

    def __init__(self, is_synchronized: bool):
        self._limit, self._recent = 3 if is_synchronized else 1, list[bool]()
        self._parameters: list[torch.Tensor] = []
        #: The last weights that gave a finite loss, and the number of steps that they were trained for.
        self._good: list[torch.Tensor] = []
        self.good_step = 0
        #: The weights before the current step, and their loss. Reading that before the step ends would stall a GPU.
        self._current: list[torch.Tensor] = []
        self._loss: torch.Tensor | None = None

    def on_train_begin(self, args: TrainingArguments, state: TrainerState, *_: Any, **kwargs: Any) -> None:
        self._parameters = [p.detach() for p in kwargs["model"].parameters() if p.requires_grad]
        self._good, self.good_step = [p.clone() for p in self._parameters], state.global_step
        self._current = [p.clone() for p in self._parameters]

    def see(self, loss: torch.Tensor) -> None:
        """Take the loss of the current weights."""
        torch._foreach_copy_(self._current, self._parameters)
        self._loss = loss

    def on_step_end(self, args: TrainingArguments, state: TrainerState, *_: Any, **kwargs: Any) -> None:
        loss, self._loss = self._loss, None
        if loss is None:
            return
        if math.isfinite(loss):
            self._good, self._current = self._current, self._good
            self.good_step = state.global_step - 1
        elif self._limit == 1:
            self._stop(float(loss), state.global_step)

    def on_log(
        self, args: TrainingArguments, state: TrainerState, *_: Any, logs: dict[str, float], **kwargs: Any
    ) -> None:
        if "loss" in logs:  # the mean of all ranks, which therefore stop together
            self._recent = [*self._recent[-9:], not math.isfinite(logs["loss"])]
            is_last = logs.get("run_step", state.global_step) >= state.max_steps
            if sum(self._recent) >= self._limit or (is_last and all(self._recent)):
                self._stop(logs["loss"], state.global_step)

    def check_result(self, step: int) -> None:
        if not all(p.isfinite().all() for p in self._parameters):
            self._stop(math.nan, step)

    def _stop(self, loss: float, step: int) -> None:
        torch._foreach_copy_(self._parameters, self._good)
        raise Diverged(f"the loss is {loss} at step {step}. Lower --learning-rate, or use --dtype float32")


class Diverged(FinetuneError):
    """The loss is not finite. The model has the last weights for which it was."""


class Overflow(FinetuneError):
    """Training has diverged, and some rank computes in float16."""


class Checkpoints(TrainerCallback):
    """Saves every few minutes, and saves and stops after Ctrl-C or SIGTERM. All ranks do so at the same step."""

    def __init__(self, console: Console, device: torch.device) -> None:
        #: The signal that this process received, if any, and whether a signal to any rank has stopped training.
        self.signal, self.has_stopped, self._has_begun = 0, False, False
        self._console, self._device = console, device
        self._saved_at = self._stepped_at = time.monotonic()
        self._saving_s = 0.0
        #: The steps between two votes of the ranks.
        self.vote_steps = 1
        self._group = dist.group.WORLD if dist.is_available() and dist.is_initialized() else None
        self._vote: tuple[Any, torch.Tensor] | None = None

    @contextlib.contextmanager
    def catching_signals(self) -> Iterator[None]:
        def handle(number: int, _: Any) -> None:
            if self.signal == number == signal.SIGINT:
                raise KeyboardInterrupt
            if not self._has_begun and self._group is None:  # nothing is unsaved, and a coordinator may be down
                raise Interrupted(number)
            self.signal = number
            if self._console.is_printing:
                print("\nsaving after this step; press Ctrl-C again to quit now", file=sys.stderr, flush=True)

        numbers = (signal.SIGINT, signal.SIGTERM) if threading.current_thread() is threading.main_thread() else ()
        previous = {number: signal.signal(number, handle) for number in numbers}
        try:
            yield
        finally:
            for number, handler in previous.items():
                signal.signal(number, handler)

    def on_step_begin(self, *_: Any, **kwargs: Any) -> None:
        self._has_begun = True

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        self._stepped_at = time.monotonic()
        if state.global_step % self.vote_steps:
            return

        interval_s = max(_SAVE_INTERVAL_S, min(_SAVE_RATIO * self._saving_s, _LONGEST_INTERVAL_S))
        is_due = time.monotonic() - self._saved_at > interval_s
        if is_due:
            self._saved_at = time.monotonic()
        stop, save = self._agree([bool(self.signal), is_due])
        control.should_save |= save or stop
        control.should_log |= control.should_save  # so that the loss is checked first
        control.should_training_stop |= stop
        self.has_stopped |= stop

    def on_save(self, *_: Any, **kwargs: Any) -> None:
        self._saved_at = time.monotonic()
        self._saving_s = self._saved_at - self._stepped_at if self._group else 0.0

    def on_train_end(self, *_: Any, **kwargs: Any) -> None:
        if self._vote is not None:
            self._vote[0].wait()

    def _agree(self, flags: list[bool]) -> list[bool]:
        """Return which flags any rank has set. With several ranks the result is one vote old, so that none waits."""
        if self._group is None:
            return flags
        previous, votes = self._vote, torch.tensor(flags, dtype=torch.int32, device=self._device)
        self._vote = dist.all_reduce(votes, group=self._group, async_op=True), votes
        if previous is None:
            return [False] * len(flags)
        previous[0].wait()
        return previous[1].bool().tolist()
