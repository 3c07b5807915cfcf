"""Rotary position embeddings on a fused kernel, whose results are bitwise those of transformers' function.

``apply_rotary_pos_emb`` is shared by all models of a family. An accelerated model marks its cosines, which reach every
layer.
"""

import functools
import sys
from collections.abc import Callable

import torch
from torch import Tensor, nn
from torch.autograd.function import FunctionCtx

from ...ops.autograd import below_autograd, eager_apply, must_be_composed, overload
from ..calls import CALLS
from ..plan import has_kernels, is_ordinary_call, original_class
from . import liger
from .grants import granted
from .probe import Mismatch, functions_agree, noise

_FUNCTION, _MARK = "apply_rotary_pos_emb", "_tsugi_rope"
Rotate = Callable[..., tuple[Tensor, Tensor]]


def is_rotary(cls: type) -> bool:
    return cls.__name__.endswith("RotaryEmbedding")


def rotary_forward(plain: type[nn.Module]) -> Callable[..., object]:
    """Return the forward that replaces that of a rotary embedding."""

    @functools.wraps(plain.forward)
    def forward(self: nn.Module, *args: object, **kwargs: object) -> object:
        angles = plain.forward(self, *args, **kwargs)
        if CALLS in self.__dict__ and is_ordinary_call() and isinstance(angles, tuple) and self in granted:
            setattr(angles[0], _MARK, True)
        return angles

    return forward


def install(plain: type[nn.Module]) -> None:
    """Wrap the function of this class's model family, unless it is wrapped or replaced already."""
    names = vars(sys.modules[plain.__module__])
    original = names.get(_FUNCTION)
    if original is None or getattr(original, "__module__", None) != plain.__module__:
        return
    if not isinstance(original, nn.Module):
        names[_FUNCTION] = functools.partial(_apply, original)
    elif "forward" not in vars(original):  # the kernels package has wrapped it, and finds it by name when unpickling
        vars(original)["forward"] = functools.partial(_apply, original.forward)


def verify(module: nn.Module) -> None:
    """Raise :class:`Mismatch` unless the model's family rotates as the kernel does. Some pair neighboring features."""
    function = vars(sys.modules[original_class(module).__module__]).get(_FUNCTION)
    if function is None:
        raise Mismatch(f"the model has no {_FUNCTION}")
    if liger.is_known(function):
        raise Mismatch("Liger-Kernel computes it")
    q, k, cos, sin = noise(4, 2, 3, 5, 8)
    cos, sin = cos[:, 0], sin[:, 0]

    def ours(q: Tensor, k: Tensor) -> Tensor:
        return torch.cat(_rotate(q, k, cos, sin), 1)

    def theirs(q: Tensor, k: Tensor) -> Tensor:
        return torch.cat(function(q, k, cos, sin), 1)

    try:
        is_equal = functions_agree(ours, theirs, [q, k])
    except (TypeError, RuntimeError, IndexError):  # it takes other arguments, or another layout
        is_equal = False
    if not is_equal:
        raise Mismatch


def _apply(original: Rotate, *args: Tensor, **kwargs: object) -> tuple[Tensor, Tensor]:
    if is_ordinary_call() and len(args) == 4 and not kwargs and hasattr(args[2], _MARK):
        q, k, cos, sin = args
        fits = q.ndim == 4 and cos.shape[1:] == q.shape[2:] == k.shape[2:]
        if fits and not (cos.requires_grad or sin.requires_grad) and has_kernels("rope", *args):
            return _rotate(q, k, cos, sin)
    return original(*args, **kwargs)


def _rotate(q: Tensor, k: Tensor, cos: Tensor, sin: Tensor) -> tuple[Tensor, Tensor]:
    if q.requires_grad and k.requires_grad:
        return _rotation(cos, sin, q, k)
    (q,), (k,) = (_rotation(cos, sin, x) if x.requires_grad else _rotated(cos, sin, x) for x in (q, k))
    return q, k


def _rotated(cos: Tensor, sin: Tensor, *states: Tensor) -> tuple[Tensor, ...]:
    return tuple([below_autograd(overload("_rope"), x, cos, sin, False) for x in states])


class _Context(FunctionCtx):
    angles: tuple[Tensor, Tensor]


class _Rotation(torch.autograd.Function):
    @staticmethod
    def forward(ctx: _Context, cos: Tensor, sin: Tensor, *states: Tensor) -> tuple[Tensor, ...]:
        ctx.angles = cos, sin
        return _rotated(cos, sin, *states)

    @staticmethod
    def backward(ctx: _Context, *grads: Tensor) -> tuple[Tensor | None, ...]:
        return None, None, *[_rotated_back(grad, *ctx.angles) for grad in grads]


def _rotated_back(grad: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    if not must_be_composed(grad, None):
        return below_autograd(overload("_rope"), grad, cos, sin, True)
    first, second = (grad * sin[:, None]).chunk(2, -1)
    return grad * cos[:, None] + torch.cat((second, -first), -1)


_rotation = eager_apply(_Rotation)
