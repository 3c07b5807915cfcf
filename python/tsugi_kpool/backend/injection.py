"""Remembers the backend of a model or of the process, and applies it to the layers that are created later."""

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, cast

from peft.tuners.lora import LoraLayer, LoraModel
from peft.tuners.mixed import MixedModel
from peft.tuners.tuners_utils import BaseTuner, BaseTunerLayer
from torch import nn
from transformers import PreTrainedModel

from .. import ops
from ..util.warn import warn_user
from . import merged
from .core import replay
from .core.calls import CALLS, Calls, DecoderCalls, warned
from .core.options import NOT_GIVEN, Options
from .core.refusal import Refusal
from .frozen.dense import frozen_layers, is_experts
from .frozen.gpu_int8 import unadapted_layers
from .frozen.prepacking import set_prepacked
from .frozen.quantized import BUILD_INFO
from .report.backend_report import BackendReport
from .report.inspection import inspect_model, unsupported_reason
from .rewrites import installation
from .rewrites.backbones import find_backbones, is_decoder
from .rewrites.base.rewrite import warn_of_version
from .subclasses import default_layers, restore_layer, swap_layer, swapped_layers


@dataclass(frozen=True)
class _Default:
    backend: str
    calls: Calls  # shared by all LoRA layers
    frozen_calls: tuple[Calls, Calls]  # shared by all frozen layers, and by all heads
    decoder_calls: DecoderCalls


# The attribute that holds the backend for layers added later, set on the model, PEFT's tuner and the wrapped model. The
# value is a plain string, so that copies keep it and pickles do not depend on this package.
_MARK = "_tsugi_backend"


def backend_of(model: nn.Module) -> Any:
    """Return the backend that ``use_backend`` set on this module, or None."""
    return model.__dict__.get(_MARK)


# The process-wide default, set by use_backend() without a model.
_default: _Default | None = None


def _marked_modules(model: nn.Module) -> Iterator[nn.Module]:
    yield model
    for module in model.modules():
        if isinstance(module, BaseTuner):
            yield module
            yield module.model
        elif "peft_config" in module.__dict__:
            yield module


def get_mark(model: nn.Module) -> str | None:
    return next((m.__dict__[_MARK] for m in _marked_modules(model) if _MARK in m.__dict__), None)


def set_mark(model: nn.Module, backend: str | None) -> None:
    for module in list(_marked_modules(model)):
        if backend is None or (backend == "peft" and _default is None):  # "peft" only overrides a default
            module.__dict__.pop(_MARK, None)
        else:
            module.__dict__[_MARK] = backend


def patch_replace_module() -> None:
    """Patch the method through which PEFT inserts a LoRA layer into a model. Idempotent."""
    for tuner_class in (LoraModel, MixedModel):
        original = tuner_class.__dict__["_replace_module"]
        if not hasattr(original, "_tsugi_original"):
            tuner_class._replace_module = _wrap_replace_module(original)


def _wrap_replace_module(original: Callable) -> Callable:
    def _replace_module(self: Any, parent: Any, child_name: str, new_module: Any, child: Any) -> None:
        original(self, parent, child_name, new_module, child)
        layer = getattr(parent, child_name)
        if isinstance(layer, BaseTunerLayer):
            _swap_new_layer(self, layer, child_name)
        elif self.model in _with_frozen_layers or CALLS in layer.__dict__:  # PEFT is unloading the model, or a copy
            _restore_frozen_layers(self.model)
            merged.generate_within(self.model, _accelerate_merged)

    _replace_module.__dict__["_tsugi_original"] = original
    return _replace_module


def _swap_new_layer(tuner: Any, layer: nn.Module, name: str) -> None:
    """Apply the model's backend, or the process-wide default, to a layer that PEFT just created."""
    if hasattr(layer, "parameter_name") and not is_experts(type(base := cast(LoraLayer, layer).get_base_layer())):
        restore_layer(base)  # ParamWrapper needs the original forward
    backend, default = tuner.__dict__.get(_MARK) or tuner.model.__dict__.get(_MARK), None
    if backend is None and _default is not None:
        backend, default = _default.backend, _default
    if backend not in ("auto", "tsugi") or not isinstance(layer, LoraLayer):
        return
    reason = unsupported_reason(layer, inside_attention=False)
    if tuner.model not in _with_frozen_layers:  # scan the model once, not once per layer
        swap_other_layers(tuner.model, default)
    if reason is None:
        swap_layer(layer, Calls(strict=backend == "tsugi") if default is None else default.calls)
    elif backend == "tsugi":
        raise RuntimeError(f'use_backend(model, "tsugi"): the new layer {name!r} cannot be accelerated: {reason}')
    elif reason not in warned and not ops.is_pure_python():
        warned.add(reason)
        warn_user(f"tsugi_kpool leaves LoRA layers to PEFT: {reason} (first: {name!r})")


def _warn_of_missing_kernels() -> None:
    if ops.is_pure_python():
        message = "This pure Python build of tsugi-kpool has no kernels, so it gives only a part of the speedup. "
        message += ops.how_to_get_kernels()
    elif failed := BUILD_INFO.get("failed_kernels"):
        message = f"tsugi_kpool uses slower kernels, because these have failed their self-test: {', '.join(failed)}"
    else:
        return

    if message not in warned:
        warned.add(message)
        warn_user(message)


#: Models, including the inner ones that PEFT's tuners hold, whose frozen layers are accelerated.
_with_frozen_layers: weakref.WeakSet[nn.Module] = weakref.WeakSet()


def swap_other_layers(model: nn.Module, default: _Default | None = None) -> None:
    """Accelerate the frozen layers, and the backbones of transformers with their layers and their loss."""

    def swap(layer: nn.Module, calls: Calls) -> None:
        if CALLS not in layer.__dict__ or (layer.__dict__[CALLS].shared and default is None):
            if not calls.shared:
                calls.options = inherited
            swap_layer(layer, calls)

    inherited = Options(int8=options_of(model).int8)  # the other options were given for a certain backbone
    _warn_of_missing_kernels()
    replay.install()
    _with_frozen_layers.update(_marked_modules(model))
    heads = _heads(model) | _routers(model)
    for _, layer in frozen_layers(model):
        swap(layer, default.frozen_calls[layer in heads] if default else Calls(is_head=layer in heads))

    try:
        _patch_resizing(PreTrainedModel)
        backbones, others = installation.prepare(model)
    except (AttributeError, KeyError) as error:  # the model then keeps its own code
        if find_backbones(model):
            warn_of_version("decoder", "transformers", Refusal(f"a function has moved ({error})"))
        return

    for backbone in backbones:
        swap(backbone, default.decoder_calls if default else DecoderCalls())
    unadapted = [
        each for decoder in filter(is_decoder, backbones) for each in unadapted_layers(decoder) if each not in heads
    ]
    for module in (*others, *unadapted):
        swap(module, default.frozen_calls[0] if default else Calls())


def options_of(model: nn.Module) -> Options:
    """Return the options that ``use_backend`` was given for this model, or else for its first part that has them."""
    distinct = dict.fromkeys(vars(layer)[CALLS].options for layer in swapped_layers(model))
    return functools.reduce(Options.over, distinct, NOT_GIVEN)


def _heads(model: Any) -> set[nn.Module]:
    """Return the output embeddings and the last linear layer, which is the head of any other model, with their parts."""
    heads: Any = [m for n, m in model.named_modules() if isinstance(m, nn.Linear) and "lora_" not in n][-1:]
    with contextlib.suppress(AttributeError, NotImplementedError):
        heads.extend(m.get_output_embeddings() for m in model.modules() if hasattr(type(m), "get_output_embeddings"))
    return set(nn.ModuleList(heads).modules())


def _routers(model: nn.Module) -> set[nn.Module]:
    """Return the linear layers beside experts that have one output for each of them."""
    routers: set[nn.Module] = set()
    for block in model.modules():
        for child in block.children():
            experts = child.get_base_layer() if isinstance(child, BaseTunerLayer) else child
            if is_experts(type(experts)) and (count := vars(experts).get("num_experts")):
                routers.update(each for each in block.modules() if vars(each).get("out_features") == count)
    return routers


def _patch_resizing(model_class: Any) -> None:
    """Accelerate the layer that ``resize_token_embeddings`` builds in place of an accelerated head. Idempotent."""
    original = model_class._get_resized_lm_head

    @functools.wraps(original)
    def resized(self: Any, old_lm_head: nn.Module, *args: Any, **kwargs: Any) -> nn.Module:
        new = original(self, old_lm_head, *args, **kwargs)
        if CALLS in old_lm_head.__dict__ and type(new) is nn.Linear:
            swap_layer(new, old_lm_head.__dict__[CALLS])
        return new

    if original.__globals__ is not globals():
        model_class._get_resized_lm_head = resized


def _restore_frozen_layers(model: nn.Module) -> None:
    if model in _with_frozen_layers:
        set_prepacked(model, False)
    _with_frozen_layers.discard(model)
    for module in swapped_layers(model):
        if not isinstance(module, BaseTunerLayer):
            restore_layer(module)


def _accelerate_merged(model: nn.Module) -> Callable[[], None] | None:
    """Accelerate a model that has no adapters any more, and return a function that undoes it."""
    backend = backend_of(model) or (_default and _default.backend)
    has_adapters = any(isinstance(module, BaseTunerLayer) for module in model.modules())
    if backend not in ("auto", "tsugi") or has_adapters or CALLS in model.__dict__:
        return None
    swap_other_layers(model)
    return functools.partial(_restore_frozen_layers, model)


def set_default(backend: str, options: Options) -> BackendReport:
    global _default
    calls = Calls(strict=backend == "tsugi", shared=True)
    frozen_calls = Calls(shared=True, options=options), Calls(shared=True, is_head=True, options=options)
    decoder_calls = DecoderCalls(options, shared=True)
    if backend == "peft":
        for layer in list(default_layers):
            if layer.__dict__.get(CALLS) is not None and layer.__dict__[CALLS].shared:
                restore_layer(layer)
        _default, before = None, None
    else:
        if not ops.available():
            if backend == "tsugi":
                raise RuntimeError(f'use_backend(None, "tsugi"): {ops.unavailable_reason}')
            if not ops.is_pure_python():
                warn_user(f"tsugi_kpool leaves all LoRA layers to PEFT: {ops.unavailable_reason}")
        patch_replace_module()
        _default, before = _Default(backend, calls, frozen_calls, decoder_calls), _default

    def undo() -> None:
        global _default
        for layer in list(default_layers):
            if layer.__dict__.get(CALLS) in (calls, *frozen_calls, decoder_calls):
                restore_layer(layer)
        _default = before

    return BackendReport(None, backend, inspect_model, undo, calls, (calls, *frozen_calls, decoder_calls))
