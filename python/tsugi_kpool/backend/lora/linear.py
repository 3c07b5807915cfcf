"""LoRA on linear layers. Each call is read into a :class:`LinearPlan`, which chooses one of four routes.

Layers that read one input, such as q, k and v, are computed together inside :class:`SharedInput`.
"""

import functools
import threading
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from peft.tuners.tuners_utils import BaseTunerLayer
from torch import Tensor, nn

from ... import ops
from ...ops import int8_matmul, lora, selftest
from ...ops.frozen import Precision
from ...ops.int8 import OnGpu
from ...ops.lora import KERNELS, Group, Layer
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
    is_hooked,
    is_idle,
    read_adapters,
    refuse_call,
    refuse_device,
    refuse_hooks,
    refuse_operands,
    weight_of,
)
from ..core.refusal import Refusal
from ..frozen import dense, gpu_int8
from ..frozen.base_layer import Base, is_launched, read_dense, read_quantized
from ..frozen.quantized import computes_in_half, int8_passes, is_quantized
from . import chain
from .adapters import Adapter, is_dora, read_each
from .dora import read_dora
from .matmuls import MATMULS, add_adapters, as_rows
from .replicated import ReplicatedPlan
from .rows import ARROW, MIXED, Gate, Runs, is_gated, onto_runs, read_arrow, read_gate

#: The routes of a call, by the names that the report gives them.
FUSED = "lora_linear"  # the kernels compute the base layer and its adapters
ADDED = "lora_delta"  # the base layer is called, and the kernels add the adapters
DECODING = "quantized_linear"  # the CPU's kernels for generation compute a quantized layer and its adapters
BY_MATMULS = "addmm"  # torch's matmuls compute the adapters

#: The largest launch-bound frozen matmul, in multiply-adds: about 0.1 ms for forward and backward on an H100.
_SHORT = 1 << 34
#: Above this rank, the backward kernels' partial sums take more time than their fusion saves.
_MOST_RANK = 32
#: The sum of the ranks up to which a GPU reads float32 adapters faster than autocast casts them.
_MOST_FLOAT32_COLUMNS = 32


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
        return FUSED if is_dense(layer._modules[self.base]) else ADDED

    def refuse_layer(self, layer: Any) -> Refusal | None:
        return None


@dataclass(slots=True, eq=False)
class LinearPlan(Plan):
    """One call of a linear LoRA layer."""

    base: Any
    dense: bool  # compute W x here instead of calling the base layer
    widen: bool
    groups: Sequence[Adapters]  # (A, B, scaling, dropout_p) for each dropout rate; each is one operator call
    gate: Gate | None = None
    offset: Tensor | None = None  # the sum of the adapters' scaled biases
    is_one_group: bool = False  # which has all of the layer's adapters
    has_kernels: bool = True  # whether the device runs the LoRA kernels; set by refuse()
    # choose_route() sets the rest.
    frozen: Base | None = None  # the base layer, unless it must be called
    cast: torch.dtype | None = None  # the dtype of autocast, if that is enabled
    on_gpu: OnGpu | None = None  # how a GPU multiplies by the base layer's weight, if in int8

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
        return FUSED if self.dense else ADDED

    @property
    def is_plain(self) -> bool:
        """Whether the one group has all of the layer's adapters, and they apply to every row."""
        return self.is_one_group and self.gate is None

    def refuse(self, layer: nn.Module, x: Any) -> Refusal | None:
        if reason := refuse_hooks() or refuse_call(x):
            return reason
        if reason := refuse_device(x):
            self.has_kernels = False
            has_matmuls = is_launched(x) or dense.is_widened(self.base)
            if self.gate is not None or not has_matmuls or not ops.is_eager():
                return reason
            if x.is_cuda and compute_dtype(x) is torch.bfloat16:
                _warn_if_emulated(x.device)
        return refuse_operands(layer, x, self.groups[0][0][0])

    def compute(self, layer: nn.Module, x: Tensor) -> Tensor:
        row_weights = None if self.gate is None else self.gate.weights(layer, x)
        if not ops.is_eager():
            return self._by_public_operators(x, row_weights)

        route = self.choose_route(x, row_weights)
        layer.__dict__[CALLS].routes[self.name_of(route)] += 1
        if route is FUSED:
            return self._fused(x, row_weights)  # type: ignore[arg-type]
        if route is ADDED:
            return self.add(self.base(x), x, row_weights)
        if route is DECODING:
            return self._decoding(x)
        return self._by_matmuls(x)

    def choose_route(self, x: Tensor, row_weights: Tensor | Runs | None = None, is_alone: bool = True) -> str:
        """Read the base layer, and return the route of an eager call."""
        frozen = self.frozen = read_dense(self.base) if self.dense else read_quantized(self.base, x)
        self.cast = torch.get_autocast_dtype(device_type(x)) if is_autocast(x) else None
        if frozen is not None and x.is_cuda:
            self.on_gpu = gpu_int8.matmuls_of(self.base, x, self.cast or x.dtype)
        if not self.has_kernels or (not x.is_cpu and self._prefers_matmuls(x, is_alone)):
            return BY_MATMULS
        if frozen is None or isinstance(row_weights, Runs):
            return ADDED
        if frozen.blocks is None:
            return FUSED
        return DECODING if self.is_one_group and row_weights is None and not self.groups[0][3] else ADDED

    def name_of(self, route: str) -> str:
        """Return what the report calls this route of the call."""
        return route if self.on_gpu is None or route is ADDED else f"{route} with int8"

    def _prefers_matmuls(self, x: Tensor, is_alone: bool) -> bool:
        """Return whether torch's matmuls are faster than the kernels on this GPU."""
        A, B, _, dropout_p = self.groups[0]
        dtype = self.cast or x.dtype
        # With dropout, or for adapters of a wider dtype, the matmuls need several more passes over x and y.
        if dropout_p or not self.is_plain or not (A[0].dtype is dtype or self.cast):
            return False
        if len(A) > 1 or len(A[0]) > _MOST_RANK:
            return min(map(len, A)) > _MOST_RANK

        # With one adapter that needs no cast, the matmuls have the lowest launch overhead.
        if is_alone and self.on_gpu is None and A[0].dtype is dtype and 0 < x.numel() * len(B[0]) <= _SHORT:
            return True
        adapters = torch.float32 if keeps_float32(x, A, self.cast) else dtype
        return selftest.slowness(x.device, selftest.LORA, dtype, adapters) is not None

    def _fused(self, x: Tensor, row_weights: Tensor | None) -> Tensor:
        assert self.frozen is not None
        weight, bias, dtype, _ = self.frozen
        A, B, scaling, dropout_p = self.groups[0]
        rng = ops.draw_rng(x.device) if dropout_p else None
        bias = bias if self.offset is None else self._with_offset(bias, dtype)

        int8 = int8_passes(self.base, x)
        layer = Layer(A, B, scaling, dropout_p, rng, row_weights, weight, bias, int8, on_gpu=self.on_gpu)
        y = _by_kernels(x, layer, self.cast)
        for adapters in self.groups[1:]:
            y = _onto(y, x, False, adapters)
        return y if self.dense else self.in_base_dtype(y, x)

    def _decoding(self, x: Tensor) -> Tensor:
        assert self.frozen is not None and self.frozen.blocks is not None
        precision = Precision(int8_passes(self.base, x), computes_in_half(self.base))
        return self.frozen.blocks.multiply_adapted(x, self.frozen.bias, self.groups[0][:3], precision)

    def _by_matmuls(self, x: Tensor) -> Tensor:
        if self.can_join_group(x, BY_MATMULS) and not in_dispatch_mode():
            return _compute_group(x, [self], BY_MATMULS)[0]

        rows = as_rows(x)
        if self.frozen is not None and self.frozen.weight.widened_to is None:
            weight, bias, dtype, _ = self.frozen
            rows = rows.to(self.cast or x.dtype)  # once for all matmuls
            bias = self._with_offset(bias, dtype)
            if self.on_gpu is None:
                y = weight.forward(rows, bias)
            else:
                y = int8_matmul.linear(rows, bias, weight.to(rows.dtype), self.on_gpu, self.base.out_features)
            y = add_adapters(y, rows, self.groups, True)
            return self.in_base_dtype(y.view(*x.shape[:-1], y.shape[1]), x)

        # Only quantized layers are known to keep no reference to their output, and to take any leading sizes.
        is_known = is_quantized(self.base) and not is_hooked(self.base)
        y = self.base(rows) if is_known else as_rows(self.base(x))
        y = add_adapters(y, rows, self.groups, may_overwrite=is_known and not y._is_view())
        y = y.view(*x.shape[:-1], y.shape[1])
        return y if self.offset is None else (y + self.offset).to(y.dtype)

    def _by_public_operators(self, x: Tensor, row_weights: Tensor | Runs | None) -> Tensor:
        """``torch.compile`` traces this."""
        if not self.dense or isinstance(row_weights, Runs):
            return self.add(self.base(x), x, row_weights)

        weight = weight_of(self.base)
        bias = self._with_offset(self.base._parameters["bias"], weight.dtype)
        first, *others = self.groups
        y = dense.lora_linear(x, weight, bias, *first, _draw(first, x), row_weights, int8=int8_passes(self.base, x))
        for adapters in others:
            y = _onto(y, x, False, adapters)
        return y

    def add(self, y: Tensor, x: Tensor, row_weights: Tensor | Runs | None = None) -> Tensor:
        """Return y plus the adapters' output for x."""
        if self.offset is not None:
            y = (y + self.offset).to(y.dtype)
        for adapters in self.groups:
            y = _onto(y, x, self.widen, adapters, row_weights)
        return y

    def can_join_group(self, x: Tensor, route: str) -> bool:
        """Return whether this is the usual training call: a frozen weight and bias, and one trained adapter."""
        A, B, _, dropout_p = self.groups[0]
        if self.frozen is None or self.frozen.blocks is not None or not self.is_plain or len(A) > 1:
            return False
        # Without gradients, dropout must draw alike, and int8 must round alike.
        is_wanted = torch.is_grad_enabled() or dropout_p > 0 or self.on_gpu is not None
        if not (is_wanted and A[0].requires_grad and B[0].requires_grad):
            return False

        weight, bias, dtype, _ = self.frozen
        if bias is not None and (bias.requires_grad or bias.dtype is not dtype):
            return False
        if x.ndim < 2 or not x.numel() or x.shape[-1] != A[0].shape[1] or dtype is not (self.cast or x.dtype):
            return False
        if route is BY_MATMULS and weight.widened_to is None:
            return x.is_contiguous() and (A[0].dtype is dtype or self.cast is not None)
        return True

    def in_base_dtype(self, y: Tensor, x: Tensor) -> Tensor:
        """bitsandbytes returns the dtype of its input, even under autocast."""
        return y if self.dense or y.dtype is x.dtype else y.to(x.dtype)

    def _with_offset(self, bias: Tensor | None, dtype: torch.dtype) -> Tensor | None:
        if self.offset is None:
            return bias
        return (self.offset if bias is None else bias + self.offset).to(dtype)


def _by_kernels(x: Tensor, layer: Layer, cast: torch.dtype | None = None) -> Tensor:
    """Compute a group of one layer. If the previous layer had the same input, both accumulate into one gradient."""
    adapter, dtype = id(layer.B[0]), cast or x.dtype
    if cast is not None:
        layer = _autocast(x, layer, cast)

    if not torch.is_grad_enabled():
        return lora.forward(KERNELS, x if x.dtype is dtype else x.to(dtype), [layer], [lora.NO_NEED])[0][0]
    if not x.requires_grad:
        return lora.compute(x.to(dtype), Group(KERNELS, [layer]))[0]

    link = chain.take(x, dtype, adapter)
    y, *alias = lora.compute(link.x, Group(KERNELS, [layer], is_chained=x.numel() >= chain.MIN_ELEMENTS))
    if alias:
        chain.pass_on(x, link, alias[0])
    return y


def _onto(y: Tensor, x: Tensor, widen: bool, adapters: Adapters, row_weights: Tensor | Runs | None = None) -> Tensor:
    """Add the adapters to a base output, with PEFT's dtypes."""
    rng = _draw(adapters, x)

    def add(base: Tensor, x: Tensor) -> Tensor:
        if isinstance(row_weights, Runs):
            return onto_runs(base, x, *adapters, rng, row_weights)
        if is_autocast(x) or not ops.is_eager():
            return ops.lora_delta(base, x, *adapters, rng, row_weights)
        return _by_kernels(x, Layer(*adapters, rng, row_weights, base=base))

    if is_autocast(x):
        # bitsandbytes returns the input dtype even under autocast, so the sum is promoted. PEFT always casts it back
        # for some layer classes, and for the others unless CUDA autocast is enabled.
        return add(y, x) if widen and torch.is_autocast_enabled() else add(y, x).to(y.dtype)
    if y.dtype is x.dtype:
        return add(y, x)
    # The base layer changed the dtype. PEFT computes the low-rank term in the adapters' dtype, adds and casts back.
    dtype = adapters[0][0].dtype
    return (y + add(torch.zeros_like(y, dtype=dtype), x.to(dtype))).to(y.dtype)


def _draw(adapters: Adapters, x: Tensor) -> Tensor | None:
    return ops.draw_rng(x.device) if adapters[3] else None


def _autocast(x: Tensor, layer: Layer, dtype: torch.dtype) -> Layer:
    """Cast a layer as autocast does for ``F.linear``."""
    A, B, scaling, dropout_p, rng, row_weights, weight, bias, int8, *_ = layer
    assert weight is not None
    if bias is not None and bias.dtype is not dtype:
        bias = bias.to(dtype)
    if A[0].dtype is not dtype and not keeps_float32(x, A, dtype):
        A, B = [a.to(dtype) for a in A], [b.to(dtype) for b in B]
    return Layer(A, B, scaling, dropout_p, rng, row_weights, weight.to(dtype), bias, int8, on_gpu=layer.on_gpu)


def keeps_float32(x: Tensor, A: Sequence[Tensor], cast: torch.dtype | None) -> bool:
    """Return whether adapters skip autocast to this dtype.

    That pays only beside bfloat16. Beside float16, the kernels multiply float32 adapters in TF32, which is slower.
    """
    is_split = cast is torch.bfloat16 and x.is_cuda and A[0].dtype is torch.float32
    return is_split and sum([a.shape[-2] for a in A]) <= _MOST_FLOAT32_COLUMNS


@functools.cache
def _warn_if_emulated(device: torch.device) -> None:
    if torch.cuda.get_device_capability(device) < (8, 0):
        warn_user(
            f"tsugi_kpool: {torch.cuda.get_device_name(device)} only emulates bfloat16, which is several times as slow "
            'as float16. Load the model with dtype="float16", and train with fp16=True or a GradScaler.'
        )


def _read_each(layer: Any, base: Any, widen: bool) -> Plan | Refusal:
    adapters = read_each(layer)
    if isinstance(adapters, Refusal):
        return adapters
    if any(is_dora(layer.lora_variant.get(adapter.name)) for adapter in adapters):
        return read_dora(layer, base, widen, adapters)
    if not all(adapter.is_plain() for adapter in adapters):
        return ReplicatedPlan.of(base, adapters)
    return LinearPlan.of(base, widen, adapters)


class SharedInput:
    """A context in which these layers are expected to be called in this order, with one input.

    The model still calls each layer. The first call computes all, and the others take their results if they get the
    same tensor. So the outputs do not depend on whether the layers really share their input. A group ends before the
    first adapted layer that cannot join it, so dropout draws as it does for separate layers.

    Attributes:
        candidates: How many of the layers had an active adapter when the first was called.
        is_grouped: Whether several were computed together.
    """

    def __init__(self, layers: Iterable[nn.Module]):
        self.candidates, self.is_grouped = 0, False
        self._layers: list[nn.Module] = [layer for layer in layers if isinstance(layer, BaseTunerLayer)]
        self._outputs: dict[nn.Module, Tensor] = {}
        self._x: Tensor | None = None
        self._state = 0, False, False
        self._routes: dict[nn.Module, str] = {}

    def __enter__(self) -> None:
        self._outer = current.shared
        current.shared = self

    def __exit__(self, *error: object) -> None:
        current.shared = self._outer

    def output_of(self, layer: nn.Module, x: Tensor) -> Tensor | None:
        """Return the layer's output, or None if it must compute that itself."""
        if layer in self._layers:
            plans = self._take_plans(layer)
            route, members = _form_group(plans, x) if len(plans) > 1 and layer in plans else (FUSED, {})
            if len(members) > 1:
                self._outputs = dict(zip(members, _compute_group(x, [*members.values()], route)))
                self._routes = {member: plan.name_of(route) for member, plan in members.items()}
                self._x, self._state = x, _state_of(x)
                self.is_grouped = True

        if x is not self._x or layer not in self._outputs or _state_of(x) != self._state:
            return None
        layer.__dict__[CALLS].routes[self._routes[layer]] += 1
        return self._outputs.pop(layer)

    def _take_plans(self, first: nn.Module) -> dict[nn.Module, LinearPlan]:
        layers, self._layers = self._layers[self._layers.index(first) :], []
        found = ((layer, plan_of(layer)) for layer in layers)
        active = {layer: plan for layer, plan in found if not is_idle(plan)}
        self.candidates = len(active)

        plans = {}
        for layer, plan in active.items():
            if type(plan) is not LinearPlan:
                break
            plans[layer] = plan
        return plans


class _Current(threading.local):
    shared: SharedInput | None = None


current = _Current()


def _state_of(x: Tensor) -> tuple[int, bool, bool]:
    return 0 if x.is_inference() else x._version, torch.is_grad_enabled(), is_autocast(x)


def plan_of(layer: nn.Module) -> Plan | Refusal | None:
    """Return an accelerated layer's plan or fallback reason, or None if it cannot be computed without being called.

    A hook may be what loads a layer's weights, for example.
    """
    read = getattr(type(layer), "_tsugi_plan", None)
    return read(layer) if read is not None and CALLS in layer.__dict__ and not is_hooked(layer) else None


def _form_group(plans: Mapping[nn.Module, LinearPlan], x: Tensor) -> tuple[str, dict[nn.Module, LinearPlan]]:
    """Return the route of the first layer, and the layers from it on that can share its autograd node."""
    layer, first = next(iter(plans.items()))
    # A dispatch mode may cache the results that the node overwrites.
    if first.refuse(layer, x) is not None or not ops.is_eager() or in_dispatch_mode():
        return FUSED, {}

    route, members = FUSED, dict[nn.Module, LinearPlan]()
    for layer, plan in plans.items():
        plan.has_kernels = first.has_kernels
        if members and refuse_operands(layer, x, plan.groups[0][0][0]):
            break
        own = plan.choose_route(x, is_alone=False)
        if (members and own is not route) or not plan.can_join_group(x, own):
            break
        route, members[layer] = own, plan
    return route, members


def _compute_group(x: Tensor, plans: Sequence[LinearPlan], route: str) -> list[Tensor]:
    """Return the outputs of one autograd node, with PEFT's dtypes."""
    layers = []
    for plan in plans:
        assert plan.frozen is not None
        (adapters,), (weight, bias, dtype, _) = plan.groups, plan.frozen
        if route is BY_MATMULS:  # which draws and casts inside the node
            layers.append(Layer(*adapters, None, None, weight, bias, on_gpu=plan.on_gpu))
        else:
            int8 = int8_passes(plan.base, x)
            layer = Layer(*adapters, _draw(adapters, x), None, weight, bias, int8, on_gpu=plan.on_gpu)
            layers.append(layer if plan.cast is None else _autocast(x, layer, plan.cast))

    group = Group(MATMULS if route is BY_MATMULS else KERNELS, layers)
    outputs = lora.compute(x if x.dtype is dtype else x.to(dtype), group)
    return [plan.in_base_dtype(y, x) for plan, y in zip(plans, outputs)]
