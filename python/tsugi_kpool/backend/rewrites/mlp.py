"""The gated MLP, ``down(act(gate(x)) * up(x))``, without saving the activation or the product (``recompute.py``).

A fused kernel computes the two if the probe finds it equal to the model's activation.
"""

import contextlib
import functools
from typing import NamedTuple, cast

import torch
from torch import Tensor, nn

from ...ops.autograd import below_autograd, overload
from ..plan import has_kernels
from ..projections import SharedInput
from .grants import Compute
from .probe import Mismatch, functions_agree, noise
from .provenance import hooks_of
from .recompute import Kernels, dropping_results, is_checkpointing, pays_off, recomputed
from .twin import TwinBuilder

#: Elements of the widest tensor from which an MLP runs in slices of tokens, so that its temporary tensors stay small.
MAX_ELEMENTS = 2**27
_CHILDREN = {"gate_proj", "up_proj", "down_proj", "act_fn"}
#: The activations of the operator ``_gated``: SiLU, and GELU with the tanh approximation.
_ACTIVATIONS = (0, 1)


class Savings(NamedTuple):
    """What an MLP may do to save memory."""

    slices: bool
    #: Whether it drops its product. On the CPU, the decoder drops all results.
    drops: bool


def is_mlp(cls: type) -> bool:
    return cls.__name__.endswith("MLP")


def is_gated(module: nn.Module) -> bool:
    return module._modules.keys() == _CHILDREN


def verify(module: nn.Module, savings: Savings) -> Compute:
    """Return the rewritten forward of a gated MLP, or raise :class:`Mismatch`."""
    builder = TwinBuilder()
    twin = builder.copy_without_children(module)
    activation = module.get_submodule("act_fn")
    if activation._parameters or getattr(activation, "inplace", False):
        raise Mismatch("its activation has parameters, or works in place")
    twin.act_fn = builder.twin_of(activation)
    twin.gate_proj = builder.linear(32, 64)
    twin.up_proj = builder.linear(32, 64)
    twin.down_proj = builder.linear(64, 32)

    # Small rows tell similar activations apart, and large ones would show clamping.
    x = torch.stack([scale * noise(6, 32, seed=row) for row, scale in enumerate((0.3, 1.0, 2.0, 1000.0))])
    for kind in (*_ACTIVATIONS, None) if has_kernels("gated", x) else (None,):
        if functions_agree(functools.partial(_in_slices, kind, twin, 2), twin.forward, [x]):
            return functools.partial(_mlp, kind, savings)
    raise Mismatch


def _mlp(kind: int | None, savings: Savings, module: nn.Module, x: Tensor) -> Tensor:
    widest = x.shape[:-1].numel() * getattr(module.up_proj, "out_features", 0)
    slices = min(widest // MAX_ELEMENTS + 1, x.shape[1]) if savings.slices and x.ndim == 3 else 1
    # FSDP's hooks would gather once for each slice, and ranks may differ in their number of slices.
    if slices > 1 and not any(map(hooks_of, module.modules())):
        return _in_slices(kind, module, slices, x)
    return _gated(kind, module, x, savings.drops)


def _in_slices(kind: int | None, module: nn.Module, slices: int, x: Tensor) -> Tensor:
    return torch.cat([_gated(kind, module, part) for part in x.tensor_split(slices, 1)], 1)


def _gated(kind: int | None, module: nn.Module, x: Tensor, may_drop: bool = False) -> Tensor:
    children = cast(dict[str, nn.Module], module._modules)
    activation = children["act_fn"]
    with SharedInput((children["gate_proj"], children["up_proj"])):
        gate = children["gate_proj"](x)
        up = children["up_proj"](x)
    if type(gate) is not Tensor or type(up) is not Tensor:  # such as the DTensors of tensor parallelism
        return children["down_proj"](activation(gate) * up)

    def product(gate: Tensor, up: Tensor) -> Tensor:
        return activation.forward(gate) * up

    kernels = _kernels(kind) if kind is not None and has_kernels("gated", gate, up) else None
    if kernels is None and not pays_off(gate):
        return children["down_proj"](product(gate, up))

    result = recomputed(product, (gate, up), kernels)
    drops = may_drop and result.requires_grad and pays_off(result) and not is_checkpointing()
    with dropping_results() if drops else contextlib.nullcontext():
        return children["down_proj"](result)


def _kernels(kind: int) -> Kernels:
    def forward(gate: Tensor, up: Tensor) -> Tensor:
        return below_autograd(overload("_gated"), gate, up, kind)

    def backward(grad: Tensor, gate: Tensor, up: Tensor) -> tuple[Tensor, Tensor]:
        return below_autograd(overload("_gated_backward"), grad, gate, up, kind)

    return forward, backward
