"""Rotary position embeddings on a fused kernel, whose results are bitwise those of transformers' function.

All models of a family share that function. An accelerated model marks its cosines, which reach every layer.
"""

import functools
import sys
import weakref
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd.function import FunctionCtx

from .... import ops
from ....ops.autograd import below_autograd, eager_apply, must_be_composed, overload
from ...core.calls import CALLS
from ...core.plan import has_kernels, is_ordinary_call
from ...core.refusal import Refusal
from ..base.arguments import bind
from ..base.family_functions import wrap_function
from ..base.grants import verdict_of
from ..base.rewrite import NOT_NEEDED, OTHER_ARGUMENTS, Forward, Rewrite, no_kernel
from ..probing import liger
from ..probing.evidence import Candidate
from ..probing.probe import Mismatch, functions_agree, noise

#: The attribute of the cosines' storage that holds a :class:`_Mark`. Hooks of ZeRO pass on another tensor.
_MARK = "_tsugi_rope"
_PARAMETERS = ("q", "k", "cos", "sin")
Rotate = Callable[..., tuple[Tensor, Tensor]]


class _Mark(NamedTuple):
    """Names the rotary embedding that has made these cosines. Copies and pickles of them are not marked."""

    module: weakref.ref[nn.Module]
    rotates_parts: bool


def forward_of(rewrite: Rewrite, plain: type[nn.Module], inner: Forward) -> Forward:
    """Return the forward that replaces that of a rotary embedding."""

    def forward(self: nn.Module, *args: object, **kwargs: object) -> object:
        angles = inner(self, *args, **kwargs)
        if isinstance(verdict := verdict_of(rewrite, plain, self), Refusal):
            rewrite.count(self, verdict)
        elif isinstance(angles, tuple) and type(angles[0]) is Tensor:
            setattr(angles[0].untyped_storage(), _MARK, _Mark(weakref.ref(self), verdict))
        return angles

    return forward


def install(name: str, rewrite: Rewrite, plain: type[nn.Module]) -> None:
    wrap_function(plain, name, functools.partial(_apply, rewrite))


def verify(name: str, layer: Candidate) -> bool | Refusal:
    """Return whether fewer angles rotate the first features of a head, or a refusal: some families pair neighbors."""
    home = type(layer.module).__module__
    function = vars(sys.modules[home]).get(name)
    if liger.is_known(function):
        return Refusal("Liger-Kernel computes it")
    if not ops.available():
        return NOT_NEEDED
    if reason := layer.refuse_code(home):
        return reason
    return layer.probe(functools.partial(_probe, name, function))


def _probe(name: str, function: Rotate | None) -> bool:
    if function is None:
        raise Mismatch(f"the model has no {name}")
    if not _agrees(function, 8):
        raise Mismatch
    return _agrees(function, 4)


def _agrees(function: Rotate, rotated: int) -> bool:
    q, k, cos, sin = noise(4, 2, 3, 5, 8)
    cos, sin = cos[:, 0, :, :rotated], sin[:, 0, :, :rotated]

    def ours(q: Tensor, k: Tensor) -> Tensor:
        return torch.cat(_rotate(q, k, cos, sin), 1)

    def theirs(q: Tensor, k: Tensor) -> Tensor:
        return torch.cat(function(q, k, cos, sin), 1)

    try:
        return functions_agree(ours, theirs, [q, k])
    except (TypeError, RuntimeError, IndexError):  # it takes other arguments, or another layout
        return False


def decline(rotates_parts: bool, q: Tensor, k: Tensor, cos: Tensor, sin: Tensor) -> Refusal | None:
    if cos.shape[-1] < q.shape[-1] and not rotates_parts:
        return Refusal("it rotates a part of each head in its own way")
    if q.ndim != 4 or q.shape[2:] != k.shape[2:] or cos.shape[1:-1] != q.shape[2:3] or cos.shape[2] > q.shape[3]:
        return Refusal("its inputs are not [rows, heads, tokens, width]")
    if cos.requires_grad or sin.requires_grad:
        return Refusal("its angles are trained")
    return None if has_kernels("rope", q, k, cos, sin) else no_kernel("rope", q, k, cos, sin)


def _apply(rewrite: Rewrite, original: Rotate, *args: Tensor, **kwargs: object) -> tuple[Tensor, Tensor]:
    cos = args[2] if len(args) > 2 else kwargs.get("cos")
    mark = getattr(cos.untyped_storage(), _MARK, None) if ops.is_eager() and type(cos) is Tensor else None
    module = None if mark is None else mark.module()
    if mark is None or module is None or CALLS not in module.__dict__ or not is_ordinary_call():
        return original(*args, **kwargs)

    inputs = args if len(args) == 4 and not kwargs else _by_name(original, args, kwargs)
    reason = rewrite.decline(mark.rotates_parts, *inputs) if inputs else OTHER_ARGUMENTS
    rewrite.count(module, reason)
    if not inputs:
        rewrite.warn_if_expected(module, reason)
    return original(*args, **kwargs) if reason else _rotate(*inputs)


def _by_name(original: Rotate, args: tuple[Tensor, ...], kwargs: dict[str, object]) -> tuple[Tensor, ...]:
    bound = bind(original, args, kwargs, _PARAMETERS)
    return () if isinstance(bound, Refusal) or tuple(bound) != _PARAMETERS else tuple(bound.values())


def _rotate(q: Tensor, k: Tensor, cos: Tensor, sin: Tensor) -> tuple[Tensor, Tensor]:
    if q.requires_grad and k.requires_grad:
        return _rotation(cos, sin, q, k)
    (q,), (k,) = (_rotation(cos, sin, x) if x.requires_grad else _rotated(cos, sin, x) for x in (q, k))
    return q, k


def _rotated(cos: Tensor, sin: Tensor, *states: Tensor) -> tuple[Tensor, ...]:
    return tuple([_on_first_features(_by_kernel, x, cos, sin) for x in states])


def _on_first_features(rotate: Callable[..., Tensor], x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    width = cos.shape[-1]
    if width == x.shape[-1]:
        return rotate(x, cos, sin)
    # Attention reads the heads of a token side by side.
    parts = rotate(x[..., :width], cos, sin), x[..., width:]
    return torch.cat([part.transpose(1, 2) for part in parts], -1).transpose(1, 2)


def _by_kernel(x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    return below_autograd(overload("_rope"), x, cos, sin, False)


class _Context(FunctionCtx):
    angles: tuple[Tensor, Tensor]


class _Rotation(torch.autograd.Function):
    @staticmethod
    def forward(ctx: _Context, cos: Tensor, sin: Tensor, *states: Tensor) -> tuple[Tensor, ...]:
        ctx.angles = cos, sin
        return _rotated(cos, sin, *states)

    @staticmethod
    def backward(ctx: _Context, *grads: Tensor) -> tuple[Tensor | None, ...]:
        return None, None, *[_on_first_features(_rotated_back, grad, *ctx.angles) for grad in grads]


def _rotated_back(grad: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    if not must_be_composed(grad, None):
        return below_autograd(overload("_rope"), grad, cos, sin, True)
    first, second = (grad * sin[:, None]).chunk(2, -1)
    return grad * cos[:, None] + torch.cat((second, -first), -1)


_rotation = eager_apply(_Rotation)
