"""The gated MLP, ``down(act(gate(x)) * up(x))``, without saving the activation or the product (``recompute.py``).

A fused kernel computes the two if the probe finds it equal to the model's activation.
"""

import contextlib
import functools
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ....ops import int8_matmul
from ....ops.autograd import below_autograd, overload
from ...core.calls import CALLS
from ...core.plan import has_hooks, has_kernels, is_hooked
from ...core.recompute import dropping_results, is_checkpointing, pays_off, recomputed
from ...core.refusal import Refusal
from ...frozen import balancing, gpu_int8
from ...lora.linear import SharedInput
from ..base.grants import refuse_size
from ..base.rewrite import no_kernel
from ..probing.copies import shallow_copy
from ..probing.evidence import Candidate
from ..probing.probe import Mismatch, functions_agree, noise
from ..probing.twin import TwinBuilder

#: Elements of the widest tensor from which an MLP runs in slices of tokens, so that its temporary tensors stay small.
MAX_ELEMENTS = 2**27
#: The 16-bit elements of a tensor whose memory glibc reuses. From twice as many on, it never does.
_REUSED_ELEMENTS = 2**23
#: The rows for which the integer GEMMs pack a weight once. Smaller slices would pack it more often.
_GEMM_ROWS = 1024
#: The activations of the operator ``_gated``: SiLU, and GELU with the tanh approximation.
_ACTIVATIONS = (0, 1)


class Parts(NamedTuple):
    """The names of an MLP's children."""

    gate: str
    #: If this is the gate's name, that layer computes both halves.
    up: str
    down: str
    #: None for an MLP that calls SiLU as a function.
    activation: str | None


class Gated(NamedTuple):
    """How to compute an MLP."""

    parts: Parts
    #: One of :data:`_ACTIVATIONS`, or None for any other.
    kind: int | None
    #: Whether it may run in slices.
    slices: bool = False
    #: Whether it drops its product. On the CPU, the decoder drops all results.
    drops: bool = False


def verify(find_parts: Callable[[nn.Module], Parts | None], layer: Candidate) -> Gated | Refusal:
    parts = find_parts(layer.module)
    assert parts is not None
    activation = layer.module.get_submodule(parts.activation or "")  # or the MLP itself
    if reason := layer.refuse_code() or layer.refuse_code("transformers.activations", part=activation):
        return reason
    if activation._parameters or getattr(activation, "inplace", False):
        return Refusal("its activation has parameters, or works in place")

    verdict = layer.probe(functools.partial(_probe, parts, layer.module), activation)
    model = layer.evidence
    if isinstance(verdict, Refusal) or not model.recomputes:
        return verdict
    # On a GPU, slices cost time. Only under checkpointing are an MLP's temporary tensors much of the memory.
    return verdict._replace(slices=model.on_cpu or model.is_checkpointed, drops=not model.on_cpu)


def _probe(parts: Parts, module: nn.Module) -> Gated:
    builder = TwinBuilder()
    twin = builder.copy_without_children(module)
    if parts.activation:
        twin.add_module(parts.activation, builder.twin_of(module.get_submodule(parts.activation)))
    for name in (parts.gate, parts.up):
        twin.add_module(name, builder.linear(32, 128 if parts.gate == parts.up else 64))
    twin.add_module(parts.down, builder.linear(64, 32))

    # Small rows tell similar activations apart, and large ones would show clamping.
    x = torch.stack([scale * noise(6, 32, seed=row) for row, scale in enumerate((0.3, 1.0, 2.0, 1000.0))])
    for kind in (*_ACTIVATIONS, None) if has_kernels("gated", x) else (None,):
        if functions_agree(functools.partial(_in_slices, Gated(parts, kind), twin, 2), twin.forward, [x]):
            return Gated(parts, kind)
    raise Mismatch


def decline(gated: Gated, module: nn.Module, x: Tensor) -> Refusal | None:
    if reason := refuse_size(x):
        return reason
    if not has_kernels("gated", x):
        return no_kernel("gated", x)
    return Refusal("no kernel has its activation, so it only saves memory") if gated.kind is None else None


def compute(gated: Gated, module: nn.Module, x: Tensor) -> Tensor:
    slices = min(_count_slices(gated.parts, module, x), x.shape[1]) if gated.slices and x.ndim == 3 else 1
    # FSDP's hooks would gather once for each slice, and ranks may differ in their number of slices.
    if slices > 1 and not any(map(has_hooks, module.modules())):
        return _in_slices(gated._replace(drops=False), module, slices, x)
    return _gated(gated, module, x)


def _count_slices(parts: Parts, module: nn.Module, x: Tensor) -> int:
    """On the CPU, slices also save time, because the system clears new pages for each large tensor."""
    tokens = x.shape[:-1].numel()
    widest = tokens * getattr(module._modules[parts.up], "out_features", 0)
    for_memory = widest // MAX_ELEMENTS + 1
    if not (x.is_cpu and x.itemsize == 2 and widest >= 2 * _REUSED_ELEMENTS):
        return for_memory

    layers = map(module.get_submodule, (parts.gate, parts.up, parts.down))
    if not all(CALLS in layer.__dict__ and not is_hooked(layer) for layer in layers):
        return for_memory
    return max(for_memory, min(math.ceil(widest / _REUSED_ELEMENTS), math.ceil(tokens / _GEMM_ROWS)))


def _in_slices(gated: Gated, module: nn.Module, slices: int, x: Tensor) -> Tensor:
    outputs, start = [], 0
    for part in x.tensor_split(slices, 1):
        with balancing.in_slice(balancing.Slice(x.shape[:2], slice(start, start + part.shape[1]))):
            outputs.append(_gated(gated, module, part))
        start += part.shape[1]
    return torch.cat(outputs, 1)


def _gated(gated: Gated, module: nn.Module, x: Tensor) -> Tensor:
    children = cast(dict[str, nn.Module], module._modules)
    parts = gated.parts
    to_gate, to_up, down = children[parts.gate], children[parts.up], children[parts.down]
    activation = shallow_copy(children[parts.activation]).forward if parts.activation else F.silu
    if parts.gate == parts.up:
        gate, up = to_gate(x).chunk(2, -1)
    else:
        with SharedInput((to_gate, to_up) if torch.is_grad_enabled() else ()):
            gate = to_gate(x)
            up = to_up(x)
    if type(gate) is not Tensor or type(up) is not Tensor:  # such as the DTensors of tensor parallelism
        return down(activation(gate) * up)

    def product(gate: Tensor, up: Tensor) -> Tensor:
        return activation(gate) * up

    kernels = _Kernels(gated.kind) if gated.kind is not None and has_kernels("gated", gate, up) else None
    if kernels is None and not pays_off(gate):
        return down(product(gate, up))
    if kernels is not None and gate.is_cuda:
        kernels.expect_int8(gate, down, (to_gate, to_up) if x.requires_grad and to_gate is not to_up else ())

    result = recomputed(product, (gate, up), None if kernels is None else (kernels.forward, kernels.backward))
    drops = gated.drops and result.requires_grad and pays_off(result) and not is_checkpointing()
    with dropping_results() if drops else contextlib.nullcontext():
        output = down(result)
    if result.is_cuda:
        int8_matmul.drop_operand(result)
    return output


@dataclass(slots=True)
class _Kernels:
    """Computes one product and its gradients. On a GPU, the same kernels write the operands of matmuls in int8."""

    kind: int
    #: Those of the layer that reads the product, until it is computed. A recomputation serves only an adapter.
    column_scales: Tensor | None = None
    rounds_gradients: bool = False

    def expect_int8(self, gate: Tensor, down: nn.Module, readers_of_gradients: tuple[nn.Module, ...]) -> None:
        layers = map(gpu_int8.frozen_part, (down, *readers_of_gradients))
        of_down, *others = [gpu_int8.matmuls_of(layer, gate, gate.dtype) for layer in layers]
        self.column_scales = of_down.column_scales if of_down else None
        self.rounds_gradients = bool(others) and all(how and how.in_backward for how in others)

    def forward(self, gate: Tensor, up: Tensor) -> Tensor:
        scales, self.column_scales = self.column_scales, None
        if scales is not None:
            return int8_matmul.gated(gate, up, self.kind, scales)
        return below_autograd(overload("_gated"), gate, up, self.kind)

    def backward(self, grad: Tensor, gate: Tensor, up: Tensor) -> tuple[Tensor, Tensor]:
        if self.rounds_gradients:
            return int8_matmul.gated_backward(grad, gate, up, self.kind)
        return below_autograd(overload("_gated_backward"), grad, gate, up, self.kind)
