"""GELU and dropout on the CPU's kernels, and convolutions in float32 where the CPU emulates 16-bit arithmetic."""

import functools

import torch
from torch import Tensor, nn
from torch.autograd.function import FunctionCtx

from ... import ops
from ...ops import reference
from ...ops.autograd import below_autograd, must_be_composed, overload
from ..frozen import SLOW_DTYPES
from ..plan import has_cpu_kernels, is_autocast, original_class
from .grants import Compute
from .probe import Mismatch, functions_agree, noise
from .recompute import recomputed
from .twin import TwinBuilder

#: The activations of the operator ``_activation``: GELU with the tanh approximation, and exact GELU.
_GELUS = (1, 2)


def is_gelu(cls: type) -> bool:
    is_known = cls is nn.GELU or cls.__module__ == "transformers.activations"
    return is_known and "GELU" in cls.__name__ and "Quick" not in cls.__name__


def verify_gelu(module: nn.Module) -> Compute:
    """Return the rewritten forward of an activation, or raise :class:`Mismatch`."""
    twin = TwinBuilder().twin_of(module)
    # Small rows tell similar activations apart, and large ones would show clamping.
    x = torch.stack([scale * noise(64, seed=row) for row, scale in enumerate((0.3, 1.0, 2.0, 1000.0))])
    for kind in _GELUS if has_cpu_kernels(x) else ():
        if functions_agree(functools.partial(_gelu, kind, twin), twin.forward, [x]):
            return functools.partial(_gelu, kind)
    raise Mismatch


def _gelu(kind: int, module: nn.Module, x: Tensor) -> Tensor:
    own_code = functools.partial(original_class(module).forward, module)
    if not has_cpu_kernels(x):
        return own_code(x)

    def forward(x: Tensor) -> Tensor:
        return below_autograd(overload("_activation"), x, kind)

    def backward(grad: Tensor, x: Tensor) -> tuple[Tensor]:
        return (below_autograd(overload("_activation_backward"), grad, x, kind),)

    return recomputed(own_code, (x,), (forward, backward))


def dropout(module: nn.Module, x: Tensor) -> Tensor:
    """torch draws one number at a time, on one thread, and saves the mask."""
    assert isinstance(module, nn.Dropout)
    if module.training and 0 < module.p < 1 and not module.inplace and has_cpu_kernels(x):
        return _Dropout.apply(x, module.p, ops.draw_rng())
    return nn.Dropout.forward(module, x)


class _Context(FunctionCtx):
    saved_tensors: tuple[Tensor]
    p: float


class _Dropout(torch.autograd.Function):
    @staticmethod
    def forward(ctx: _Context, x: Tensor, p: float, rng: Tensor) -> Tensor:
        ctx.save_for_backward(rng)
        ctx.p = p
        return below_autograd(overload("_dropout"), x, p, rng)

    @staticmethod
    def backward(ctx: _Context, grad: Tensor) -> tuple[Tensor, None, None]:
        (rng,) = ctx.saved_tensors
        if not must_be_composed(grad, None):
            return below_autograd(overload("_dropout"), grad, ctx.p, rng), None, None
        factors = reference.dropout_factors(rng, grad.shape[:-1].numel(), grad.shape[-1], ctx.p, torch.float32)
        return (grad * factors.view(grad.shape)).to(grad.dtype), None, None


def is_convolution(cls: type) -> bool:
    return cls is nn.Conv1d or cls is nn.Conv2d


def convolution(module: nn.Module, x: Tensor) -> Tensor:
    assert isinstance(module, nn.Conv1d | nn.Conv2d)
    weight, bias = module.weight, module.bias
    dtype = torch.get_autocast_dtype("cpu") if is_autocast(x) and x.dtype is not torch.float64 else x.dtype
    if not (x.is_cpu and dtype in SLOW_DTYPES and (is_autocast(x) or weight.dtype is dtype)):
        return module._conv_forward(x, weight, bias)
    with torch.autocast("cpu", enabled=False):
        return module._conv_forward(x.float(), weight.float(), None if bias is None else bias.float()).to(dtype)
