"""``use_backend``: swap the class of each supported layer (``kinds.py``) for a subclass that calls the operators.

The subclass plans every call anew and falls back to PEFT's forward if there is no plan, so parameters, adapters, hooks,
dtypes and modes may change at any time. Only DoRA's norms are cached, and they are validated on every call.
"""

import contextlib
import copy
import functools
import sys
import types
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Literal, cast

import torch
from torch import Tensor, nn

from .. import ops
from ..ops.selftest import dtype_name
from ..warn import warn_user
from . import attention, callers, inspection, loss
from .blocks import block_forward
from .calls import CALLS, Calls, DecoderCalls, warned
from .frozen import experts_forward, frozen_layers, frozen_weights, is_experts, is_slow_in_torch
from .inspection import TunerLayer, inspect_model, original_class, replaced_reason, unsupported_reason
from .kinds import KINDS, SUBCLASSES, Kind
from .linear import LinearKind
from .packing import decoder_forward, find_decoders, is_decoder
from .plan import IDLE, LINEAR, class_name
from .report import BackendReport
from .rows import XLORA, xlora_of
from .siblings import link_copy, link_siblings

BACKENDS = ("auto", "tsugi", "peft")
_is_compiling = torch.compiler.is_compiling


def _accelerated_forward(peft_class: Any, kind: Kind) -> Callable[..., Tensor]:
    read, known = kind.read, peft_class.forward

    def forward(self: Any, x: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        calls = self.__dict__.get(CALLS)
        if calls is None:
            return peft_class.forward(self, x, *args, **kwargs)
        plan: Any = read(self, args, kwargs) if peft_class.forward is known else replaced_reason(peft_class)
        reason = plan if isinstance(plan, str) else plan.refuse(self, x)
        if reason is None:
            # Count first: activation checkpointing raises out of the call once it has recomputed enough.
            if not _is_compiling():
                calls.fast += 1
            return plan.compute(self, x)
        if calls.strict or not _is_compiling():
            calls.record_fallback(self, reason)
        replaced = self.__dict__.get(XLORA)
        return peft_class.forward(self, x, *args, **kwargs) if replaced is None else replaced(x, *args, **kwargs)

    return forward


def _named_input(forward: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Accept the input as the keyword ``input``, like ``nn.Linear.forward``."""
    return lambda self, input: forward(self, input)


def _accelerated_class(peft_class: Any) -> Any:
    """Return the cached subclass of a layer class whose forward calls the operators."""
    if peft_class in SUBCLASSES:
        return SUBCLASSES[peft_class]

    def reduce_ex(self: Any, protocol: Any) -> Any:
        # Pickle as PEFT's class, so that the file loads without this package. Protocol 1's reduce value may name a
        # class other than the object's, and all later protocols accept it.
        rebuild, (_, *args), state = super(cls, self).__reduce_ex__(1)
        names = {XLORA: "forward"}
        return rebuild, (peft_class, *args), {names.get(k, k): v for k, v in state.items() if k != CALLS}

    def deep_copy(self: Any, memo: Any) -> Any:
        new: Any = object.__new__(type(self))
        memo[id(self)] = new
        new.__setstate__(copy.deepcopy(super(cls, self).__reduce_ex__(4)[2], memo))
        if CALLS in new.__dict__:
            _swap(new, new.__dict__[CALLS])
            link_copy(self, new, memo)
        return new

    if is_experts(peft_class):
        forward = experts_forward(peft_class)
    elif class_name(peft_class) not in KINDS:
        forward = decoder_forward(peft_class) if is_decoder(peft_class) else cast(Any, block_forward(peft_class))
    else:
        forward = _accelerated_forward(peft_class, KINDS[class_name(peft_class)])
        if class_name(peft_class) == LINEAR:
            forward = _named_input(forward)
    members = {"forward": forward, "__reduce_ex__": reduce_ex, "_tsugi_peft_class": peft_class}
    # Keep the name and module: PEFT, transformers and users print them and match on them.
    members |= {"__module__": peft_class.__module__, "__qualname__": peft_class.__qualname__}
    members["__doc__"] = f"{class_name(peft_class)} with the forward of torch.ops.tsugi."
    cls: Any = type(peft_class)(peft_class.__name__, (peft_class,), members)
    if peft_class.__module__.startswith("peft."):
        cls.__deepcopy__ = deep_copy
    else:  # PEFT's wrappers forward attributes to the plain layer inside, so its __deepcopy__ would drop the wrapper
        vars(copy).get("_deepcopy_dispatch", {})[cls] = deep_copy
    SUBCLASSES[peft_class] = cls
    return cls


def _set_class(layer: nn.Module, cls: Any) -> None:
    old: Any = type(layer)
    layer.__class__ = cls
    # accelerate stores the bound forward, and leaves it on the instance when its hook is removed.
    for name in ("forward", "_old_forward"):
        bound = layer.__dict__.get(name)
        if isinstance(bound, types.MethodType) and bound.__self__ is layer and bound.__func__ is old.forward:
            layer.__dict__[name] = types.MethodType(cls.forward, layer)


def _swap(layer: nn.Module, calls: Calls) -> None:
    if not hasattr(type(layer), "_tsugi_peft_class"):
        _set_class(layer, _accelerated_class(type(layer)))
    layer.__dict__[CALLS] = calls
    if "forward" in layer.__dict__ and xlora_of(layer) is not None:
        layer.__dict__[XLORA] = layer.__dict__.pop("forward")
    if calls.shared:
        _default_layers.add(layer)


def _link_children(parent: nn.Module) -> None:
    """Register the linear children of a module as siblings that may share their input."""
    if isinstance(parent, nn.Sequential):  # its children never share an input
        return
    swapped = [child for child in parent.children() if CALLS in child.__dict__]
    layers = [child for child in swapped if isinstance(KINDS.get(class_name(original_class(child))), LinearKind)]
    if len(layers) > 1:
        link_siblings(layers)


def _restore(layer: nn.Module) -> None:
    if CALLS in layer.__dict__:
        # fully_shard adds its own subclass, which must stay. Without CALLS, our forward just calls PEFT's.
        if "_tsugi_peft_class" in type(layer).__dict__:
            _set_class(layer, original_class(layer))
        del layer.__dict__[CALLS]
        if XLORA in layer.__dict__:
            layer.__dict__["forward"] = layer.__dict__.pop(XLORA)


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
_default_layers: weakref.WeakSet[nn.Module] = weakref.WeakSet()


def _marked_modules(model: nn.Module) -> Iterator[nn.Module]:
    from peft.tuners.tuners_utils import BaseTuner

    yield model
    for module in model.modules():
        if isinstance(module, BaseTuner):
            yield module
            yield module.model
        elif "peft_config" in module.__dict__:
            yield module


def _get_mark(model: nn.Module) -> str | None:
    return next((m.__dict__[_MARK] for m in _marked_modules(model) if _MARK in m.__dict__), None)


def _set_mark(model: nn.Module, backend: str | None) -> None:
    for module in list(_marked_modules(model)):
        if backend is None:
            module.__dict__.pop(_MARK, None)
        else:
            module.__dict__[_MARK] = backend


def _patch_replace_module() -> None:
    """Patch the method through which PEFT inserts a LoRA layer into a model. Idempotent."""
    from peft.tuners.lora import LoraModel
    from peft.tuners.mixed import MixedModel

    for tuner_class in (LoraModel, MixedModel):
        original = tuner_class.__dict__["_replace_module"]
        if not hasattr(original, "_tsugi_original"):
            tuner_class._replace_module = _wrap_replace_module(original)


def _wrap_replace_module(original: Callable) -> Callable:
    def _replace_module(self: Any, parent: Any, child_name: str, new_module: Any, child: Any) -> None:
        from peft.tuners.tuners_utils import BaseTunerLayer

        original(self, parent, child_name, new_module, child)
        layer = getattr(parent, child_name)
        if isinstance(layer, BaseTunerLayer):
            _swap_new_layer(self, layer, child_name)
            _link_children(parent)
        elif self.model in _with_frozen_layers or CALLS in layer.__dict__:  # PEFT is unloading the model, or a copy
            _restore_frozen_layers(self.model)

    _replace_module.__dict__["_tsugi_original"] = original
    return _replace_module


def _swap_new_layer(tuner: Any, layer: nn.Module, name: str) -> None:
    """Apply the model's backend, or the process-wide default, to a layer that PEFT just created."""
    from peft.tuners.lora import LoraLayer

    if hasattr(layer, "parameter_name"):
        _restore(cast(LoraLayer, layer).get_base_layer())  # ParamWrapper needs the original forward
    backend, default = tuner.__dict__.get(_MARK) or tuner.model.__dict__.get(_MARK), None
    if backend is None and _default is not None:
        backend, default = _default.backend, _default
    if backend not in ("auto", "tsugi") or not isinstance(layer, LoraLayer):
        return
    reason = unsupported_reason(layer, inside_attention=False)
    if tuner.model not in _with_frozen_layers:  # scan the model once, not once per layer
        _swap_other_layers(tuner.model, default)
    if reason is None:
        _swap(layer, Calls(strict=backend == "tsugi") if default is None else default.calls)
    elif backend == "tsugi":
        raise RuntimeError(f'use_backend(model, "tsugi"): the new layer {name!r} cannot be accelerated: {reason}')
    elif reason not in warned and not ops.is_pure_python():
        warned.add(reason)
        warn_user(f"tsugi_kpool leaves LoRA layers to PEFT: {reason} (first: {name!r})")


#: Models, including the inner ones that PEFT's tuners hold, whose frozen layers are accelerated.
_with_frozen_layers: weakref.WeakSet[nn.Module] = weakref.WeakSet()


def _swap_other_layers(model: nn.Module, default: _Default | None = None) -> None:
    """Accelerate the frozen layers, and the decoders of transformers with their norms, MLPs, attention and loss."""
    from peft.tuners.tuners_utils import BaseTuner

    def swap(layer: nn.Module, calls: Calls) -> None:
        if CALLS not in layer.__dict__ or (layer.__dict__[CALLS].shared and default is None):
            _swap(layer, calls)

    _with_frozen_layers.update(_marked_modules(model))
    heads = _heads(model)
    for _, layer in frozen_layers(model) if ops.available() else ():
        swap(layer, default.frozen_calls[layer in heads] if default else Calls(is_head=layer in heads))
    with contextlib.suppress(AttributeError, KeyError):  # other versions of transformers keep their own code
        modeling: Any = sys.modules["transformers.modeling_utils"]
        attention.install(modeling.ALL_ATTENTION_FUNCTIONS)
        loss.install(modeling.PreTrainedModel, modeling.LOSS_MAPPING["ForCausalLM"])
        _patch_resizing(modeling.PreTrainedModel)
        callers.install(BaseTuner)
        for decoder in find_decoders(model):
            swap(decoder, default.decoder_calls if default else DecoderCalls())
            for block in (module for module in decoder.modules() if block_forward(original_class(module))):
                swap(block, default.frozen_calls[0] if default else Calls())


def _heads(model: Any) -> set[nn.Module]:
    """Return the output embeddings and the last linear layer, which is the head of any other model, with their parts."""
    heads: Any = [m for n, m in model.named_modules() if isinstance(m, nn.Linear) and "lora_" not in n][-1:]
    with contextlib.suppress(AttributeError, NotImplementedError):
        heads.extend(m.get_output_embeddings() for m in model.modules() if hasattr(type(m), "get_output_embeddings"))
    return set(nn.ModuleList(heads).modules())


def _patch_resizing(model_class: Any) -> None:
    """Accelerate the layer that ``resize_token_embeddings`` builds in place of an accelerated head. Idempotent."""
    original = model_class._get_resized_lm_head

    @functools.wraps(original)
    def resized(self: Any, old_lm_head: nn.Module, *args: Any, **kwargs: Any) -> nn.Module:
        new = original(self, old_lm_head, *args, **kwargs)
        if CALLS in old_lm_head.__dict__ and type(new) is nn.Linear:
            _swap(new, old_lm_head.__dict__[CALLS])
        return new

    if original.__globals__ is not globals():
        model_class._get_resized_lm_head = resized


def _restore_frozen_layers(model: nn.Module) -> None:
    from peft.tuners.tuners_utils import BaseTunerLayer

    _with_frozen_layers.discard(model)
    for module in _swapped(model):
        if not isinstance(module, BaseTunerLayer):
            _restore(module)


def use_backend(
    model: nn.Module | None = None,
    backend: Literal["auto", "tsugi", "peft"] = "auto",
    *,
    packing: bool | None = None,
    logits: bool | None = None,
) -> BackendReport:
    """Run the LoRA layers of a PEFT model on ``torch.ops.tsugi``, or switch them back to PEFT.

    Outputs match PEFT's up to rounding. Dropout uses a different mask of the same rate, seeded by torch's generator.
    Checkpoints and pickles are unaffected: they contain PEFT's classes.

    On every device, a transformers decoder saves less for the backward pass, and can pack its batches. On the CPU, its
    attention, norms and loss are accelerated too, as are frozen layers (``lm_head``, MoE experts, bitsandbytes layers).
    Where it is faster, large frozen matmuls run in int16 (relative error about 1e-4) and their input gradients, except
    the head's, in int8 (about 1e-2; see ``TSUGI_KPOOL_INT8``). Float32 needs
    ``torch.set_float32_matmul_precision("high")`` for int16, and ``"medium"`` for int8.

    Args:
        model: A module with PEFT LoRA layers; warns if there are none. Layers and adapters added later are covered too.
            If None, sets the default for every LoRA layer that PEFT creates from now on in this process.
        backend: ``"auto"`` falls back to PEFT where necessary and warns once per reason. ``"tsugi"`` raises instead.
            ``"peft"`` restores the original layers. Other PEFT methods (IA3, trainable tokens, ...) are never changed.
        packing: If True, the decoder skips padding and computes common prefixes once. The hidden states of padding are
            then zero, and training passes return no cache unless they ask for one. By default it packs only where the
            caller cannot tell, as under TRL. False turns it off.
        logits: If False, a training pass with ``labels`` returns ``logits=None``, and computes the loss in chunks. Like
            ``packing``, it stays in effect until it is given again.

    Returns:
        A live, printable :class:`BackendReport`. As a context manager, it restores the previous backend on exit.

    Raises:
        ValueError: If ``backend`` is unknown.
        TypeError: If ``model`` is not a ``torch.nn.Module``, or an option is not a bool.
        RuntimeError: With ``"tsugi"``, if a LoRA layer cannot be accelerated. The model is left unchanged. A later
            forward call that would fall back raises too.

    Example:
        >>> model = peft.get_peft_model(base_model, peft.LoraConfig(r=16))
        >>> print(tsugi_kpool.use_backend(model))
    """
    if backend not in BACKENDS:
        raise ValueError(f"use_backend: backend is {backend!r}, expected one of {', '.join(map(repr, BACKENDS))}")
    options = {name: value for name, value in dict(packing=packing, logits=logits).items() if value is not None}
    for name, value in options.items():
        if not isinstance(value, bool):
            raise TypeError(f"use_backend: {name} is {value!r}, expected True, False or None")
    if model is None:
        return _set_default(backend, DecoderCalls(**options, shared=True))
    if not isinstance(model, nn.Module):
        hint = f"; write use_backend(model, {model!r})" if model in BACKENDS else ""
        raise TypeError(f"use_backend: model is a {type(model).__name__}, expected a torch.nn.Module{hint}")

    tuner_layers = inspection.find_tuner_layers(model)
    layers = [layer for layer in tuner_layers if layer.is_lora]
    undo = _make_undo(model)
    if backend == "peft":
        for module in _swapped(model):
            _restore(module)
        # The "peft" mark is needed only to override a process-wide default.
        _set_mark(model, "peft" if _default is not None else None)
        return BackendReport(model, backend, inspect_model, undo)

    _patch_replace_module()
    unsupported: dict[str, list[str]] = {}
    accelerated = []
    for layer in layers:
        reason = unsupported_reason(layer.module, layer.inside_attention)
        if reason is None and backend == "tsugi":
            plan = inspection.read_plan(layer.module)[1]
            reason = plan if isinstance(plan, str) and plan not in IDLE else None
        if reason is None:
            accelerated.append(layer.module)
        else:
            unsupported.setdefault(reason, []).append(layer.name)
    messages = [f"{reason} ({len(names)}, first {names[0]!r})" for reason, names in unsupported.items()]
    if backend == "tsugi" and unsupported:
        raise RuntimeError(
            f'use_backend(model, "tsugi") cannot accelerate {len(layers) - len(accelerated)} of {len(layers)} layers: '
            + "; ".join(messages)
        )
    for module in accelerated:
        calls = module.__dict__.get(CALLS)
        if calls is None or calls.shared:
            calls = Calls()
        calls.strict = backend == "tsugi"
        _swap(module, calls)
    for module in model.modules():
        _link_children(module)
    _set_mark(model, backend)
    if not layers:
        warn_user(_no_lora_warning(model, tuner_layers))
    for message in () if ops.is_pure_python() else messages:
        warn_user(f"tsugi_kpool leaves LoRA layers to PEFT: {message}")
    if layers or options:
        _swap_other_layers(model)
    for decoder in filter(lambda decoder: CALLS in decoder.__dict__, find_decoders(model)) if options else ():
        before = decoder.__dict__[CALLS]
        _swap(decoder, DecoderCalls(**dict(packing=before.packing, logits=before.logits) | options))
    if accelerated and (slow := _slow_training_warning(model)) is not None and slow not in warned:
        warned.add(slow)
        warn_user(slow)
    warned.update(unsupported)
    return BackendReport(model, backend, inspect_model, undo)


_LARGE = 2**22  # weight elements from which a slow matmul dominates the step


def _slow_training_warning(model: nn.Module) -> str | None:
    """Return a warning if a large layer is fully trained in a dtype whose matmul is slow on this CPU."""
    for name, layer in frozen_layers(model):
        weight = max(frozen_weights(layer), key=Tensor.numel, default=None)
        if weight is not None and is_slow_in_torch(weight) and weight.requires_grad and weight.numel() >= _LARGE:
            dtype = dtype_name(weight.dtype)
            return (
                f"use_backend: {name.removeprefix('base_model.model.')!r} is trained in {dtype}, whose matmul is slow on "
                "this CPU and may dominate the step time. Load the model in float32: from_pretrained(..., dtype=torch.float32)"
            )
    return None


def _swapped(model: nn.Module) -> list[nn.Module]:
    return [module for module in model.modules() if CALLS in module.__dict__]


def _make_undo(model: nn.Module) -> Callable[[], None]:
    """Return a function that restores the current backend of every layer."""
    reference, mark_before = weakref.ref(model), _get_mark(model)
    before: weakref.WeakKeyDictionary[nn.Module, tuple[Calls, bool]] = weakref.WeakKeyDictionary()
    for layer in _swapped(model):
        before[layer] = layer.__dict__[CALLS], layer.__dict__[CALLS].strict

    def undo() -> None:
        model = reference()
        if model is None:
            return
        for layer in _swapped(model):
            if layer not in before:
                _restore(layer)
        for layer, (calls, strict) in before.items():
            calls.strict = strict
            _swap(layer, calls)
        _set_mark(model, mark_before)

    return undo


def _no_lora_warning(model: nn.Module, others: list[TunerLayer]) -> str:
    """Return the warning for a model without LoRA layers. ``others`` are its layers of other PEFT methods."""
    message = (
        f"use_backend: this {type(model).__name__} has no LoRA layer, so there is nothing to accelerate. Call use_backend "
        "after get_peft_model(model, LoraConfig(...)). LoRA layers that PEFT adds to this model later will be covered."
    )
    if kinds := Counter(inspection.short_name(layer.module) for layer in others):
        message += f" Its PEFT layers are not LoRA: {', '.join(f'{n} x {kind}' for kind, n in kinds.items())}."
    return message


def _set_default(backend: str, decoder_calls: DecoderCalls) -> BackendReport:
    global _default
    calls = Calls(strict=backend == "tsugi", shared=True)
    frozen_calls = Calls(shared=True), Calls(shared=True, is_head=True)
    if backend == "peft":
        for layer in list(_default_layers):
            if layer.__dict__.get(CALLS) is not None and layer.__dict__[CALLS].shared:
                _restore(layer)
        _default, before = None, None
    else:
        if not ops.available():
            if backend == "tsugi":
                raise RuntimeError(f'use_backend(None, "tsugi"): {ops.unavailable_reason}')
            if not ops.is_pure_python():
                warn_user(f"tsugi_kpool leaves all LoRA layers to PEFT: {ops.unavailable_reason}")
        _patch_replace_module()
        _default, before = _Default(backend, calls, frozen_calls, decoder_calls), _default

    def undo() -> None:
        global _default
        for layer in list(_default_layers):
            if layer.__dict__.get(CALLS) in (calls, *frozen_calls, decoder_calls):
                _restore(layer)
        _default = before

    return BackendReport(None, backend, inspect_model, undo, calls, decoder_calls)
