"""The loss of a training pass without most of its exact logits (``src/ops/head/head_loss.rs``)."""

import math
from collections.abc import Callable
from typing import NamedTuple, cast

import torch
from torch import Tensor

from ....ops.autograd import below_autograd, overload
from ...core.refusal import Refusal
from ...frozen import sparse_head
from ..base.rewrite import NOT_NEEDED, TOO_SMALL
from . import loss
from .chunks import SCALE, Chunk

#: With fewer rows, reading the weight takes longer than its multiplications.
_MIN_ROWS = 128
#: A flat distribution has 8,192 exact logits, which must be a small part of all.
_MIN_CLASSES = 30_000
#: Autograd nodes that change no value. With the right shape at the end, they select no features either.
_VIEWS = ("AliasBackward0", "SelectBackward0", "SliceBackward0", "ToCopyBackward0", "UnsqueezeBackward0")
CHANGED = Refusal("the model caps or selects its logits")
_COARSE = Refusal("some rows need all exact logits")


class Head(NamedTuple):
    matmul: sparse_head.Matmul
    bias: Tensor | None
    #: What the hidden states are multiplied by, for a model that scales them or its logits.
    factor: float = 1.0


def decline(rows: int, classes: int) -> Refusal | None:
    if classes < _MIN_CLASSES:
        return NOT_NEEDED
    return TOO_SMALL if rows < _MIN_ROWS else None


def verify(logits_of: Callable[[Tensor], Tensor], hidden: Tensor) -> Head | Refusal:
    """Return the output layer, if the autograd graph of a call without rows shows that it alone makes the logits."""
    with torch.enable_grad(), torch.autograd.graph.saved_tensors_hooks(Tensor.detach, lambda tensor: tensor):
        logits = logits_of(hidden.detach()[:0].requires_grad_())

    heads, others = [], []
    factors = [1.0, 1.0]  # after the layer, and before it
    node = logits.grad_fn
    while node is not None and node.next_functions:
        if weights := sparse_head.weights_of(node):
            heads.append(Head(*weights))
        elif (factor := _factor_of(node)) is not None:
            factors[bool(heads)] *= factor
        elif node.name() not in _VIEWS:
            others.append(node)
        node = node.next_functions[0][0]

    if len(heads) != 1:  # the layer is trained, or its precision may not be lowered
        return NOT_NEEDED
    if others or heads[0].matmul.shape != (logits.shape[1], hidden.shape[1]):
        return CHANGED
    matmul, bias, _ = heads[0]
    return Head(matmul, None if bias is None else bias * factors[0], math.prod(factors))


def _factor_of(node: torch.autograd.graph.Node) -> float | None:
    """Return the constant that a node has multiplied by, or None for any other node."""
    if node.name() not in ("MulBackward0", "DivBackward0") or node.next_functions[1][0] is not None:
        return None
    other = getattr(node, "_saved_other", None)
    if not (isinstance(other, Tensor) and other.ndim == 0):
        return None

    constant = cast(float, other.tolist())  # under a dispatch mode, no operator takes a wrapped Python number
    if not 0 < constant < math.inf:
        return None
    return constant if node.name() == "MulBackward0" else 1 / constant


def screened(head: Head, count: Callable[[Refusal | None], None], hidden: Tensor, targets: Tensor) -> Chunk:
    """Return each row's loss, its entropy, and 1 if its target is the likeliest class."""
    rows = (hidden.detach() * head.factor).to(head.matmul.dtype)
    weight, decoding = head.matmul.weight.operands()
    gradient, statistics = below_autograd(overload("_head_loss"), rows, weight, head.bias, targets, SCALE, **decoding)
    left = statistics[:, 0].isnan().nonzero()[:, 0]
    count(_COARSE if len(left) else None)

    for part in left.split((len(rows) + 1) // 2) if len(left) else ():  # exact logits take twice the memory
        gradient[part], statistics[part] = _exactly(head, rows[part], targets[part])
    return Chunk(hidden, gradient.mul_(head.factor), statistics.unbind(1))


def _exactly(head: Head, rows: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    logits = sparse_head.linear(rows.requires_grad_(), head.matmul, head.bias)
    of_logits, statistics = loss.softmax_gradient(logits, targets, SCALE)
    return torch.autograd.grad(logits, rows, of_logits)[0].float(), statistics[:, [0, 1, 4]]
