"""Decides whether a pass computes its input gradients in int8, from what its caller does with the result.

int8 rounds each token's gradient by about 1%. Under a cross entropy, training runs show that to be harmless. A loss
that subtracts the gradients of similar rows, as DPO does, keeps their errors while their signal cancels. A forward
pass cannot know its loss, so the choice is made when the gradient of the model's output arrives.
"""

import enum
import functools
import weakref
from collections import Counter
from collections.abc import Callable, Mapping
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from ...ops import int8
from ...ops.autograd import must_be_composed

SETTINGS = ("auto", "off", "backward", "all")
#: The classes of each token whose gradients are inspected.
_INSPECTED = 16


class Use(enum.Enum):
    """What the loss does with a pass."""

    CROSS_ENTROPY = "the loss is a cross entropy"
    OTHER_LOSS = "the loss is not a cross entropy"
    HIDDEN_STATES = "the loss may read hidden states"
    SEVERAL_PASSES = "the loss may compare several passes"


class Precision(NamedTuple):
    #: The passes in int8: "off", "backward" or "all".
    int8: str
    reason: str


def choose(setting: str, use: Use) -> Precision:
    """``setting`` is the ``int8`` of ``use_backend``, or else ``TSUGI_KPOOL_INT8``."""
    if setting != "auto":
        return Precision(setting, "use_backend(int8=...) or TSUGI_KPOOL_INT8 says so")
    return Precision("backward" if use is Use.CROSS_ENTROPY else "off", use.value)


class _Pass:
    """A forward pass. Its graph keeps it alive."""

    is_alone = True


#: For each model, the passes since its latest backward pass.
_waiting: weakref.WeakKeyDictionary[nn.Module, weakref.WeakSet[_Pass]] = weakref.WeakKeyDictionary()


def follow(model: nn.Module, output: object, setting: str, chosen: Counter[tuple[str, str]]) -> None:
    """Let the backward pass of a model's output choose its precision, and count that in ``chosen``."""
    if torch._C._current_graph_task_id() < 0:
        _forbid_int8()  # the latest backward pass may have ended with an error

    tensor, use_of = _decisive_output(output)
    if tensor is None or tensor.grad_fn is None or not tensor.is_cpu:
        return

    own = _Pass()
    waiting = _waiting.setdefault(model, weakref.WeakSet())
    for other in waiting:
        own.is_alone = other.is_alone = False
    waiting.add(own)

    def decide(index: int, grads: tuple[Tensor | None, ...]) -> None:
        waiting.clear()
        if not own.is_alone:
            use = Use.SEVERAL_PASSES
        elif (grad := grads[index]) is None or must_be_composed(grad, None):
            use = Use.OTHER_LOSS
        else:
            use = use_of(grad)

        precision = choose(setting, use)
        chosen[precision] += 1
        int8.backward.allows_int8 = precision.int8 != "off"
        torch.autograd.Variable._execution_engine.queue_callback(_forbid_int8)

    tensor.grad_fn.register_prehook(functools.partial(decide, tensor.output_nr))


def _forbid_int8() -> None:
    int8.backward.allows_int8 = False


def _decisive_output(output: object) -> tuple[Tensor | None, Callable[[Tensor], Use]]:
    """Return the output that every loss on this pass goes through, and how to read its gradient."""
    named = output if isinstance(output, Mapping) else {}
    if not any(named.get(name) is not None for name in ("hidden_states", "decoder_hidden_states")):
        if isinstance(logits := named.get("logits"), Tensor):
            return logits, _use_of_logits
        if isinstance(log_probs := named.get("log_probs"), Tensor):
            return log_probs, _use_of_log_probs
        if hasattr(output, "logits") and isinstance(loss := named.get("loss"), Tensor):  # under logits=False
            return loss, _use_of_loss

    tensors = (each for each in tree_leaves(output) if isinstance(each, Tensor) and each.requires_grad)
    return next(tensors, None), lambda grad: Use.HIDDEN_STATES


def _use_of_logits(grad: Tensor) -> Use:
    """A cross entropy raises the logit of each token's target, and lowers all others. One logit is a score."""
    if grad.ndim < 2 or grad.shape[-1] < 2:
        return Use.OTHER_LOSS
    # The gradient of a rare class can underflow in float16.
    stride = 1 if grad.dtype is torch.float16 else max(grad.shape[-1] // _INSPECTED, 1)
    raised = torch.cat([(part < 0).sum(-1) for part in grad[..., ::stride].flatten(0, -2).split(256)])
    return Use.OTHER_LOSS if (raised > 1).any() else Use.CROSS_ENTROPY


def _use_of_log_probs(grad: Tensor) -> Use:
    """TRL's head returns the log-probabilities of the targets."""
    return Use.OTHER_LOSS if (grad > 0).any() else Use.CROSS_ENTROPY


def _use_of_loss(grad: Tensor) -> Use:
    return Use.OTHER_LOSS if (grad < 0).any() else Use.CROSS_ENTROPY
