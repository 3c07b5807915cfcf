"""Rotary position embeddings on a CPU kernel, whose results are bitwise those of transformers' ``apply_rotary_pos_emb``.

That function is shared by all models of a family. An accelerated model marks its cosines, which reach every layer.
"""

import functools
import sys
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from ..ops.autograd import below_autograd, cached_for_process, overload
from .calls import CALLS
from .plan import has_cpu_kernels, is_ordinary_call

_FUNCTION, _MARK = "apply_rotary_pos_emb", "_tsugi_rope"


def rotary_forward(plain: Any) -> Callable[..., Any]:
    """Wrap the function of this class's model family, once, and return the forward that replaces that of the class."""
    names = vars(sys.modules[plain.__module__])
    if getattr(original := names.get(_FUNCTION), "__module__", None) == plain.__module__:
        if isinstance(original, nn.Module):  # the kernels package has wrapped it, and finds it by name when unpickling
            vars(original)["forward"] = functools.partial(_apply, original.forward)
        else:
            names[_FUNCTION] = functools.partial(_apply, original)

    def forward(self: Any, *args: Any, **kwargs: Any) -> Any:
        angles = plain.forward(self, *args, **kwargs)
        if CALLS in self.__dict__ and is_ordinary_call() and isinstance(angles, tuple):
            setattr(angles[0], _MARK, True)
        return angles

    return forward


def _apply(original: Any, *args: Any, **kwargs: Any) -> Any:
    if is_ordinary_call() and len(args) == 4 and not kwargs and hasattr(args[2], _MARK) and has_cpu_kernels(*args):
        q, k, cos, sin = args
        fits = q.ndim == 4 and cos.shape[1:] == q.shape[2:] == k.shape[2:]
        if fits and not cos.requires_grad and _is_usual(original):
            return _Rotation.apply(q, cos, sin, False), _Rotation.apply(k, cos, sin, False)
    return original(*args, **kwargs)


@cached_for_process
def _is_usual(function: Any) -> bool:
    """Return whether the function rotates as the kernel does. Some families pair neighboring features instead."""
    x, cos, sin = torch.arange(48.0, device="cpu").view(3, 1, 2, 8).sin()
    return torch.equal(function(x[None], x[None], cos, sin)[0], _Rotation.apply(x[None], cos, sin, False))


class _Rotation(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, cos: Tensor, sin: Tensor, inverse: bool) -> Tensor:
        ctx.others = cos, sin, not inverse
        return below_autograd(overload("_rope"), x, cos, sin, inverse)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        return _Rotation.apply(grad, *ctx.others), None, None, None
