"""LoRA on linear layers: fused with the base matmul if that is dense, otherwise added to the base layer's output."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from .. import ops
from ..ops import autograd
from . import shared_input
from .adapters import Adapter, is_dora, read_each
from .dora import read_dora
from .plan import UNCOMMON, Adapters, Plan, device_type, is_autocast, is_dense, read_adapters, refuse_input, weight_of
from .quantized import int8_passes, lora_without_grad
from .replicated import ReplicatedPlan
from .rows import ARROW, MIXED, Gate, Runs, is_gated, onto_runs, read_arrow, read_gate


@dataclass(frozen=True)
class LinearKind:
    """A PEFT layer class that computes base(x) + sum of s B(A(drop(x)))."""

    base: str = "base_layer"  # the attribute that holds the base layer
    widen: bool = False  # under autocast, the result keeps the promoted dtype instead of the base output's

    def read(self, layer: Any, args: tuple, kwargs: dict) -> Plan | str:
        gate: Gate | None = None
        if args or kwargs or is_gated(layer):
            if isinstance(found := read_gate(layer, args, kwargs), str):
                return found
            gate = found
        adapters = read_adapters(layer, None if gate is None else gate.adapters)
        base = layer._modules[self.base]
        if adapters is UNCOMMON and gate is None:
            plan = _read_each(layer, base, self.widen)
            if plan != ARROW:
                return plan
            if isinstance(found := read_arrow(layer), str):
                return found
            gate, adapters = found, read_adapters(layer, found.adapters)
        if isinstance(adapters, str):
            return MIXED if adapters is UNCOMMON else adapters
        return LinearPlan(base, is_dense(base), self.widen, [adapters], gate, shares=True)

    def idle_op(self, layer: Any) -> str:
        return "lora_linear" if is_dense(layer._modules[self.base]) else "lora_delta"

    def refuse_layer(self, layer: Any) -> str | None:
        return None


@dataclass(slots=True, eq=False)
class LinearPlan(Plan):
    """One call of a linear LoRA layer. Quantized, hooked and trainable base layers are called as modules."""

    base: Any
    dense: bool  # compute W x here instead of calling the base layer
    widen: bool
    groups: Sequence[Adapters]  # (A, B, scaling, dropout_p) for each dropout rate; each is one operator call
    gate: Gate | None = None
    offset: Tensor | None = None  # the sum of the adapters' scaled biases
    shares: bool = False  # x may be shared with sibling layers; requires one group with all of the layer's adapters

    @classmethod
    def of(cls, base: Any, widen: bool, adapters: list[Adapter]) -> Any:
        """Plan adapters that may have biases or different dropout rates."""
        groups: dict[float, Adapters] = {}
        offset: Tensor | None = None
        for adapter in adapters:
            A, B, scaling, _ = groups.setdefault(adapter.p, ([], [], [], adapter.p))
            A.append(adapter.a)
            B.append(adapter.b)
            scaling.append(adapter.scaling)
            if adapter.bias is not None:
                offset = adapter.bias if offset is None else offset + adapter.bias
        return cls(base, is_dense(base), widen, [*groups.values()], offset=offset)

    @property
    def op(self) -> str:  # type: ignore[override]
        return "lora_linear" if self.dense else "lora_delta"

    def refuse(self, layer: nn.Module, x: Any) -> str | None:
        return refuse_input(layer, x, self.groups[0][0][0])

    def compute(self, layer: nn.Module, x: Tensor) -> Tensor:
        weights = None if self.gate is None else self.gate.weights(layer, x)
        if not self.dense or isinstance(weights, Runs):
            if self.shares and weights is None and self.groups[0][3] == 0.0 and not torch.is_grad_enabled():
                if (y := lora_without_grad(self.base, x, *self.groups[0][:3])) is not None:
                    return y
            return self.add(self.base(x), x, weights, layer)
        (A, B, scaling, p), *others = self.groups
        weight, bias = weight_of(self.base), self.base._parameters["bias"]
        if self.offset is not None:
            bias = (self.offset if bias is None else bias + self.offset).to(weight.dtype)
        if self.shares and len(A) == 1 and p == 0.0 and weights is None and _is_launch_bound(x, weight, A[0]):
            return by_torch(x, weight, bias, A[0], B[0], scaling[0])
        rng = None if p == 0.0 else ops.draw_rng(x.device)
        reader, int8 = layer if self.shares else None, int8_passes(self.base, x)
        y = shared_input.lora_linear(x, weight, bias, A, B, scaling, p, rng, weights, layer=reader, int8=int8)
        for group in others:
            y = _onto(y, x, False, group)
        return y

    def add(self, y: Tensor, x: Tensor, weights: Tensor | Runs | None = None, layer: Any = None) -> Tensor:
        """Return y plus the adapters' output for x."""
        if self.offset is not None:
            y = (y + self.offset).to(y.dtype)
        for group in self.groups:
            y = _onto(y, x, self.widen, group, weights, layer if self.shares else None)
        return y


#: Device types on which small layers are bound by kernel launch overhead.
LAUNCHED = frozenset({"cuda"})
#: The largest launch-bound frozen matmul, in multiply-adds: about 0.1 ms for forward and backward on an H100.
_SHORT = 1 << 34


def _is_launch_bound(x: Tensor, weight: Tensor, a: Tensor) -> bool:
    return (
        device_type(x) in LAUNCHED
        and 0 < x.numel() * weight.shape[0] <= _SHORT
        and (a.dtype is x.dtype or is_autocast(x))
        and ops.is_eager()
    )


def by_torch(x: Tensor, weight: Tensor, bias: Tensor | None, a: Tensor, b: Tensor, s: float) -> Tensor:
    """Compute W x + bias + s B A x with torch's matmuls, which have the lowest launch overhead for one adapter."""
    rows = x.reshape(-1, x.shape[-1])
    y, h = F.linear(rows, weight, bias), F.linear(rows, a)
    # Not in place if a dispatch mode may have cached y (selective checkpointing), or if autocast must cast the
    # operands.
    add = torch.addmm if autograd.in_dispatch_mode() or is_autocast(x) else Tensor.addmm_
    return add(y, h, b.t(), alpha=s).view(*x.shape[:-1], weight.shape[0])


def _onto(
    result: Tensor, x: Tensor, widen: bool, group: Adapters, weights: Tensor | Runs | None = None, layer: Any = None
) -> Tensor:
    """Add the adapters to a base output, with PEFT's dtypes. If given, ``layer`` has exactly these adapters."""
    A, B, scaling, p = group
    add: Any = onto_runs if isinstance(weights, Runs) else shared_input.lora_delta
    rng = None if p == 0.0 else ops.draw_rng(x.device)
    dtype = result.dtype
    if is_autocast(x):
        # bitsandbytes returns the input dtype even under autocast, so the sum is promoted. PEFT always casts it back
        # for some layer classes, and for the others unless CUDA autocast is enabled.
        y = add(result, x, A, B, scaling, p, rng, weights)
        return y if widen and torch.is_autocast_enabled() else y.to(dtype)
    if dtype is x.dtype:
        of_layer = {} if add is onto_runs else {"layer": layer}
        return add(result, x, A, B, scaling, p, rng, weights, **of_layer)
    # The base layer changed the dtype. PEFT computes the low-rank term in the adapters' dtype, adds and casts back.
    x = x.to(A[0].dtype)
    zeros = torch.zeros_like(result, dtype=x.dtype)
    return (result + add(zeros, x, A, B, scaling, p, rng, weights)).to(dtype)


def _read_each(layer: Any, base: Any, widen: bool) -> Plan | str:
    adapters = read_each(layer)
    if isinstance(adapters, str):
        return adapters
    if any(is_dora(layer.lora_variant.get(adapter.name)) for adapter in adapters):
        return read_dora(layer, base, widen, adapters)
    if not all(adapter.is_plain() for adapter in adapters):
        return ReplicatedPlan.of(base, adapters)
    return LinearPlan.of(base, widen, adapters)
