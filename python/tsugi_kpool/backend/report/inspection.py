"""Inspect a model without changing it: which layers can be accelerated, and what each will run."""

from dataclasses import dataclass
from typing import Any

import torch
from peft.tuners.lora.layer import LoraLayer, MultiheadAttention
from peft.tuners.tuners_utils import BaseTunerLayer
from torch import nn

from ... import ops
from ...ops import selftest
from ..core.calls import CALLS, count_calls
from ..core.plan import BY_TORCH, DEVICE_TYPES, Plan, class_name, is_idle, original_class, weight_of
from ..core.refusal import Refusal
from ..core.sharding import is_under_fsdp
from ..frozen import base_layer
from ..frozen.dense import frozen_layers, is_experts, is_widened, kernel_of
from ..frozen.quantized import is_quantized
from ..lora import linear
from ..lora.kinds import KINDS, SUBCLASSES, Kind
from ..lora.rows import xlora_of
from .backend_report import LayerReport, LayerSnapshot


def replaced_reason(cls: Any) -> Refusal:
    return Refusal(f"{cls.__name__}.forward was replaced by {cls.forward.__module__}")


def read_plan(layer: nn.Module) -> tuple[Kind, Plan | Refusal]:
    """Return a supported layer's kind, and its plan or fallback reason for a call without extra arguments."""
    kind = KINDS[class_name(original_class(layer))]
    return kind, kind.read(layer, (), {})


def unsupported_reason(layer: nn.Module, inside_attention: bool) -> str | None:
    """Return why this LoRA layer can never be accelerated, or None."""
    if not (ops.available() or _has_matmuls(layer)):
        return ops.unavailable_reason
    cls: Any = original_class(layer)
    kind = KINDS.get(class_name(cls))
    if kind is None:
        return f"no op for LoRA on this kind of layer ({cls.__name__})"
    if inside_attention:
        return "lora.MultiheadAttention merges this layer's weight instead of calling it"
    if cls.forward.__module__ != cls.__module__ and not cls.forward.__module__.startswith("peft."):
        return str(replaced_reason(cls))
    if "forward" in layer.__dict__ and xlora_of(layer) is None:
        bound = layer.__dict__.get("_old_forward" if "_hf_hook" in layer.__dict__ else "forward")
        own = (cls.forward, vars(SUBCLASSES[cls])["forward"] if cls in SUBCLASSES else None)
        if getattr(bound, "__self__", None) is not layer or getattr(bound, "__func__", None) not in own:
            return "forward is replaced on the instance (X-LoRA or a patch)"
    if refusal := kind.refuse_layer(layer):
        return str(refusal)
    fault = kernel_fault(layer)
    return None if _has_matmuls(layer) else fault


def kernel_fault(layer: nn.Module) -> str | None:
    """Return why the kernels have failed the self-test on this layer's device, or None."""
    # Compiled models do not check the self-test on every call. If it could not run yet, later calls retry it.
    where = next((p.device for p in layer.parameters() if p.device.type in DEVICE_TYPES), None)
    return None if where is None else selftest.lasting_fault("cpu" if where.type == "cpu" else where)


def _has_matmuls(layer: nn.Module) -> bool:
    """Return whether torch's matmuls can stand in for the kernels, as for a linear layer on a GPU."""
    is_linear = isinstance(KINDS.get(class_name(original_class(layer))), linear.LinearKind)
    if is_linear and any(map(is_widened, layer.children())):
        return True
    return is_linear and any(p.device.type in base_layer.LAUNCHED for p in layer.parameters())


@dataclass(frozen=True)
class TunerLayer:
    name: str
    module: nn.Module
    is_lora: bool
    inside_attention: bool  # the unused output projection of a lora.MultiheadAttention


def find_tuner_layers(model: nn.Module) -> list[TunerLayer]:
    inside = set()
    found = []
    for name, module in model.named_modules():
        if isinstance(module, BaseTunerLayer):
            if isinstance(module, MultiheadAttention):
                inside.add(getattr(module.get_base_layer(), "out_proj", None))
            found.append(TunerLayer(name, module, isinstance(module, LoraLayer), module in inside))
    return found


def inspect_model(model: nn.Module) -> list[LayerSnapshot]:
    # The activation dtype, which quantized layers do not record.
    dtype = next((p.dtype for p in model.parameters() if p.is_floating_point()), torch.float32)
    layers = [
        LayerSnapshot(_describe(each, dtype), each.is_lora, each.module.__dict__.get(CALLS))
        for each in find_tuner_layers(model)
    ]
    frozen = {name: each for name, each in frozen_layers(model) if not name.endswith(".base_layer")}.items()
    return layers + [LayerSnapshot(_describe_frozen(n, m, dtype), False, vars(m).get(CALLS), False) for n, m in frozen]


def _describe(layer: TunerLayer, dtype: torch.dtype) -> LayerReport:
    module: Any = layer.module
    r = getattr(module, "r", {}) if layer.is_lora else {}
    active = [a for a in module.active_adapters if a in r]
    op, reason = _expected_op(layer)
    return LayerReport(
        name=layer.name,
        kind=short_name(module),
        parameter=getattr(module, "parameter_name", None),
        in_features=getattr(module, "in_features", None),
        out_features=getattr(module, "out_features", None),
        adapters=len(r),
        active=len(active),
        ranks=tuple(r[a] for a in active or r),
        op=op,
        reason=reason,
        kernel="" if op is None else kernel_of(module.get_base_layer(), dtype),
    )


def _describe_frozen(name: str, layer: Any, dtype: torch.dtype) -> LayerReport:
    op, outputs, inputs = "lora_linear" if CALLS in layer.__dict__ else None, None, None
    if is_experts(type(layer)):
        op = op and "experts"
    else:
        op = op and getattr(read_plan(layer)[1], "op", None)
        outputs, inputs = (layer.out_features, layer.in_features) if is_quantized(layer) else weight_of(layer).shape
    kernel = kernel_of(layer, dtype, is_called=True) if CALLS in layer.__dict__ else ""
    return LayerReport(
        name, type(layer).__name__, inputs, outputs, op=op, reason="" if op else BY_TORCH.reason, kernel=kernel
    )


def short_name(layer: nn.Module) -> str:
    """Return the class name qualified by its PEFT method, such as "lora.Linear"."""
    cls = original_class(layer)
    return f"{cls.__module__.removeprefix('peft.tuners.').partition('.')[0]}.{cls.__name__}"


def _expected_op(layer: TunerLayer) -> tuple[str | None, str]:
    """Return the operator that the next call of this layer will run, or None, and the fallback reason."""
    module = layer.module
    if not layer.is_lora:
        return None, "not LoRA"
    reason = unsupported_reason(module, layer.inside_attention)
    if reason is not None:
        return None, reason
    if CALLS not in module.__dict__:
        return None, ""
    devices = {p.device.type for p in module.parameters()}
    kind, plan = read_plan(module)
    has_kernels = not devices or devices & {*DEVICE_TYPES, "meta"}
    if absent := kernel_fault(module) if has_kernels else f"this build has no kernels for {min(devices)}":
        by_torch = _has_matmuls(module) and isinstance(plan, linear.LinearPlan) and plan.gate is None
        return linear.BY_MATMULS if by_torch else None, absent
    if isinstance(plan, Plan):
        return plan.op, ""
    if not is_idle(plan) and _is_sharded_between_calls(module):
        # A call sees the gathered parameters, so only the calls so far tell whether it falls back.
        reasons = count_calls([module])[1]
        return (None, reasons.most_common(1)[0][0]) if reasons else (kind.idle_op(module), "")
    return (kind.idle_op(module) if is_idle(plan) else None), str(plan)


def _is_sharded_between_calls(layer: nn.Module) -> bool:
    """Return whether FSDP2 has replaced parameters of this layer by their shards."""
    is_managed = any(map(is_under_fsdp, layer.modules()))
    return is_managed and any(type(parameter).__name__ == "DTensor" for parameter in layer.parameters())
