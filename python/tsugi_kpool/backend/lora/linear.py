"""LoRA on linear layers: fused with the base matmul if that is dense, otherwise added to the base layer's output."""

import functools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from ... import ops
from ...ops import selftest
from ...ops.autograd import Weight, native, overload
from ...ops.int8 import forward_arguments
from ...ops.quantized import QuantizedWeight
from ...util.warn import warn_user
from ..core.calls import CALLS
from ..core.plan import (
    UNCOMMON,
    Adapters,
    Plan,
    compute_dtype,
    device_type,
    in_dispatch_mode,
    is_autocast,
    is_dense,
    read_adapters,
    refuse_call,
    refuse_device,
    refuse_hooks,
    refuse_operands,
    weight_of,
)
from ..core.refusal import Refusal
from ..frozen import dequantized
from ..frozen.dense import is_widened
from ..frozen.quantized import int8_passes, lora_without_grad, read_weight
from . import group, matmuls, shared_input
from .adapters import Adapter, is_dora, read_each
from .dora import read_dora
from .replicated import ReplicatedPlan
from .rows import ARROW, MIXED, Gate, Runs, is_gated, onto_runs, read_arrow, read_gate


@dataclass(frozen=True)
class LinearKind:
    """A PEFT layer class that computes base(x) + sum of s B(A(drop(x)))."""

    base: str = "base_layer"  # the attribute that holds the base layer
    widen: bool = False  # under autocast, the result keeps the promoted dtype instead of the base output's

    def read(self, layer: Any, args: tuple, kwargs: dict) -> Plan | Refusal:
        gate: Gate | None = None
        if args or kwargs or is_gated(layer):
            if isinstance(found := read_gate(layer, args, kwargs), Refusal):
                return found
            gate = found
        adapters = read_adapters(layer, None if gate is None else gate.adapters)
        base = layer._modules[self.base]
        if adapters is UNCOMMON and gate is None:
            plan = _read_each(layer, base, self.widen)
            if not (isinstance(plan, Refusal) and plan.reason == ARROW):
                return plan
            if isinstance(found := read_arrow(layer), Refusal):
                return found
            gate, adapters = found, read_adapters(layer, found.adapters)
        if isinstance(adapters, Refusal):
            return Refusal(MIXED) if adapters is UNCOMMON else adapters
        return LinearPlan(base, is_dense(base), self.widen, [adapters], gate, is_one_group=True)

    def idle_op(self, layer: Any) -> str:
        return "lora_linear" if is_dense(layer._modules[self.base]) else "lora_delta"

    def refuse_layer(self, layer: Any) -> Refusal | None:
        return None


@dataclass(slots=True, eq=False)
class LinearPlan(Plan):
    """One call of a linear LoRA layer. Base layers that :meth:`_frozen` does not cover are called as modules."""

    base: Any
    dense: bool  # compute W x here instead of calling the base layer
    widen: bool
    groups: Sequence[Adapters]  # (A, B, scaling, dropout_p) for each dropout rate; each is one operator call
    gate: Gate | None = None
    offset: Tensor | None = None  # the sum of the adapters' scaled biases
    is_one_group: bool = False  # which has all of the layer's adapters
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

    @property
    def is_plain(self) -> bool:
        """Whether the one group has all of the layer's adapters, and they apply to every row."""
        return self.is_one_group and self.gate is None

    def refuse(self, layer: nn.Module, x: Any) -> Refusal | None:
        if reason := refuse_hooks() or refuse_call(x):
            return reason
        if reason := refuse_device(x):
            self.has_kernels = False
            has_matmuls = device_type(x) in LAUNCHED or is_widened(self.base)
            if self.gate is not None or not has_matmuls or not ops.is_eager():
                return reason
            if x.is_cuda and compute_dtype(x) is torch.bfloat16:
                _warn_if_emulated(x.device)
        return refuse_operands(layer, x, self.groups[0][0][0])

    def compute(self, layer: nn.Module, x: Tensor) -> Tensor:
        if self.takes_matmuls(x) or self._is_launch_bound(layer, x):
            member = self.as_member(x)
            outputs = member and _compute(self.engine_of_torch(), x, {layer: (self, member)})
            return outputs[layer] if outputs else self._by_torch(x)
        if self.dense and self._is_inference(x):
            return self._without_grad(x)
        weights = None if self.gate is None else self.gate.weights(layer, x)
        if isinstance(weights, Runs) or (frozen := self._frozen(x)) is None:
            if self.is_one_group and weights is None and self.groups[0][3] == 0.0 and not torch.is_grad_enabled():
                if (y := lora_without_grad(self.base, x, *self.groups[0][:3])) is not None:
                    return y
            return self.add(self.base(x), x, weights)
        (A, B, scaling, p), *others = self.groups
        weight, bias = frozen[0], self._with_offset(frozen[1], frozen[0].dtype)
        rng = None if p == 0.0 else ops.draw_rng(x.device)
        y = shared_input.lora_linear(x, weight, bias, A, B, scaling, p, rng, weights, int8=int8_passes(self.base, x))
        self.count_base(weight)
        for adapters in others:
            y = _onto(y, x, False, adapters)
        return self._in_base_dtype(y, x)

    def engine_of_torch(self) -> group.Engine:
        return group.Widened if is_widened(self.base) else group.Matmuls

    def _is_inference(self, x: Tensor) -> bool:
        if torch.is_grad_enabled() or is_autocast(x):
            return False
        return self.is_plain and not self.groups[0][3] and ops.is_eager()

    def _without_grad(self, x: Tensor) -> Tensor:
        """The shortest way to the operator, because generation is bound by the host."""
        base, (A, B, scaling, _) = self.base, self.groups[0]
        others = weight_of(base), base._parameters["bias"], A, B, scaling, 0.0, None, None, False
        return native(overload("_lora_apply"), None, x, *others, *forward_arguments(int8_passes(base, x)))[0]

    def as_member(self, x: Tensor) -> group.Member | None:
        """Describe this call for ``group.py``, or return None unless that covers it."""
        A, B, scaling, p = self.groups[0]
        fits = self.is_plain and len(A) == 1 and x.ndim > 1 and x.numel() > 0 and x.shape[-1] == A[0].shape[1]
        is_wanted = torch.is_grad_enabled() or p > 0  # dropout must draw alike without gradients
        if not (fits and is_wanted and A[0].requires_grad and B[0].requires_grad):
            return None
        if (frozen := self._frozen(x)) is None:
            return None

        weight, bias = frozen
        if bias is not None and (bias.requires_grad or bias.dtype is not weight.dtype):
            return None
        return group.Member(weight, bias, A[0], B[0], scaling[0], p, int8_passes(self.base, x))

    def count_base(self, weight: Weight) -> None:
        """The report lists a quantized base layer, whose call an operator has replaced."""
        if type(weight) is QuantizedWeight:
            self.base.__dict__[CALLS].fast += 1

    def _in_base_dtype(self, y: Tensor, x: Tensor) -> Tensor:
        """bitsandbytes returns the dtype of its input, even under autocast."""
        return y if self.dense or y.dtype is x.dtype else y.to(x.dtype)

    def _frozen(self, x: Tensor) -> tuple[Any, Tensor | None] | None:
        """Return the base layer's weight and bias, or None if it must be called."""
        if self.dense:
            return weight_of(self.base), self.base._parameters["bias"]
        if not ops.is_eager():
            return None
        if device_type(x) not in LAUNCHED:
            return read_weight(self.base, x)
        return dequantized.read_weight(self.base, x) if x.shape[:-1].numel() >= dequantized.MIN_ROWS else None

    def _with_offset(self, bias: Tensor | None, dtype: torch.dtype) -> Tensor | None:
        if self.offset is None:
            return bias
        return (self.offset if bias is None else bias + self.offset).to(dtype)

    def takes_matmuls(self, x: Tensor) -> bool:
        """Return whether torch's matmuls compute this call, because the kernels are missing or slower."""
        if not self.has_kernels:
            return True
        if not x.is_cuda:
            return False

        A, _, _, dropout_p = self.groups[0]
        dtype = compute_dtype(x)
        # With dropout, or for adapters of a wider dtype, the matmuls need several more passes over x and y.
        if dropout_p or not (self.is_plain and (A[0].dtype is dtype or is_autocast(x)) and ops.is_eager()):
            return False
        if len(A) > 1 or len(A[0]) > _MOST_RANK:
            return min(map(len, A)) > _MOST_RANK

        adapters = torch.float32 if shared_input.keeps_float32(x, A) else dtype
        return selftest.slowness(x.device, selftest.LORA, dtype, adapters) is not None

    def _is_launch_bound(self, layer: Any, x: Tensor) -> bool:
        """With one adapter that needs no cast, torch's matmuls have the lowest launch overhead."""
        A, _, _, dropout_p = self.groups[0]
        device = device_type(x)
        if device not in LAUNCHED or not self.is_plain or len(A) > 1 or dropout_p:
            return False
        dtype = torch.get_autocast_dtype(device) if torch.is_autocast_enabled(device) else x.dtype
        return A[0].dtype is dtype and 0 < x.numel() * layer.out_features <= _SHORT and ops.is_eager()

    def _by_torch(self, x: Tensor) -> Tensor:
        if not is_widened(self.base) and (frozen := self._frozen(x)) is not None:
            weight, bias = frozen[0], self._with_offset(frozen[1], frozen[0].dtype)
            return self._in_base_dtype(matmuls.lora_linear(x, weight, bias, self.groups), x)
        y = matmuls.lora_delta(self.base, x, self.groups)
        return y if self.offset is None else (y + self.offset).to(y.dtype)

    def add(self, y: Tensor, x: Tensor, weights: Tensor | Runs | None = None) -> Tensor:
        """Return y plus the adapters' output for x."""
        if self.offset is not None:
            y = (y + self.offset).to(y.dtype)
        for adapters in self.groups:
            y = _onto(y, x, self.widen, adapters, weights)
        return y


#: Device types that launch kernels. Small layers are bound by that, and large ones by their passes over memory.
LAUNCHED = frozenset({"cuda", "mps", "xpu"})
#: The largest launch-bound frozen matmul, in multiply-adds: about 0.1 ms for forward and backward on an H100.
_SHORT = 1 << 34
#: Above this rank, the backward kernels' partial sums take more time than their fusion saves.
_MOST_RANK = 32


@functools.cache
def _warn_if_emulated(device: torch.device) -> None:
    if torch.cuda.get_device_capability(device) < (8, 0):
        warn_user(
            f"tsugi_kpool: {torch.cuda.get_device_name(device)} only emulates bfloat16, which is several times as slow "
            'as float16. Load the model with dtype="float16", and train with fp16=True or a GradScaler.'
        )


def compute_together(plans: Mapping[nn.Module, LinearPlan], x: Tensor) -> dict[nn.Module, Tensor]:
    """Return the outputs of the first of these layers that can share an autograd node, if there are several."""
    layer, first = next(iter(plans.items()))
    if len(plans) < 2 or first.refuse(layer, x) is not None or not ops.is_eager():
        return {}

    members, takes_matmuls = {}, first.takes_matmuls(x)
    for layer, plan in plans.items():
        if refuse_operands(layer, x, plan.groups[0][0][0]) or (member := plan.as_member(x)) is None:
            break
        if first.has_kernels and plan.takes_matmuls(x) != takes_matmuls:
            break
        members[layer] = plan, member
    if len(members) < 2:
        return {}
    return _compute(first.engine_of_torch() if takes_matmuls else group.Kernels, x, members)


def _compute(
    engine: group.Engine, x: Tensor, layers: Mapping[nn.Module, tuple[LinearPlan, group.Member]]
) -> dict[nn.Module, Tensor]:
    """Return the outputs with PEFT's dtypes, or none if the node would compute in others."""
    is_cast = is_autocast(x)
    dtype = torch.get_autocast_dtype(device_type(x)) if is_cast else x.dtype
    members = [member for _, member in layers.values()]
    # A dispatch mode may cache the results that the node overwrites.
    if in_dispatch_mode() or any(member.weight.dtype is not dtype for member in members):
        return {}

    if engine is group.Matmuls:
        if not (x.is_contiguous() and (is_cast or all(member.a.dtype is dtype for member in members))):
            return {}
    elif is_cast and engine is group.Kernels:
        members = [each if shared_input.keeps_float32(x, [each.a]) else _cast(each, dtype) for each in members]
    outputs = group.compute(engine, x if x.dtype is dtype else x.to(dtype), members)
    for plan, member in layers.values():
        plan.count_base(member.weight)
    return {layer: plan._in_base_dtype(y, x) for (layer, (plan, _)), y in zip(layers.items(), outputs)}


def _cast(member: group.Member, dtype: torch.dtype) -> group.Member:
    return member._replace(a=member.a.to(dtype), b=member.b.to(dtype))


def _onto(result: Tensor, x: Tensor, widen: bool, adapters: Adapters, weights: Tensor | Runs | None = None) -> Tensor:
    """Add the adapters to a base output, with PEFT's dtypes."""
    A, B, scaling, p = adapters
    add: Any = onto_runs if isinstance(weights, Runs) else shared_input.lora_delta
    rng = None if p == 0.0 else ops.draw_rng(x.device)
    dtype = result.dtype
    if is_autocast(x):
        # bitsandbytes returns the input dtype even under autocast, so the sum is promoted. PEFT always casts it back
        # for some layer classes, and for the others unless CUDA autocast is enabled.
        y = add(result, x, A, B, scaling, p, rng, weights)
        return y if widen and torch.is_autocast_enabled() else y.to(dtype)
    if dtype is x.dtype:
        return add(result, x, A, B, scaling, p, rng, weights)
    # The base layer changed the dtype. PEFT computes the low-rank term in the adapters' dtype, adds and casts back.
    x = x.to(A[0].dtype)
    zeros = torch.zeros_like(result, dtype=x.dtype)
    return (result + add(zeros, x, A, B, scaling, p, rng, weights)).to(dtype)


def _read_each(layer: Any, base: Any, widen: bool) -> Plan | Refusal:
    adapters = read_each(layer)
    if isinstance(adapters, Refusal):
        return adapters
    if any(is_dora(layer.lora_variant.get(adapter.name)) for adapter in adapters):
        return read_dora(layer, base, widen, adapters)
    if not all(adapter.is_plain() for adapter in adapters):
        return ReplicatedPlan.of(base, adapters)
    return LinearPlan.of(base, widen, adapters)
