"""Skips a step whose loss or gradient is not finite, and stops a run in which that persists."""

import dataclasses
import math
import statistics
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

import torch
from accelerate import Accelerator
from torch import Tensor, nn
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from ..console import Console
from ..errors import FinetuneError

#: A run stops if a worker has skipped this many of so many steps.
_LIMIT = 5
_WINDOW = 10
_FIRST_LOSS_SCALE = 2**16
#: The key in the logs that counts the skipped steps since the previous entry.
_COUNT = "nonfinite_steps"


class Diverged(FinetuneError):
    """Training cannot continue. The model has the last weights whose loss was finite, which are those of ``step``."""

    def __init__(self, message: str, step: int):
        super().__init__(message)
        self.step = step


class Overflow(FinetuneError):
    """Training has diverged in float16."""


def nonfinite_steps_of(state: TrainerState) -> int:
    return sum(entry.get(_COUNT, 0) for entry in state.log_history)


@dataclass
class Steps:
    """The steps in which a rank has had rows since the last log."""

    finite_losses: list[float] = field(default_factory=list)
    skipped: list[int] = field(default_factory=list)
    #: Why the run must stop, if it must.
    failure: str = ""
    #: The last step whose weights have given a finite loss, or None if this rank has had no rows yet.
    good_step: int | None = None


class NonFiniteGuard(TrainerCallback):
    """Each worker skips its steps by itself. The ranks learn of them when they log, and so stop together.

    Args:
        is_float16: Whether the first loss that is not finite stops the run, because float32 can continue it.
    """

    def __init__(self, accelerator: Accelerator, is_float16: bool, console: Console):
        self._accelerator = accelerator
        self._is_float16 = is_float16
        self._console = console
        self._steps = Steps()
        self._were_bad: deque[bool] = deque(maxlen=_WINDOW)
        self._last_problem = ""
        self._has_warned = False

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, *_: object, model: nn.Module, **__: object
    ) -> None:
        self._parameters = [p for p in model.parameters() if p.requires_grad]
        self._good_weights = [p.detach().clone() for p in self._parameters]
        self._first_step = self._applied_step = state.global_step

    @torch.no_grad()
    def accepts(self, loss: Tensor, state: TrainerState) -> bool:
        """Check a step before the optimizer takes it. If it is refused, the optimizer will change nothing."""
        steps, step = self._steps, state.global_step + 1
        gradients = [p.grad for p in self._parameters if p.grad is not None]
        norm = torch.nn.utils.get_total_norm(gradients).to(loss)
        loss_value, norm_value = torch.stack([loss, norm]).tolist()

        if math.isfinite(loss_value):
            steps.finite_losses.append(loss_value)
            steps.good_step = self._applied_step
            torch._foreach_copy_(self._good_weights, list(self._parameters))
        if math.isfinite(loss_value + norm_value):
            self._were_bad.append(False)
            self._applied_step = step
            return True

        steps.skipped.append(step)
        self._drop_gradients(gradients)
        self._judge(loss_value, step, state.max_steps)
        return False

    def _drop_gradients(self, gradients: list[Tensor]) -> None:
        if self._accelerator.scaler is not None:  # it skips the step, and must learn of the overflow
            gradients[0].fill_(math.nan)
            return
        for parameter in self._parameters:
            parameter.grad = None

    def _judge(self, loss: float, step: int, max_steps: int) -> None:
        what = "the gradient is not finite" if math.isfinite(loss) else f"the loss is {loss}"
        self._last_problem = f"{what} at step {step}"

        scaler = self._accelerator.scaler
        if scaler is not None and math.isfinite(loss):  # it halves its scale now, and would never give up
            is_lost = scaler.get_scale() / 2 <= _FIRST_LOSS_SCALE / 2 ** min(max_steps, 17)
        else:
            self._were_bad.append(True)
            is_lost = sum(self._were_bad) >= _LIMIT or (self._is_float16 and not math.isfinite(loss))
        if is_lost:
            self._fail()

    def _fail(self) -> None:
        bad = sum(self._were_bad)
        how_often = f", and {bad} of the last {len(self._were_bad)} steps were skipped" if bad > 1 else ""
        self._steps.failure = self._steps.failure or self._last_problem + how_often

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: object) -> None:
        if control.should_save or control.should_training_stop:
            self._check_weights(state.global_step, control.should_training_stop)
            control.should_log = True
        if self._steps.failure and args.world_size == 1:
            control.should_log = True

    def _check_weights(self, step: int, is_last: bool) -> None:
        """One bad step may be due to its rows. If a run ends with two, its weights are the likelier cause."""
        if not torch.nn.utils.get_total_norm(self._parameters).isfinite():
            self._last_problem = f"the weights are not finite at step {step}"
            self._fail()
        elif is_last and self._were_bad and all(list(self._were_bad)[-2:]):
            if len(self._were_bad) > 1 or not self._first_step:
                self._fail()

    @property
    def has_failed(self) -> bool:
        return bool(self._steps.failure)

    def forget_losses(self) -> None:
        """Drop the losses, which were logged without :meth:`take_steps`."""
        self._steps.finite_losses.clear()

    def take_steps(self) -> Steps:
        steps = self._steps
        self._steps = Steps(good_step=steps.good_step)
        return steps

    @torch.no_grad()
    def summarize(self, of_ranks: Sequence[Steps]) -> dict[str, float]:
        """Return the logs of all ranks' steps, or restore the last good weights and raise ``Diverged``."""
        if failure := next((steps.failure for steps in of_ranks if steps.failure), None):
            torch._foreach_copy_(list(self._parameters), self._good_weights)
            good_steps = [steps.good_step for steps in of_ranks if steps.good_step is not None]
            raise Diverged(failure, min(good_steps, default=self._first_step))

        losses = [loss for steps in of_ranks for loss in steps.finite_losses]
        logs = {"loss": statistics.fmean(losses)} if losses else {}
        if skipped := {step for steps in of_ranks for step in steps.skipped}:
            logs[_COUNT] = len(skipped)
            if not self._has_warned and self._accelerator.scaler is None:  # whose overflows are routine
                self._has_warned = True
                self._console.warn(f"step {min(skipped)} was skipped, because its loss or gradient is not finite")
        return logs

    def with_unlogged_steps(self, state: TrainerState) -> TrainerState:
        """Return a state that also counts the steps that this rank has skipped since the last log."""
        entries = [{_COUNT: 1, "step": step} for step in self._steps.skipped if step <= state.global_step]
        return dataclasses.replace(state, log_history=state.log_history + entries)
