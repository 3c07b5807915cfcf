"""``use_backend``: accelerate the layers of a model, or restore them."""

import weakref
from collections import Counter
from collections.abc import Callable
from typing import Literal, cast

from torch import Tensor, nn
from transformers import GenerationMixin, PreTrainedModel

from .. import ops
from ..ops.selftest import dtype_name
from ..ops.selftest_cases import NO_CODE
from ..util.warn import warn_user
from . import injection, merged
from .core.calls import CALLS, Calls, DecoderCalls, warned
from .core.options import NOT_GIVEN, Int8, Options
from .core.plan import is_idle
from .core.refusal import Refusal
from .frozen import precision
from .frozen.dense import frozen_layers, frozen_weights, is_slow_in_torch
from .frozen.prepacking import is_prepacked, set_prepacked
from .report import inspection
from .report.backend_report import BackendReport
from .report.inspection import TunerLayer, inspect_model, unsupported_reason
from .rewrites.backbones import find_backbones, is_decoder
from .rewrites.graphs import replay
from .rewrites.model import find_heads
from .subclasses import restore_layer, swap_layer, swapped_layers

BACKENDS = ("auto", "tsugi", "peft")


def use_backend(
    model: nn.Module | None = None,
    backend: Literal["auto", "tsugi", "peft"] = "auto",
    *,
    packing: bool | None = None,
    logits: bool | None = None,
    prepack: bool | None = None,
    int8: Int8 | bool | None = None,
    graphs: bool | None = None,
) -> BackendReport:
    """Run the LoRA layers of a PEFT model on ``torch.ops.tsugi``, or switch them back to PEFT.

    Outputs match PEFT's up to rounding, and gradients up to the approximations below.
    Dropout, on the CPU also the model's own, uses a different mask of the same
    rate, seeded by torch's generator. Checkpoints and pickles are unaffected: they contain PEFT's classes.

    On every device, a transformers decoder saves less for the backward pass, and can pack its batches. On the CPU,
    encoders can pack too, and attention, norms, activations and the loss are accelerated, as are frozen layers
    (``lm_head``, MoE experts, bitsandbytes layers).
    Code of transformers is replaced only where it is unpatched, and where a numerical probe finds the two equal.
    Where it is faster, large frozen matmuls run in int16 (relative error about 1e-4). Under a cross entropy, their input
    gradients run in int8 (about 1e-2 per layer), as does a forward pass that returns only that loss.
    Unless ``int8`` is off, a frozen head samples its small
    gradients, and without logits also its unlikely classes (about 3e-3). Float32 needs
    ``torch.set_float32_matmul_precision("high")`` for int16, and ``"medium"`` for int8.

    Args:
        model: A module with PEFT LoRA layers, or a merged or frozen model. Layers and adapters added later are covered too.
            If None, sets the default for every LoRA layer that PEFT creates from now on in this process.
        backend: ``"auto"`` falls back to PEFT where necessary and warns once per reason. ``"tsugi"`` raises instead.
            ``"peft"`` restores the original layers. Other PEFT methods (IA3, trainable tokens, ...) are never changed.
        packing: If True, the model skips padding, and a decoder computes common prefixes once. The hidden states of
            padding that no label or pooler reads are then zero, and training passes return no cache unless they ask for one.
            By default it packs only where the caller cannot tell, as under a trainer or in a BERT classifier. False turns it off.
        logits: If False, a training pass with ``labels`` returns ``logits=None``, and computes the loss in chunks. Like
            ``packing``, it stays in effect until it is given again, and warns once if it has no effect. By default, that
            happens where ``Trainer`` reads only the loss. True turns it off.
        prepack: If True, the CPU's integer GEMMs keep their packed copies of the frozen weights, which take up to 3.25
            bytes per weight. Every use checks the weight, so it may still be changed. After moving or casting the
            model, pass it again. False frees the copies.
        int8: Overrides ``TSUGI_KPOOL_INT8`` until it is given again. ``"auto"`` chooses by the loss. ``"backward"``
            or True computes input gradients in int8 under any loss, ``"all"`` also any forward pass, and ``"off"`` or
            False nothing. A GPU uses int8 only in a training pass that returns nothing but a cross entropy.
        graphs: By default, a packed training pass on CUDA is replayed as a CUDA graph where the GPU would otherwise wait
            for the host. False turns that off and frees the graphs, until it is given again. It overrides
            ``TSUGI_KPOOL_GRAPHS``.

    Returns:
        A live, printable :class:`BackendReport`. As a context manager, it restores the previous backend on exit.

    Raises:
        ValueError: If ``backend`` or ``int8`` is unknown, or ``prepack`` is given without a model.
        TypeError: If ``model`` is not a ``torch.nn.Module``, or an option is not a bool.
        RuntimeError: With ``"tsugi"``, if a LoRA layer cannot be accelerated. The model is left unchanged. A later
            forward call that would fall back raises too.

    Examples:
        >>> model = peft.get_peft_model(base_model, peft.LoraConfig(r=16))
        >>> print(tsugi_kpool.use_backend(model))
    """
    if backend not in BACKENDS:
        raise ValueError(f"use_backend: backend is {backend!r}, expected one of {', '.join(map(repr, BACKENDS))}")
    for name, value in dict(packing=packing, logits=logits, prepack=prepack, graphs=graphs).items():
        if not isinstance(value, bool | None):
            raise TypeError(f"use_backend: {name} is {value!r}, expected True, False or None")
    options = Options(packing, logits, _read_int8(int8), graphs)
    if model is None and prepack:
        raise ValueError("use_backend: prepack is True, which needs a model")
    if model is None:
        return injection.set_default(backend, options)
    if not isinstance(model, nn.Module):
        hint = f"; write use_backend(model, {model!r})" if model in BACKENDS else ""
        raise TypeError(f"use_backend: model is a {type(model).__name__}, expected a torch.nn.Module{hint}")

    tuner_layers = inspection.find_tuner_layers(model)
    layers = [layer for layer in tuner_layers if layer.is_lora]
    undo = _make_undo(model)
    if backend == "peft":
        for module in swapped_layers(model):
            restore_layer(module)
        set_prepacked(model, False)
        injection.set_mark(model, backend)
        return BackendReport(model, backend, inspect_model, undo)

    injection.patch_replace_module()
    accelerated, unsupported = _select(layers, backend)
    for module in accelerated:
        calls = module.__dict__.get(CALLS)
        if calls is None or calls.shared:
            calls = Calls()
        calls.strict = backend == "tsugi"
        swap_layer(module, calls)
    injection.set_mark(model, backend)
    may_be_merged = not tuner_layers and isinstance(model, GenerationMixin)
    is_teacher = not tuner_layers and _is_frozen_model(model)
    if not (layers or is_teacher or merged.is_merged(model)):
        warn_user(_no_lora_warning(model, tuner_layers, may_be_merged))
    for message in () if ops.is_pure_python() else _describe(unsupported):
        warn_user(f"tsugi_kpool leaves LoRA layers to PEFT: {message}")
    if fault := _unexpected_fault(accelerated):
        warn_user(f"tsugi_kpool computes LoRA layers with torch's matmuls: {fault}")
    if layers or may_be_merged or is_teacher or prepack or options != NOT_GIVEN:
        injection.swap_other_layers(model)
    if options != NOT_GIVEN:
        _set_options(model, options)
    if prepack is not None:
        set_prepacked(model, prepack)
    if accelerated and (slow := _slow_training_warning(model)) is not None and slow not in warned:
        warned.add(slow)
        warn_user(slow)
    warned.update(unsupported)
    return BackendReport(model, backend, inspect_model, undo)


def _is_frozen_model(model: nn.Module) -> bool:
    """Return whether this is a model of transformers that is not trained, such as a teacher or a reward model."""
    has_transformer = any(isinstance(module, PreTrainedModel) for module in model.modules())
    return has_transformer and not any(parameter.requires_grad for parameter in model.parameters())


def _read_int8(value: object) -> Int8 | None:
    if isinstance(value, bool):
        return "backward" if value else "off"
    if value is None or (isinstance(value, str) and value in precision.SETTINGS):
        return cast("Int8 | None", value)
    expected = ", ".join(map(repr, precision.SETTINGS))
    raise ValueError(f"use_backend: int8 is {value!r}, expected one of {expected}, True, False or None")


def _select(layers: list[TunerLayer], backend: str) -> tuple[list[nn.Module], dict[str, list[str]]]:
    """Return the layers to accelerate, and the names of the others by reason."""
    unsupported: dict[str, list[str]] = {}
    accelerated = []
    for layer in layers:
        reason = unsupported_reason(layer.module, layer.inside_attention)
        if reason is None and backend == "tsugi":
            plan = inspection.read_plan(layer.module)[1]
            reason = str(plan) if isinstance(plan, Refusal) and not is_idle(plan) else None
        if reason is None:
            accelerated.append(layer.module)
        else:
            unsupported.setdefault(reason, []).append(layer.name)

    if backend == "tsugi" and unsupported:
        raise RuntimeError(
            f'use_backend(model, "tsugi") cannot accelerate {len(layers) - len(accelerated)} of {len(layers)} layers: '
            + "; ".join(_describe(unsupported))
        )
    return accelerated, unsupported


def _describe(unsupported: dict[str, list[str]]) -> list[str]:
    return [f"{reason} ({len(names)}, first {names[0]!r})" for reason, names in unsupported.items()]


def _unexpected_fault(layers: list[nn.Module]) -> str | None:
    """Return why the kernels have failed on a GPU of these layers, unless it is simply older than they need."""
    faults = filter(None, map(inspection.kernel_fault, layers))
    return next((fault for fault in faults if NO_CODE not in fault), None)


def _set_options(model: nn.Module, options: Options) -> None:
    backbones = [backbone for backbone in find_backbones(model) if CALLS in backbone.__dict__]
    if options.packing is not None or options.logits is not None:
        for backbone in backbones:  # which counts its passes, and warns, anew
            swap_layer(backbone, DecoderCalls(vars(backbone)[CALLS].options))
    for layer in swapped_layers(model):
        replay.release(layer)
        calls = vars(layer)[CALLS]
        if not calls.shared:
            calls.options = options.over(calls.options)

    name = type(model).__name__
    if options.packing and not backbones:
        warn_user(f"use_backend: packing=True has no effect: this {name} has no decoder or encoder of transformers")
    if options.logits is False and not find_heads(model, [*filter(is_decoder, backbones)]):
        warn_user(f"use_backend: logits=False has no effect: this {name} has no causal LM with a known decoder")


_LARGE = 2**22  # weight elements from which a slow matmul dominates the step


def _slow_training_warning(model: nn.Module) -> str | None:
    """Return a warning if a large layer is fully trained in a dtype whose matmul is slow on this CPU."""
    for name, layer in frozen_layers(model):
        if isinstance(layer, nn.Linear):  # which then multiplies in float32
            continue
        weight = max(frozen_weights(layer), key=Tensor.numel, default=None)
        if weight is not None and is_slow_in_torch(weight) and weight.requires_grad and weight.numel() >= _LARGE:
            dtype = dtype_name(weight.dtype)
            return (
                f"use_backend: {name.removeprefix('base_model.model.')!r} is trained in {dtype}, whose matmul is slow on "
                "this CPU and may dominate the step time. Load the model in float32: from_pretrained(..., dtype=torch.float32)"
            )
    return None


def _make_undo(model: nn.Module) -> Callable[[], None]:
    """Return a function that restores the current backend of every layer."""
    reference, mark_before = weakref.ref(model), injection.get_mark(model)
    was_prepacked = is_prepacked(model)
    before: weakref.WeakKeyDictionary[nn.Module, tuple[Calls, bool, Options]] = weakref.WeakKeyDictionary()
    for layer in swapped_layers(model):
        calls = layer.__dict__[CALLS]
        before[layer] = calls, calls.strict, calls.options

    def undo() -> None:
        model = reference()
        if model is None:
            return
        for layer in swapped_layers(model):
            if layer not in before:
                restore_layer(layer)
        for layer, (calls, strict, options) in before.items():
            calls.strict = strict
            calls.options = options
            swap_layer(layer, calls)
        injection.set_mark(model, mark_before)
        if is_prepacked(model) != was_prepacked:
            set_prepacked(model, was_prepacked)

    return undo


def _no_lora_warning(model: nn.Module, others: list[TunerLayer], may_be_merged: bool) -> str:
    """Return the warning for a model without LoRA layers. ``others`` are its layers of other PEFT methods."""
    effect = "only its other layers are accelerated" if may_be_merged else "there is nothing to accelerate"
    message = (
        f"use_backend: this {type(model).__name__} has no LoRA layer, so {effect}. Call use_backend "
        "after get_peft_model(model, LoraConfig(...)). LoRA layers that PEFT adds to this model later will be covered."
    )
    if kinds := Counter(inspection.short_name(layer.module) for layer in others):
        message += f" Its PEFT layers are not LoRA: {', '.join(f'{n} x {kind}' for kind, n in kinds.items())}."
    return message
