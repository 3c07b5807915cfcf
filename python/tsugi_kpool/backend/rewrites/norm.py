"""RMSNorm that saves only its input for the backward pass (``recompute.py``).

If the probe finds that a module computes the usual formula, a fused kernel replaces its code: this package's on the
CPU, and torch's elsewhere.
"""

import functools
import itertools
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ...ops.autograd import below_autograd, overload
from ..plan import has_cpu_kernels, original_class
from .grants import Compute
from .probe import Mismatch, functions_agree, noise
from .provenance import hooks_of
from .recompute import Kernels, pays_off, recomputed
from .twin import TwinBuilder


class Formula(NamedTuple):
    """The arguments of the kernel. Gemma multiplies by one plus its weight."""

    eps: float
    add_one: bool


def is_norm(cls: type) -> bool:
    return cls.__name__.endswith(("RMSNorm", "T5LayerNorm"))


def verify(module: nn.Module) -> Compute:
    """Return the rewritten forward of a norm, or raise :class:`Mismatch`."""
    if module._modules or [*module._parameters] != ["weight"] or module._parameters["weight"] is None:
        raise Mismatch("it has other parameters than one weight")

    twin = TwinBuilder().twin_of(module)
    weight = twin._parameters["weight"]
    assert weight is not None
    # Small rows depend on epsilon, and large ones would show clamping.
    x = torch.stack([scale * noise(*weight.shape, seed=row) for row, scale in enumerate((1e-4, 1e-3, 0.1, 1.0, 300.0))])
    if not functions_agree(functools.partial(_norm, None, twin), twin.forward, [x]):
        raise Mismatch

    numbers = [value for value in vars(twin).values() if type(value) is float]
    has_kernel = weight.ndim == 1 and _keeps_dtype(twin, x, weight)
    for formula in itertools.starmap(Formula, itertools.product(numbers if has_kernel else (), (False, True))):
        if functions_agree(functools.partial(_norm, formula, twin), twin.forward, [x]):
            return functools.partial(_norm, formula)
    return functools.partial(_norm, None)


def _keeps_dtype(module: nn.Module, x: Tensor, weight: Tensor) -> bool:
    return _own_code(module, x.bfloat16(), weight.bfloat16()).dtype is torch.bfloat16


def _own_code(module: nn.Module, x: Tensor, weight: Tensor) -> Tensor:
    """Call the forward of a module's class with this weight."""
    plain = original_class(module)
    proxy = object.__new__(plain)
    vars(proxy).update(vars(module), weight=weight)
    return plain.forward(proxy, x)


def _norm(formula: Formula | None, module: nn.Module, x: Tensor) -> Tensor:
    weight = module._parameters.get("weight")
    # Hooks may offload or shard the weight before the result is needed again.
    if weight is None or hooks_of(module) or getattr(module.__dict__.get("_hf_hook"), "offload", False):
        return original_class(module).forward(module, x)

    own_code = functools.partial(_own_code, module)
    if not formula or weight.shape != x.shape[-1:] or weight.dtype is not x.dtype:
        return recomputed(own_code, (x, weight), None) if pays_off(x) else own_code(x, weight)
    if not weight.requires_grad and has_cpu_kernels(x, weight):
        return recomputed(own_code, (x, weight), _kernels(formula))

    # On a GPU, torch's kernel saves only its input too.
    by_torch = functools.partial(_by_torch, formula)
    return recomputed(by_torch, (x, weight), None) if x.is_cpu else by_torch(x, weight)


def _by_torch(formula: Formula, x: Tensor, weight: Tensor) -> Tensor:
    with torch._C._DisableAutocast():  # which would compute and return float32
        if not formula.add_one:
            return F.rms_norm(x, weight.shape, weight, formula.eps)
        normalized = F.rms_norm(x, weight.shape, None, formula.eps)
        return torch.addcmul(normalized, normalized, weight)  # 1 + weight would lose digits in 16 bits


def _kernels(formula: Formula) -> Kernels:
    inverse_rms: list[Tensor] = []

    def forward(x: Tensor, weight: Tensor) -> Tensor:
        y, *inverse_rms[:] = below_autograd(overload("_rms_norm"), x, weight, formula.eps, formula.add_one)
        return y

    def backward(grad: Tensor, x: Tensor, weight: Tensor) -> tuple[Tensor, None]:
        return below_autograd(overload("_rms_norm_backward"), grad, x, weight, *inverse_rms, formula.add_one), None

    return forward, backward
