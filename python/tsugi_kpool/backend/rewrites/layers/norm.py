"""RMSNorm that saves only its input for the backward pass (``recompute.py``).

If the probe finds that a module computes the usual formula, a fused kernel replaces its code: this package's on the
CPU, and torch's elsewhere.
"""

import functools
import itertools
from collections.abc import Callable
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ....ops.autograd import below_autograd, overload
from ....ops.selftest import LORA
from ...core.plan import has_cpu_kernels, has_hooks, original_class
from ...core.recompute import Kernels, pays_off, recomputed
from ...core.refusal import Refusal
from ...core.sharding import gathers
from ..base.grants import refuse_size
from ..base.rewrite import no_kernel
from ..probing.copies import shallow_copy
from ..probing.evidence import Candidate
from ..probing.probe import Mismatch, functions_agree, noise
from ..probing.twin import TwinBuilder

_NO_FORMULA = Refusal("no kernel has its formula, so it only saves memory")
_MOST_ELEMENTS = 2**31


class Formula(NamedTuple):
    """The arguments of the kernel. Gemma multiplies by one plus its weight, and Llama rounds before that product."""

    eps: float
    add_one: bool
    round_once: bool = False


def verify(layer: Candidate) -> Formula | None | Refusal:
    """Return the formula of a norm, None if no kernel has it, or a refusal."""
    if reason := layer.refuse_code():
        return reason

    verdict = layer.probe(functools.partial(_probe, layer.module))
    if verdict is None:
        layer.rewrite.warn_if_expected(layer.module, _NO_FORMULA)
    return verdict


def only_weight(module: nn.Module) -> Tensor:
    weight = module._parameters.get("weight")
    if module._modules or len(module._parameters) != 1 or weight is None:
        raise Mismatch("it has other parameters than one weight")
    return weight


def rows_of_all_sizes(weight: Tensor) -> Tensor:
    """Small rows depend on epsilon, and large ones would show clamping."""
    scales = (1e-4, 1e-3, 0.1, 1.0, 300.0)
    return torch.stack([scale * noise(*weight.shape, seed=row) for row, scale in enumerate(scales)])


def _probe(module: nn.Module) -> Formula | None:
    twin = TwinBuilder().twin_of(module)
    weight = only_weight(twin)
    x = rows_of_all_sizes(weight)
    if not functions_agree(functools.partial(without_kernel, None, twin), twin.forward, [x]):
        raise Mismatch

    numbers = [value for value in vars(twin).values() if type(value) is float]
    has_kernel = weight.ndim == 1 and _keeps_dtype(twin, x, weight)
    by_formula = compute if has_cpu_kernels(x) else without_kernel
    for formula in itertools.starmap(Formula, itertools.product(numbers if has_kernel else (), (False, True))):
        if functions_agree(functools.partial(by_formula, formula, twin), twin.forward, [x]):
            return formula._replace(round_once=_rounds_once(twin, formula, x, weight))
    return None


def _rounds_once(module: nn.Module, formula: Formula, x: Tensor, weight: Tensor) -> bool:
    """A second rounding would make the kernel less accurate than the module."""
    x, weight = x.bfloat16(), weight.bfloat16()
    normalized = F.rms_norm(x.float(), weight.shape, None, formula.eps)
    once, twice = (normalized * weight).bfloat16(), normalized.bfloat16() * weight

    own = own_code(module, x, weight)
    return bool((own == once).sum() > (own == twice).sum())


def _keeps_dtype(module: nn.Module, x: Tensor, weight: Tensor) -> bool:
    return own_code(module, x.bfloat16(), weight.bfloat16()).dtype is torch.bfloat16


def own_code(module: nn.Module, x: Tensor, weight: Tensor, *others: Tensor) -> Tensor:
    """Call the forward of a module's class with this weight."""
    plain = original_class(module)
    proxy = object.__new__(plain)
    vars(proxy).update(vars(module), weight=weight)
    return plain.forward(proxy, x, *others)


def present_code(module: nn.Module) -> Callable[..., Tensor]:
    """Return :func:`own_code` with the module's present settings, for the backward pass."""
    return functools.partial(own_code, shallow_copy(module))


def weight_of(module: nn.Module) -> Tensor | None:
    """Return the weight or a copy, or None if hooks may take it away before the result is needed again."""
    weight = module._parameters.get("weight")
    if gathers(module) and weight is not None and not weight.requires_grad:
        return weight.clone()

    may_move = has_hooks(module) or getattr(module.__dict__.get("_hf_hook"), "offload", False)
    return None if may_move else weight


def decline(formula: Formula | None, module: nn.Module, x: Tensor) -> Refusal | None:
    if reason := refuse_size(x):
        return reason
    if (weight := weight_of(module)) is None:
        return Refusal("its weight is offloaded or sharded")
    if formula is None or weight.shape != x.shape[-1:]:
        return _NO_FORMULA
    if weight.dtype is not x.dtype:
        return Refusal("its weight and its input differ in dtype, so it only saves memory")

    if not _fits_torch(x):
        return Refusal("its input is too large for torch's kernel, so it only saves memory")
    if x.is_cpu and weight.requires_grad:
        return Refusal("its weight is trained, so it only saves memory")
    return None if not x.is_cpu or has_cpu_kernels(x, weight) else no_kernel(LORA, x)


def compute(formula: Formula | None, module: nn.Module, x: Tensor) -> Tensor:
    weight = weight_of(module)
    assert formula is not None and weight is not None
    if not x.is_cpu:  # torch's kernel saves only its input too
        return _by_torch(formula, x, weight)
    return recomputed(present_code(module), (x, weight), kernels_of(formula))


def without_kernel(formula: Formula | None, module: nn.Module, x: Tensor) -> Tensor:
    if (weight := weight_of(module)) is None:
        return original_class(module).forward(module, x)

    function = present_code(module)
    if formula and weight.shape == x.shape[-1:] and weight.dtype is x.dtype and _fits_torch(x):
        function = functools.partial(_by_torch, formula)
    return recomputed(function, (x, weight), None) if pays_off(x) else function(x, weight)


def _fits_torch(x: Tensor) -> bool:
    """Some versions of torch's CUDA kernel have 32-bit offsets, and then return wrong rows (pytorch#181555)."""
    return x.is_cpu or x.numel() < _MOST_ELEMENTS


def _by_torch(formula: Formula, x: Tensor, weight: Tensor) -> Tensor:
    with torch._C._DisableAutocast():  # which would compute and return float32
        if not formula.add_one:
            return F.rms_norm(x, weight.shape, weight, formula.eps)
        normalized = F.rms_norm(x, weight.shape, None, formula.eps)
        return torch.addcmul(normalized, normalized, weight)  # 1 + weight would lose digits in 16 bits


def kernels_of(formula: Formula) -> Kernels:
    inverse_rms: list[Tensor] = []

    def forward(x: Tensor, weight: Tensor) -> Tensor:
        y, *inverse_rms[:] = below_autograd(overload("_rms_norm"), x, weight, *formula)
        return y

    def backward(grad: Tensor, x: Tensor, weight: Tensor) -> tuple[Tensor, None]:
        return below_autograd(overload("_rms_norm_backward"), grad, x, weight, *inverse_rms, formula.add_one), None

    return forward, backward
