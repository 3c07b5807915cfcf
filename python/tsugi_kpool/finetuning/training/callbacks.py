"""``Trainer`` callbacks for the progress bar, the held-out loss, and checkpoints on a timer or a signal."""

import enum
import math
import sys
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from tqdm import tqdm
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from ...comm.job import all_ranks
from ...comm.ranks import Collective
from ...data.rows.report import counted
from ...hf_trainer.callback import SyncCallback
from ...hf_trainer.shared_run import record_progress
from ...runlog.rows import RowSet
from ..console import SILENT_S, Console
from .nonfinite import NonFiniteGuard
from .parallel.sync_method import DDP_RANKS
from .signals import Signals

_SAVE_INTERVAL_S = 300
#: Ranks flush over their link before a checkpoint, so they train for this many times as long as the last one took.
_SAVE_RATIO, _LONGEST_INTERVAL_S = 50, 3600


class Progress(TrainerCallback):
    """Shows the loss, this process's tokens per second and the time left. Outside a terminal, it prints lines.

    Args:
        run_step: Returns the progress of the whole run, which other workers may advance too.
        workers: Returns the number of processes that train.
    """

    def __init__(self, run_step: Callable[[], int], workers: Callable[[], int], console: Console) -> None:
        self._console, self._workers, self._counted, self._had_help = console, workers, 0, False
        self._marks: deque[tuple[int, float]] = deque(maxlen=64)  # the run's step and the seconds, with these workers
        self.tokens, self.seconds = 0, 0.0
        self._run_step, self._loss, self._printed_at = run_step, "", -math.inf
        self._step_s = 0.0
        self._bar: Any = None

    def on_train_begin(self, args: TrainingArguments, state: TrainerState, *_: Any, **kwargs: Any) -> None:
        if self._console.is_animated:
            layout = "training  |{bar}| {desc}"
            self._bar = tqdm(total=state.max_steps, initial=self._run_step(), dynamic_ncols=True, bar_format=layout)
            self._bar.set_description_str(f"{self._run_step()}/{state.max_steps}")

    def on_step_begin(self, args: TrainingArguments, state: TrainerState, *_: Any, **kwargs: Any) -> None:
        # After an evaluation, a long step would extend the silence. The first step may be such a one.
        silent_s = self._console.silent_s
        if silent_s > SILENT_S / 4 and silent_s + (self._step_s or math.inf) > 1.25 * SILENT_S:
            self._console.say("training", f"{self._run_step()}/{state.max_steps}", sys.stderr)

        self._start = time.perf_counter()
        if self._counted != (workers := self._workers()):
            self._counted, self._had_help = workers, self._had_help or workers > 1
            self._marks.clear()
        self._marks.append((self._run_step(), self.seconds))

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        self._step_s = time.perf_counter() - self._start
        self.seconds += self._step_s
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
        text = f"{step}/{state.max_steps}{self._loss}{workers}"
        if self.tokens:
            text += f", {self.tokens / self.seconds:,.0f} tokens/s, {left} left"
        if self._bar is not None:
            self._bar.n = step
            self._bar.set_description_str(text)
        elif time.monotonic() + self._step_s - self._printed_at > SILENT_S or step >= state.max_steps:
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
    #: Starts an evaluation that does not wait for the other ranks, and returns whether it could.
    in_background: Callable[[], bool] = lambda: False

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        step, at_end = self.run_step(), self.saves or self.is_watched
        is_due = state.global_step % self.interval == 0 and step + self.interval / 2 < state.max_steps
        if is_due and self.in_background():
            is_due = False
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


class _Wish(enum.IntEnum):
    CONTINUE = 0
    SAVE = 1
    STOP = 2


class Checkpoints(TrainerCallback):
    """Saves every few minutes, and saves and stops after a signal. All ranks do so at the same step.

    Args:
        vote_steps: The steps between two votes of the ranks.
        sync: If given, its requests replace the votes, so that the ranks need not stay in step.
    """

    def __init__(self, signals: Signals, guard: NonFiniteGuard, vote_steps: int, sync: SyncCallback | None) -> None:
        #: Whether a signal to any rank has stopped training.
        self.has_stopped = False
        self._signals = signals
        self._guard = guard
        self._vote_steps = vote_steps
        self._sync = sync
        self._ranks = all_ranks()
        self._saved_at = self._stepped_at = time.monotonic()
        self._saving_s = 0.0
        self._vote: tuple[torch.Tensor, Collective] | None = None

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        self._stepped_at = time.monotonic()
        requests = None if self._sync is None else self._sync.requests
        if requests is None and state.global_step % self._vote_steps:
            return

        interval_s = max(_SAVE_INTERVAL_S, min(_SAVE_RATIO * self._saving_s, _LONGEST_INTERVAL_S))
        # Ranks that run ahead learn of a failure only when they wait for each other, as before a checkpoint.
        must_report = requests is not None and self._guard.has_failed
        wish = _Wish.CONTINUE
        if self._signals.received:
            wish = _Wish.STOP
        elif time.monotonic() - self._saved_at > interval_s or must_report:
            self._saved_at = time.monotonic()
            wish = _Wish.SAVE

        if requests is not None:
            if wish == _Wish.STOP:
                requests.interrupt(control)
            control.should_save |= wish == _Wish.SAVE
            requests.end_event(control)  # the later callbacks must see the result
            self.has_stopped = requests.is_interrupted
            return

        agreed = self._agree(wish)
        self.has_stopped |= agreed == _Wish.STOP
        control.should_save |= agreed >= _Wish.SAVE
        control.should_training_stop |= self.has_stopped

    def on_save(self, *_: Any, **kwargs: Any) -> None:
        self._saved_at = time.monotonic()
        self._saving_s = self._saved_at - self._stepped_at if self._ranks.size > 1 else 0.0

    def on_train_end(self, *_: Any, **kwargs: Any) -> None:
        if self._vote is not None:
            self._ranks.wait(self._vote[1])

    def _agree(self, wish: _Wish) -> _Wish:
        """Return the strongest wish of any rank. With several ranks the result is one vote old, so that none waits."""
        if self._ranks.size == 1:
            return wish

        previous = self._vote
        self._vote = self._ranks.gather(torch.tensor([wish], dtype=torch.float64), "complete the step")
        if previous is None:
            return _Wish.CONTINUE

        wishes, exchange = previous
        self._ranks.wait(exchange)
        return _Wish(int(wishes.max()))
