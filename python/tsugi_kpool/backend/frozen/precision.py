"""Decides which matmuls of a pass run in int8, from what its caller does with the result.

int8 rounds each token's gradient by about 1%. Under a cross entropy, training runs show that to be harmless. A loss
that subtracts the gradients of similar rows, as DPO does, keeps their errors while their signal cancels. A forward
pass cannot know its loss, so the choice is made when the gradient of the model's output arrives.

The forward pass itself uses int8 only if it returns nothing but a cross entropy (``rewrites/int8_forward.py``). Even
those can be subtracted, so it stops once a backward pass has shown another use.

A GPU uses int8 only in such a pass, and decides for both directions when it begins. Reading a gradient would make the
host wait, and a CUDA graph could not follow the result. So there, each use counts from the pass after it on.
"""

import enum
import functools
import weakref
from collections import Counter, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple, get_args

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from ...ops import int8
from ...ops.autograd import must_be_composed
from ..core.options import Int8

SETTINGS = get_args(Int8)
#: The classes of each token whose gradients are inspected.
_INSPECTED = 16
#: The backward passes whose use is remembered. A program may alternate between several losses.
_REMEMBERED = 8
#: Returns whether the gradient of a model's output contradicts a cross entropy.
_Test = Callable[[Tensor], Tensor]


class Use(enum.Enum):
    """What the loss does with a pass."""

    CROSS_ENTROPY = "the loss is a cross entropy"
    OTHER_LOSS = "the loss is not a cross entropy"
    HIDDEN_STATES = "the loss may read hidden states"
    SEVERAL_PASSES = "the loss may compare several passes"


class Precision(NamedTuple):
    #: The passes in int8: "off", "forward", "backward" or "all".
    int8: str
    reason: str


class Forward(NamedTuple):
    """The verdict on a forward pass that returns only a cross entropy."""

    is_accurate: bool
    reason: str
    is_probed: bool = True


def choose(setting: str, use: Use, forward: Forward | None = None) -> Precision:
    """``setting`` is the ``int8`` of ``use_backend``, or else ``TSUGI_KPOOL_INT8``."""
    if setting != "auto":
        return Precision(setting, "use_backend(int8=...) or TSUGI_KPOOL_INT8 says so")
    if use is not Use.CROSS_ENTROPY:
        return Precision("forward" if forward and forward.is_accurate else "off", use.value)
    if forward is None:
        return Precision("backward", use.value)
    if forward.is_accurate:
        return Precision("all", f"{use.value}, and {forward.reason}")
    return Precision("backward", f"{use.value}, but {forward.reason}")


class _Pass:
    """A forward pass. Its graph keeps it alive."""

    is_alone = True


class _Reading(NamedTuple):
    """Whether a gradient on a GPU contradicts a cross entropy. The host may read that once it has arrived."""

    contradicts: Tensor
    arrival: torch.cuda.Event


@dataclass
class _History:
    #: The passes since the latest backward pass.
    waiting: weakref.WeakSet[_Pass] = field(default_factory=weakref.WeakSet)
    uses: deque[Use] = field(default_factory=lambda: deque(maxlen=_REMEMBERED))
    readings: deque[_Reading] = field(default_factory=lambda: deque(maxlen=_REMEMBERED))
    #: Whether a pass on a GPU has begun in int8. Until then, no gradient is read there.
    has_begun: bool = False

    def choice_on_gpu(self, setting: str, forward: Forward | None) -> list[Precision]:
        """Return what the report counts for a pass, which is nothing if it could not have gained from int8."""
        if forward is None:
            others = [use for use in self.uses if use is not Use.CROSS_ENTROPY]
            return [Precision("off", others[-1].value)] if others and self.has_begun else []
        if not forward.is_probed:
            return [Precision("off", forward.reason)]
        self.has_begun = True
        return [choose(setting, Use.CROSS_ENTROPY, forward)]

    def read_later(self, grad: Tensor, contradicts: _Test | None) -> Use | None:
        """A pass that returns more than a loss uses no int8 on a GPU, and counts against no other pass."""
        if not (self.has_begun and contradicts is not None and contradicts is not _of_logits):
            return Use.CROSS_ENTROPY

        on_host, arrival = contradicts(grad).to("cpu", non_blocking=True), torch.cuda.Event()
        arrival.record(torch.cuda.current_stream(grad.device))
        self.readings.append(_Reading(on_host, arrival))
        return None

    def recent_uses(self) -> deque[Use]:
        while self.readings and self.readings[0].arrival.query():
            self.uses.append(_use_if(self.readings.popleft().contradicts))
        return self.uses


_histories: weakref.WeakKeyDictionary[nn.Module, _History] = weakref.WeakKeyDictionary()


def may_begin_in_int8(model: nn.Module, setting: str) -> bool:
    """Return whether an accurate forward pass would be chosen under every use that this model has lately had."""
    history = _histories.get(model, _History())
    uses = {Use.SEVERAL_PASSES if history.waiting else Use.CROSS_ENTROPY, *history.recent_uses()}
    return all(choose(setting, use, Forward(True, "")).int8 == "all" for use in uses)


def follow(
    model: nn.Module, output: object, setting: str, forward: Forward | None, chosen: Counter[tuple[str, str]]
) -> None:
    """Let the backward pass of a model's output choose its precision, and count that in ``chosen``."""
    if torch._C._current_graph_task_id() < 0:
        _forbid_int8()  # the latest backward pass may have ended with an error

    tensor, contradicts = _decisive_output(output)
    if tensor is None or tensor.grad_fn is None or not (tensor.is_cpu or tensor.is_cuda):
        return

    own = _Pass()
    history = _histories.setdefault(model, _History())
    for other in history.waiting:
        own.is_alone = other.is_alone = False
    history.waiting.add(own)

    def decide(index: int, grads: tuple[Tensor | None, ...]) -> None:
        history.waiting.clear()
        if (use := _use_of(own, history, grads[index], contradicts)) is not None:
            history.uses.append(use)
        if use is not None and is_cpu:
            _begin_backward(choose(setting, use, forward), chosen)

    is_cpu = tensor.is_cpu
    chosen.update([] if is_cpu else history.choice_on_gpu(setting, forward))
    tensor.grad_fn.register_prehook(functools.partial(decide, tensor.output_nr))


def _use_of(own: _Pass, history: _History, grad: Tensor | None, contradicts: _Test | None) -> Use | None:
    """Return None if it will be known later."""
    if not own.is_alone:
        return Use.SEVERAL_PASSES
    if grad is None or must_be_composed(grad, None):
        return Use.OTHER_LOSS
    if grad.is_cuda:
        return history.read_later(grad, contradicts)
    return Use.HIDDEN_STATES if contradicts is None else _use_if(contradicts(grad))


def _begin_backward(precision: Precision, chosen: Counter[tuple[str, str]]) -> None:
    chosen[precision] += 1
    int8.backward.allows_int8 = precision.int8 in ("backward", "all")
    torch.autograd.Variable._execution_engine.queue_callback(_forbid_int8)


def _forbid_int8() -> None:
    int8.backward.allows_int8 = False


def _decisive_output(output: object) -> tuple[Tensor | None, _Test | None]:
    """Return the output that every loss on this pass goes through, and the test of its gradient."""
    named = output if isinstance(output, Mapping) else {}
    if not any(named.get(name) is not None for name in ("hidden_states", "decoder_hidden_states")):
        if isinstance(logits := named.get("logits"), Tensor):
            return logits, _of_logits
        if isinstance(log_probs := named.get("log_probs"), Tensor):
            return log_probs, _of_log_probs
        if hasattr(output, "logits") and isinstance(loss := named.get("loss"), Tensor):  # under logits=False
            return loss, _of_loss

    tensors = (each for each in tree_leaves(output) if isinstance(each, Tensor) and each.requires_grad)
    return next(tensors, None), None


def _use_if(contradicts: Tensor) -> Use:
    return Use.OTHER_LOSS if contradicts else Use.CROSS_ENTROPY


def _of_logits(grad: Tensor) -> Tensor:
    """A cross entropy raises the logit of each token's target, and lowers all others. One logit is a score."""
    if grad.ndim < 2 or grad.shape[-1] < 2:
        return grad.new_ones((), dtype=torch.bool)
    # The gradient of a rare class can underflow in float16.
    stride = 1 if grad.dtype is torch.float16 else max(grad.shape[-1] // _INSPECTED, 1)
    raised = torch.cat([(part < 0).sum(-1) for part in grad[..., ::stride].flatten(0, -2).split(256)])
    return (raised > 1).any()


def _of_log_probs(grad: Tensor) -> Tensor:
    """TRL's head returns the log-probabilities of the targets."""
    return (grad > 0).any()


def _of_loss(grad: Tensor) -> Tensor:
    return (grad < 0).any()
