"""Runs the decoder of a causal LM in int8, if only a cross entropy leaves its pass and the probe finds it accurate."""

import contextlib
import functools
import math
import sys
import weakref
from collections.abc import Hashable, Iterator

import torch
from torch import Tensor, nn
from transformers import PreTrainedModel

from ...ops import selftest_int8
from ..core import sharding
from ..core.calls import DecoderCalls
from ..core.plan import is_linear, is_plain, original_class
from ..core.refusal import Refusal
from ..frozen import balancing, gpu_int8, precision
from ..frozen.dense import is_experts, quantized_experts
from ..frozen.experts import Experts
from ..frozen.quantized import BUILD_INFO, HALF, INT8_KERNELS, int8_setting, is_quantized, matmul_dtype
from .base.arguments import Inputs
from .base.grants import verdict_of
from .base.outer_call import note_forward
from .decisions import Decided, decide_backbone, holding
from .layers import experts
from .packing.batch import NOT_PADDING, OUTPUTS, marks_padding, option, other_inputs
from .probing.calibration import Calibration, calibrate
from .probing.probe import run_probe
from .probing.provenance import hooks_of
from .probing.survey import SHARED_CODE
from .table import EXPERTS

#: The most millinats by which int8 may move the probe's predictions.
BOUND = 5.0
#: These initializations of PEFT move a part of each weight into the adapter.
_SPLIT_WEIGHTS = ("pissa", "olora", "corda", "lora_ga")
#: Parts of the names of the parameters that PEFT adds.
_OF_ADAPTERS = ("lora_", "modules_to_save", "trainable_tokens")

_SHARDED = Refusal("the weights are sharded or offloaded")
#: Stands for the weights of a sharded model, which is not probed again if they change.
_ONCE = "once"

#: For each model, what identifies its weights, and the result of its probe. It outlives a switch to PEFT and back.
_calibrations: weakref.WeakKeyDictionary[nn.Module, tuple[Hashable, Calibration | Refusal]]
_calibrations = weakref.WeakKeyDictionary()


@contextlib.contextmanager
def if_accurate(model: PreTrainedModel, calls: DecoderCalls, inputs: Inputs) -> Iterator[None]:
    """The context for a pass that returns only its cross entropy."""
    setting, device, tokens = int8_setting(calls), model.device, inputs.get("input_ids")
    # A GPU has no bound on the error of each call, so its backward pass needs the probe too.
    is_wanted = precision.may_begin_in_int8(model, setting) or (device.type == "cuda" and setting == "backward")
    if not (is_wanted and tokens is not None and _may_gain(model, device, tokens.numel())):
        with balancing.inside(None):
            yield
        return

    decided = decide_backbone(model.base_model, device)
    is_unchanged = not (decided.decisions.foreign or hooks_of(model))  # until the backbone is called
    balanced = _plan_pass(model, decided, inputs, setting)
    with holding(decided if is_unchanged else None), balancing.inside(balanced):
        yield


def probe_if_sharded(model: PreTrainedModel, calls: DecoderCalls) -> None:
    """Under FSDP2, the probe gathers weights. So every rank runs it in its first pass, whatever its batch."""
    backbone, setting = model.base_model, int8_setting(calls)
    if not (sharding.is_under_fsdp(backbone) and torch.is_grad_enabled()) or setting == "off" or _was_sharded(model):
        return

    sharding.prevent_gaps_in_heap(backbone)
    modules, decisions = decide_backbone(backbone, model.device)
    if not decisions.first_foreign(*SHARED_CODE):
        refusal = _refuse_model(model) if _may_gain_when_sharded(model, modules) else _SHARDED
        probe = functools.partial(calibrate, model, {}, _bound_for(setting))
        _calibrations[model] = _ONCE, refusal or run_probe(probe)


def _was_sharded(model: PreTrainedModel) -> bool:
    return model in _calibrations and _calibrations[model][0] == _ONCE


def _may_gain_when_sharded(model: PreTrainedModel, modules: list[nn.Module]) -> bool:
    """Ranks must agree on this, so it depends neither on a batch nor on the self-test's timings."""
    device, width = model.device, getattr(model.config.get_text_config(), "hidden_size", 0)
    if any(map(sharding.is_offloaded, model.parameters())) or any(map(EXPERTS.matches, modules)):
        return False
    if device.type == "cuda":
        return 2 * width >= selftest_int8.WIDTHS[0] and any(map(gpu_int8.is_eligible, modules))
    return _may_gain(model, device, sys.maxsize) and any(_gains_on_cpu(model.dtype, each) for each in modules)


def _bound_for(setting: str) -> float:
    return math.inf if setting == "all" else BOUND


def _may_gain(model: PreTrainedModel, device: torch.device, tokens: int) -> bool:
    """Return whether this pass is large enough for int8, without a look at the model's layers."""
    if not (model.training and torch.is_grad_enabled()):
        return False

    width = getattr(model.config.get_text_config(), "hidden_size", 0)
    if device.type == "cuda":  # most MLPs are as large as a square layer of twice the width
        return any(
            gpu_int8.method_for(device, tokens, 2 * width, 2 * width, each) is not None for each in (False, True)
        )
    if not (INT8_KERNELS and device.type == "cpu"):
        return False
    return tokens >= BUILD_INFO["int8_min_rows"] and width >= BUILD_INFO["int8_min_width"]


def _plan_pass(model: PreTrainedModel, decided: Decided, inputs: Inputs, setting: str) -> balancing.BalancedPass | None:
    device, modules = model.device, decided.modules
    on_gpu = device.type == "cuda"
    if on_gpu:
        layers = gpu_int8.layers_that_gain(modules, device, inputs["input_ids"].numel())
    else:
        layers = [*filter(functools.partial(_gains_on_cpu, model.dtype), modules)]
    if not layers:
        return None

    refusal = _decline(model.base_model, inputs) or decided.decisions.first_foreign(*SHARED_CODE)
    found = refusal or _calibration_of(model, modules, layers, _bound_for(setting))
    if isinstance(found, Refusal):
        note_forward(precision.Forward(False, str(found), is_probed=False))
        return None

    is_accurate = found.divergence <= BOUND
    share = f"{sum(layer in found.column_scales for layer in layers)} of {len(layers)} layers"
    figure = (
        f"an int8 forward pass in {share} moves the base model by {found.divergence:.2f} millinats (bound: {BOUND:g})"
    )
    note_forward(precision.Forward(is_accurate, figure))

    scales = found.column_scales if setting == "all" or (is_accurate and setting == "auto") else {}
    if not on_gpu:
        return balancing.BalancedPass(scales, found.sensitive_in_backward)
    sensitive = found.sensitive_in_backward if setting == "auto" else ()
    return balancing.BalancedPass(scales, sensitive, frozenset(layers), key=(found, setting))


def _gains_on_cpu(dtype: torch.dtype, layer: nn.Module) -> bool:
    """Return whether this is a frozen layer with 16-bit or quantized weights, in a model of this dtype."""
    if is_experts(type(layer)):
        return dtype in INT8_KERNELS and (dtype in HALF or quantized_experts(layer) is not None)
    weight = layer._parameters.get("weight")
    if weight is None or weight.requires_grad:
        return False
    if is_quantized(layer):
        return matmul_dtype(layer, dtype) in INT8_KERNELS
    return is_linear(layer) and weight.dtype in HALF and weight.dtype in INT8_KERNELS


def _decline(backbone: PreTrainedModel, inputs: Inputs) -> Refusal | None:
    """The probe has only text."""
    outputs = (name for name in OUTPUTS if name != "output_router_logits")  # TRL adds their auxiliary loss
    others = other_inputs(inputs) + [name for name in outputs if option(backbone, inputs, name)]
    if others:
        return Refusal(f"the pass has {others[0]}")
    return None if marks_padding(inputs) else NOT_PADDING


def _calibration_of(
    model: PreTrainedModel, modules: list[nn.Module], layers: list[nn.Module], bound: float
) -> Calibration | Refusal:
    if _was_sharded(model):
        return _calibrations[model][1]
    if any(map(sharding.gathers, modules)):
        return _SHARDED

    mixtures = _mixtures_of(modules)
    if isinstance(mixtures, Refusal):
        return mixtures
    linear = [layer for layer in layers if layer not in mixtures]
    weights: list[Tensor] = [layer.get_parameter("weight") for layer in linear]
    device = model.device  # which searches the model for a parameter
    if mixtures and device.type == "cuda":
        return Refusal("the probe runs no experts on a GPU")
    dense = (weight for layer, weight in zip(linear, weights) if not is_quantized(layer))
    if not all(is_plain(weight) and weight.device == device for weight in dense):
        return _SHARDED

    weights += (matrix for each in mixtures.values() for matrix in each.matrices if is_plain(matrix))
    with torch._C.DisableTorchFunctionSubclass():  # bitsandbytes' own is slow
        identity = bound, device, *((each.data_ptr(), each.is_inference() or each._version) for each in weights)
    if model not in _calibrations or _calibrations[model][0] != identity:
        refusal, probe = _refuse_model(model), functools.partial(calibrate, model, mixtures, bound)
        _calibrations[model] = identity, refusal if refusal else run_probe(probe)
    return _calibrations[model][1]


def _mixtures_of(modules: list[nn.Module]) -> dict[nn.Module, Experts] | Refusal:
    """Return the operands of each layer's experts, without their adapters."""
    mixtures = {}
    for module in filter(EXPERTS.matches, modules):
        form = verdict_of(EXPERTS, original_class(module), module)
        found = form if isinstance(form, Refusal) else experts.read(form, module)
        if isinstance(found, Refusal):
            return Refusal(f"the experts keep their own code: {found}")
        mixtures[module] = found
    return mixtures


def _refuse_model(model: PreTrainedModel) -> Refusal | None:
    """Return why a probe of the base model would say little about the model that is trained, or None."""
    for config in getattr(model, "peft_config", {}).values():
        if (method := str(getattr(config, "init_lora_weights", "")).lower()).startswith(_SPLIT_WEIGHTS):
            return Refusal(f"the base model cannot be probed without its {method} adapter")

    for name, parameter in model.named_parameters():
        if parameter.requires_grad and not any(part in name for part in _OF_ADAPTERS):
            return Refusal(f"the base model's {name} is trained")
    return None
