"""Rotary position embeddings on a fused kernel, whose results are bitwise those of transformers' function.

All models of a family share that function. An accelerated model marks its cosines, which reach every layer.
"""

import functools
import sys
from collections.abc import Callable

import torch
from torch import Tensor, nn
from torch.autograd.function import FunctionCtx

from ... import ops
from ...ops.autograd import below_autograd, eager_apply, must_be_composed, overload
from ..calls import CALLS
from ..plan import has_kernels, is_ordinary_call
from . import liger
from .arguments import bind
from .evidence import Candidate
from .grants import verdict_of
from .probe import Mismatch, functions_agree, noise
from .rewrite import NOT_NEEDED, OTHER_ARGUMENTS, Forward, Rewrite, no_kernel

#: The attribute of the cosines that holds a :class:`_Mark`.
_MARK = "_tsugi_rope"
_PARAMETERS = ("q", "k", "cos", "sin")
Rotate = Callable[..., tuple[Tensor, Tensor]]


class _Mark:
    """Names the rotary embedding that has made these cosines. Copies and pickles of them are not marked."""

    def __init__(self, module: nn.Module):
        self.module = module

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return bool, ()


def forward_of(rewrite: Rewrite, plain: type[nn.Module], inner: Forward) -> Forward:
    """Return the forward that replaces that of a rotary embedding."""

    def forward(self: nn.Module, *args: object, **kwargs: object) -> object:
        angles = inner(self, *args, **kwargs)
        if reason := verdict_of(rewrite, plain, self):
            rewrite.count(self, reason)
        elif isinstance(angles, tuple):
            setattr(angles[0], _MARK, _Mark(self))
        return angles

    return forward


def install(rewrite: Rewrite, name: str, plain: type[nn.Module]) -> None:
    """Wrap the function of this class's model family, unless it is wrapped or replaced already."""
    names = vars(sys.modules[plain.__module__])
    original = names.get(name)
    if original is None or getattr(original, "__module__", None) != plain.__module__:
        return
    if not isinstance(original, nn.Module):
        names[name] = functools.partial(_apply, rewrite, original)
    elif "forward" not in vars(original):  # the kernels package has wrapped it, and finds it by name when unpickling
        vars(original)["forward"] = functools.partial(_apply, rewrite, original.forward)


def verify(name: str, layer: Candidate) -> str | None:
    """Return a refusal unless the model's family rotates as the kernel does. Some pair neighboring features."""
    home = type(layer.module).__module__
    function = vars(sys.modules[home]).get(name)
    if liger.is_known(function):
        return "Liger-Kernel computes it"
    if not ops.available():
        return NOT_NEEDED
    return layer.refuse_code(home) or layer.probe(functools.partial(_probe, name, function))


def _probe(name: str, function: Rotate | None) -> None:
    if function is None:
        raise Mismatch(f"the model has no {name}")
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


def decline(q: Tensor, k: Tensor, cos: Tensor, sin: Tensor) -> str | None:
    if cos.shape[-1] < q.shape[-1]:
        return "it rotates only a part of each head"
    if q.ndim != 4 or not cos.shape[1:] == q.shape[2:] == k.shape[2:]:
        return "its inputs are not [rows, heads, tokens, width]"
    if cos.requires_grad or sin.requires_grad:
        return "its angles are trained"
    return None if has_kernels("rope", q, k, cos, sin) else no_kernel("rope", q, k, cos, sin)


def _apply(rewrite: Rewrite, original: Rotate, *args: Tensor, **kwargs: object) -> tuple[Tensor, Tensor]:
    cos = args[2] if len(args) > 2 else kwargs.get("cos")
    mark = None if torch.compiler.is_compiling() else getattr(cos, _MARK, None)
    if not (mark and CALLS in mark.module.__dict__ and is_ordinary_call()):
        return original(*args, **kwargs)

    inputs = args if len(args) == 4 and not kwargs else _by_name(original, args, kwargs)
    reason = rewrite.decline(*inputs) if inputs else OTHER_ARGUMENTS
    rewrite.count(mark.module, reason)
    if not inputs:
        rewrite.warn_if_expected(mark.module, reason)
    return original(*args, **kwargs) if reason else _rotate(*inputs)


def _by_name(original: Rotate, args: tuple[Tensor, ...], kwargs: dict[str, object]) -> tuple[Tensor, ...]:
    bound = bind(original, args, kwargs, _PARAMETERS)
    return () if isinstance(bound, str) or tuple(bound) != _PARAMETERS else tuple(bound.values())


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
