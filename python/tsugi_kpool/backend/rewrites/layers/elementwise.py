"""GELU and dropout on the CPU's kernels, and convolutions in float32 where the CPU emulates 16-bit arithmetic."""

import functools

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.autograd.function import FunctionCtx

from .... import ops
from ....ops import reference
from ....ops.autograd import below_autograd, must_be_composed, overload
from ....ops.selftest import LORA
from ...core.plan import compute_dtype, has_cpu_kernels, is_autocast, original_class
from ...core.recompute import recomputed
from ...core.refusal import Refusal
from ...frozen.dense import SLOW_DTYPES, fast
from ..base.grants import only_input, refuse_size
from ..base.rewrite import NOT_NEEDED, Forward, Rewrite, no_kernel
from ..probing.copies import shallow_copy
from ..probing.evidence import Candidate
from ..probing.probe import Mismatch, functions_agree, noise
from ..probing.provenance import foreign_function
from ..probing.twin import TwinBuilder
from .emulated import may_be_emulated

#: The activations of the operator ``_activation``: GELU with the tanh approximation, and exact GELU.
_GELUS = (1, 2)


def verify_gelu(layer: Candidate) -> int | Refusal:
    """Return which of :data:`_GELUS` an activation computes, or a refusal."""
    if not layer.evidence.on_cpu:
        return NOT_NEEDED
    if reason := layer.refuse_code(type(layer.module).__module__):
        return reason
    return layer.probe(functools.partial(_probe_gelu, layer.module))


def _probe_gelu(module: nn.Module) -> int:
    twin = TwinBuilder().twin_of(module)
    # Small rows tell similar activations apart, and large ones would show clamping.
    x = torch.stack([scale * noise(64, seed=row) for row, scale in enumerate((0.3, 1.0, 2.0, 1000.0))])
    for kind in _GELUS if has_cpu_kernels(x) else ():
        if functions_agree(functools.partial(gelu, kind, twin), twin.forward, [x]):
            return kind
    raise Mismatch


def _decline_input(x: Tensor) -> Refusal | None:
    return refuse_size(x) or (None if has_cpu_kernels(x) else no_kernel(LORA, x))


def decline_gelu(kind: int, module: nn.Module, x: Tensor) -> Refusal | None:
    return _decline_input(x)


def gelu(kind: int, module: nn.Module, x: Tensor) -> Tensor:
    own_code = functools.partial(original_class(module).forward, shallow_copy(module))

    def forward(x: Tensor) -> Tensor:
        return below_autograd(overload("_activation"), x, kind)

    def backward(grad: Tensor, x: Tensor) -> tuple[Tensor]:
        return (below_autograd(overload("_activation_backward"), grad, x, kind),)

    return recomputed(own_code, (x,), (forward, backward))


def verify_dropout(layer: Candidate | None = None) -> Refusal | None:
    """This is one verdict for all layers, which every call asks for. So no hook or other pass can change its masks."""
    return _foreign_dropout(nn.Dropout.forward, F.dropout)


@functools.lru_cache(maxsize=8)
def _foreign_dropout(forward: object, function: object) -> Refusal | None:
    return foreign_function([("Dropout.forward", forward), ("functional.dropout", function)])


def decline_dropout(module: nn.Dropout, x: Tensor) -> Refusal | None:
    if not x.is_cpu:
        return NOT_NEEDED
    return Refusal("it works in place") if module.inplace else _decline_input(x)


def dropout_forward(rewrite: Rewrite, plain: type[nn.Module], inner: Forward) -> Forward:
    """torch draws one number at a time, on one thread, and saves the mask."""

    def forward(self: nn.Dropout, *args: object, **kwargs: object) -> object:
        if self.training and 0 < self.p < 1:
            x = only_input(plain, args, kwargs)
            reason = x if isinstance(x, Refusal) else rewrite.decline(self, x) or rewrite.verify()
            rewrite.count(self, reason)
            if reason is None:
                return _Dropout.apply(x, self.p, ops.draw_rng())
        return inner(self, *args, **kwargs)

    return forward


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


def verify_convolution(layer: Candidate) -> Refusal | None:
    """The rewrite calls the layer's own code, so it needs no probe."""
    return layer.refuse_code() if may_be_emulated(layer) else NOT_NEEDED


def decline_convolution(verdict: None, module: nn.Module, x: Tensor) -> Refusal | None:
    dtype = compute_dtype(x)
    is_emulated = x.is_cpu and dtype in SLOW_DTYPES and (is_autocast(x) or module.weight.dtype is dtype)
    return refuse_size(x) if is_emulated else NOT_NEEDED


def convolution(verdict: None, module: nn.Module, x: Tensor) -> Tensor:
    assert isinstance(module, nn.Conv1d | nn.Conv2d | nn.Conv3d)
    weight, bias, dtype = module.weight, module.bias, compute_dtype(x)
    if _is_one_patch(module, x):
        y = fast(F.linear)(x.flatten(1), weight.flatten(1), bias)
        return y.view(*y.shape, *[1] * len(module.kernel_size))
    with torch.autocast("cpu", enabled=False):
        return module._conv_forward(x.float(), weight.float(), None if bias is None else bias.float()).to(dtype)


def _is_one_patch(module: nn.Conv1d | nn.Conv2d | nn.Conv3d, x: Tensor) -> bool:
    """Return whether this call is a frozen linear layer, as where Qwen's vision towers embed their patches."""
    is_dense = set(module.padding) == {0} and set(module.dilation) == {1} and module.groups == 1
    return is_dense and x.shape[1:] == module.weight.shape[1:] and not (module.weight.requires_grad or is_autocast(x))
