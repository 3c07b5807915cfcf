"""LoRA on linear layers: fused with the base matmul if that is dense, otherwise added to the base layer's output."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from .. import ops
from . import dequantized, matmuls, shared_input
from .adapters import Adapter, is_dora, read_each
from .dora import read_dora
from .plan import (
    UNCOMMON,
    Adapters,
    Plan,
    device_type,
    is_autocast,
    is_dense,
    read_adapters,
    refuse_call,
    refuse_device,
    refuse_hooks,
    refuse_operands,
    weight_of,
)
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
    has_kernels: bool = True  # whether the device runs the LoRA kernels; set by refuse()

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
        if reason := refuse_hooks() or refuse_call(x):
            return reason
        if reason := refuse_device(x):
            self.has_kernels = False
            if self.gate is not None or device_type(x) not in LAUNCHED or not ops.is_eager():
                return reason
        return refuse_operands(layer, x, self.groups[0][0][0])

    def compute(self, layer: nn.Module, x: Tensor) -> Tensor:
        if not self.has_kernels or self._is_launch_bound(layer, x):
            return self._by_torch(x)
        weights = None if self.gate is None else self.gate.weights(layer, x)
        if isinstance(weights, Runs) or (frozen := self._frozen(x)) is None:
            if self.shares and weights is None and self.groups[0][3] == 0.0 and not torch.is_grad_enabled():
                if (y := lora_without_grad(self.base, x, *self.groups[0][:3])) is not None:
                    return y
            return self.add(self.base(x), x, weights, layer)
        (A, B, scaling, p), *others = self.groups
        weight, bias = frozen[0], self._with_offset(frozen[1], frozen[0].dtype)
        rng = None if p == 0.0 else ops.draw_rng(x.device)
        reader, int8 = layer if self.shares else None, int8_passes(self.base, x)
        y = shared_input.lora_linear(x, weight, bias, A, B, scaling, p, rng, weights, layer=reader, int8=int8)
        for group in others:
            y = _onto(y, x, False, group)
        return self._in_base_dtype(y, x)

    def _in_base_dtype(self, y: Tensor, x: Tensor) -> Tensor:
        """bitsandbytes returns the dtype of its input, even under autocast."""
        return y if self.dense or y.dtype is x.dtype else y.to(x.dtype)

    def _frozen(self, x: Tensor) -> tuple[Any, Tensor | None] | None:
        """Return the base layer's weight and bias, or None if it must be called."""
        if self.dense:
            return weight_of(self.base), self.base._parameters["bias"]
        has_many_rows = device_type(x) in LAUNCHED and x.shape[:-1].numel() >= dequantized.MIN_ROWS
        return dequantized.read_weight(self.base, x) if has_many_rows and ops.is_eager() else None

    def _with_offset(self, bias: Tensor | None, dtype: torch.dtype) -> Tensor | None:
        if self.offset is None:
            return bias
        return (self.offset if bias is None else bias + self.offset).to(dtype)

    def _is_launch_bound(self, layer: Any, x: Tensor) -> bool:
        """With one adapter that needs no cast, torch's matmuls have the lowest launch overhead."""
        A, _, _, dropout_p = self.groups[0]
        device = device_type(x)
        if device not in LAUNCHED or not self.shares or self.gate is not None or len(A) > 1 or dropout_p:
            return False
        dtype = torch.get_autocast_dtype(device) if torch.is_autocast_enabled(device) else x.dtype
        return A[0].dtype is dtype and 0 < x.numel() * layer.out_features <= _SHORT and ops.is_eager()

    def _by_torch(self, x: Tensor) -> Tensor:
        if (frozen := self._frozen(x)) is not None:
            weight, bias = frozen[0], self._with_offset(frozen[1], frozen[0].dtype)
            return self._in_base_dtype(matmuls.lora_linear(x, weight, bias, self.groups), x)
        y = matmuls.lora_delta(self.base, x, self.groups)
        return y if self.offset is None else (y + self.offset).to(y.dtype)

    def add(self, y: Tensor, x: Tensor, weights: Tensor | Runs | None = None, layer: Any = None) -> Tensor:
        """Return y plus the adapters' output for x."""
        if self.offset is not None:
            y = (y + self.offset).to(y.dtype)
        for group in self.groups:
            y = _onto(y, x, self.widen, group, weights, layer if self.shares else None)
        return y


#: Device types that launch kernels. Small layers are bound by that, and large ones by their passes over memory.
LAUNCHED = frozenset({"cuda", "mps", "xpu"})
#: The largest launch-bound frozen matmul, in multiply-adds: about 0.1 ms for forward and backward on an H100.
_SHORT = 1 << 34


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
