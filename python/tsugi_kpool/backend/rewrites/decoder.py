"""The forward pass of a transformers decoder, on a packed batch wherever that gives the same results."""

import contextlib
import functools
from typing import Any

import numpy as np
import torch
from torch import Tensor
from transformers import PreTrainedModel
from transformers.utils import ModelOutput

from ...ops.autograd import must_be_composed
from ..calls import CALLS, DecoderCalls
from ..plan import is_capturing, original_class
from . import attention, generation, last_layer
from .arguments import parameters_of
from .callers import Caller, caller_of
from .decisions import BackboneDecisions, decide_backbone, latest_decisions
from .layout import Layout, upload
from .packing import NOT_PADDING, Batch, CallForm, Inputs, run_packed, tokens_of
from .provenance import hooks_of
from .recompute import dropping_results

_INPUTS = ("input_ids", "inputs_embeds", "attention_mask", "position_ids")
#: Arguments that pass through a decoder, and that SDPA ignores.
_UNUSED = (
    "labels",
    "shift_labels",
    "num_items_in_batch",
    "logits_to_keep",
    "cu_seq_lens_q",
    "cu_seq_lens_k",
    "seq_idx",
)
#: Outputs that would have the packed shape, or that would be copies outside the loss's graph.
_OUTPUTS = ("output_attentions", "output_hidden_states", "output_router_logits")
#: The share of the positions from which packing, or sharing prefixes, pays for its copies on a GPU.
_MIN_SAVING = 0.1

_GENERATES = "the pass generates with a cache"
REPLICA = "the model is a replica of DataParallel"


def can_pack(decoder: PreTrainedModel) -> bool:
    """Return whether this decoder is accelerated, and packs token ids with a mask."""
    if CALLS not in vars(decoder):
        return False
    return not isinstance(decide_backbone(decoder, decoder.device).packing(decoder, CallForm()), str)


def run_decoder(decoder: PreTrainedModel, calls: DecoderCalls, inputs: Inputs) -> ModelOutput:
    caller = caller_of(decoder)
    run = functools.partial(_run, decoder, calls, inputs, caller)
    return run() if caller is None or caller.intercept is None else caller.intercept(run)


def _run(decoder: PreTrainedModel, calls: DecoderCalls, inputs: Inputs, caller: Caller | None) -> ModelOutput:
    forward = functools.partial(original_class(decoder).forward, decoder)
    tokens = tokens_of(inputs)
    if tokens is None and not vars(decoder).get("_is_replica"):  # a model of images or sound
        calls.rewrites = decide_backbone(decoder, decoder.device).outcomes
    if type(tokens) is not Tensor or tokens.ndim < 2 or tokens.shape[1] < 2:  # such as a step of generation
        return _generate(decoder, inputs) or forward(**inputs)

    positions = tokens.shape[:2].numel()
    if vars(decoder).get("_is_replica"):  # it is built anew for each pass, and has no parameters
        count_fallback(calls, REPLICA, positions)
        return forward(**inputs)

    # With packing=True, the batch may stay on the host, where it is packed without waiting for a GPU.
    device = decoder.device if calls.packing and decoder.device.type != "meta" else tokens.device
    decisions = decide_backbone(decoder, device)
    calls.rewrites = decisions.outcomes
    layout = _refuse_call(decoder, calls, inputs) or _plan(decoder, calls, decisions, inputs, caller, device)

    # On a GPU, hooks on every saved tensor would cost too much host time. There, only the MLPs drop their products.
    with dropping_results() if decisions.recomputes and device.type == "cpu" else contextlib.nullcontext():
        if isinstance(layout, str):
            count_fallback(calls, layout, positions)
            on_device = {name: upload(inputs[name], device) for name in _INPUTS if type(inputs.get(name)) is Tensor}
            return forward(**inputs | on_device)
        calls.count(len(layout.kept), positions)
        narrow = last_layer.narrowed(decoder, _selection(decoder, decisions, inputs, caller, layout))
        output = run_packed(functools.partial(original_class(decoder).forward, narrow), inputs, layout)

    if not (caller and caller.hides_the_rest):
        watch_padding(output.last_hidden_state, layout, calls)
    return output if _option(decoder, inputs, "return_dict") else output.to_tuple()


def _generate(decoder: PreTrainedModel, inputs: Inputs) -> ModelOutput | None:
    """Return the output of a step of generation, or None to leave it to the model."""
    if torch.is_grad_enabled() or not (generation.is_known(decoder) and attention.has_kernel(decoder.device)):
        return None
    if (cache := generation.cache_of(inputs)) is None or not cache.get_seq_length():  # a prompt of one token
        decide_backbone(decoder, decoder.device)
    decisions = latest_decisions(decoder)
    if not (decisions and decisions.on_cpu and generation.is_step(decoder, inputs)):
        return None

    has_other_outputs = any(_option(decoder, inputs, name) not in (None, False) for name in _OUTPUTS)
    if has_other_outputs or not (_option(decoder, inputs, "use_cache") and _option(decoder, inputs, "return_dict")):
        return None

    wrap = decisions.for_generation(decoder)
    if isinstance(wrap, str) or (hidden := generation.step(decoder, inputs)) is None:
        return None
    return wrap(hidden, cache)


def count_fallback(calls: DecoderCalls, reason: str, positions: int) -> None:
    calls.count(reason, positions)
    if calls.packing and reason != _GENERATES:
        calls.warn(f"use_backend: packing=True has no effect: {reason}")


def _option(decoder: PreTrainedModel, inputs: Inputs, name: str) -> Any:
    return getattr(decoder.config.get_text_config(), name, None) if inputs.get(name) is None else inputs[name]


def _refuse_call(decoder: PreTrainedModel, calls: DecoderCalls, inputs: Inputs) -> str | None:
    if calls.packing is False:
        return "packing is False"
    if is_capturing():
        return "the pass is captured in a CUDA graph"
    if any(inputs.get(name) is not None for name in ("cache", "past_key_values")) and not torch.is_grad_enabled():
        return _GENERATES

    # The config asks for a cache by default, which training does not need.
    drops_cache = calls.packing and decoder.training and not inputs.get("use_cache")
    if _option(decoder, inputs, "use_cache") and not drops_cache:
        return "the pass returns a cache; pass use_cache=False"
    return refuse_arguments(decoder, inputs, _INPUTS)


def refuse_arguments(decoder: PreTrainedModel, inputs: Inputs, known: tuple[str, ...]) -> str | None:
    """Return why a call cannot be packed because of its outputs, its shapes, or a tensor that is not ``known``."""
    for name in _OUTPUTS:
        if _option(decoder, inputs, name) not in (None, False):
            return f"the pass has {name}"
    for name, value in inputs.items():
        if not isinstance(value, int | None) and name not in known and name not in _UNUSED:
            return f"the pass has {name}"
    return _refuse_shapes(inputs)


def _refuse_shapes(inputs: Inputs) -> str | None:
    tokens, mask, positions = tokens_of(inputs), inputs.get("attention_mask"), inputs.get("position_ids")
    shape = tokens.shape[:2]
    if tokens.is_meta or (mask is not None and not (type(mask) is Tensor and mask.shape == shape)):
        return NOT_PADDING
    if positions is not None and positions.shape not in (shape, (1, shape[1])):
        return f"position_ids has the shape {list(positions.shape)}"
    return None


def _plan(
    decoder: PreTrainedModel,
    calls: DecoderCalls,
    decisions: BackboneDecisions,
    inputs: Inputs,
    caller: Caller | None,
    device: torch.device,
) -> Layout | str:
    """Return the layout of a batch, or the reason to leave it padded."""
    if decisions.no_packing:  # before the batch is read, which waits for a GPU
        return decisions.no_packing

    batch = Batch(inputs)
    isolated = _padding_read(batch, calls, caller)
    if isinstance(isolated, str):
        return isolated
    if reason := _refuse_batch(decoder, inputs, batch):
        return reason

    form = _form_of(decoder, decisions, inputs)
    layout = batch.layout(device, not decisions.has_dropout, isolated)
    if 0 < layout.shared < _MIN_SAVING * len(layout.kept) and not attention.has_kernel(device):
        layout = batch.layout(device, False, isolated)
    if not (calls.packing or _pays_off(layout, bool(form.windows))):
        return "packing would save too little"

    verdict = decisions.packing(decoder, form)
    if isinstance(verdict, str):
        return verdict
    if isolated.any() and not verdict.computes_left_padding:
        return "a label or a pooler reads left padding"
    return layout if verdict.shares_prefixes or decisions.has_dropout else batch.layout(device, False, isolated)


def _selection(
    decoder: PreTrainedModel, decisions: BackboneDecisions, inputs: Inputs, caller: Caller | None, layout: Layout
) -> last_layer.Selection | None:
    """Return the tokens that the last layer must compute, or None for all. On a GPU, it would cost host time."""
    if not (decisions.on_cpu and caller and caller.hides_the_rest) or caller.read is None or hooks_of(decoder):
        return None
    verdict = decisions.packing(decoder, _form_of(decoder, decisions, inputs))
    is_equal = not isinstance(verdict, str) and verdict.narrows_last_layer
    return last_layer.select(layout, caller.read.cpu().numpy()) if is_equal else None


def _padding_read(batch: Batch, calls: DecoderCalls, caller: Caller | None) -> np.ndarray | str:
    """Return the left padding that must be computed, or why all padding must."""
    padding = ~batch.real
    if not padding.any():
        return padding
    if not (calls.packing or (caller and caller.hides_the_rest)):
        return "the caller may read the outputs of padding; pass packing=True to use_backend"
    if caller is None:
        return np.zeros_like(padding)

    if caller.read is None or caller.read.shape != padding.shape:
        return "the model's head may read the outputs of padding"
    read = padding & caller.read.cpu().numpy()
    return "a label or a pooler reads right padding" if (read & ~batch.leading).any() else read


def _refuse_batch(decoder: PreTrainedModel, inputs: Inputs, batch: Batch) -> str | None:
    has_joined_sequences = batch.starts.sum(1).max() > 1
    if not batch.real.any() or (has_joined_sequences and inputs.get("attention_mask") is not None):
        return NOT_PADDING
    # transformers separates such sequences only in a pass without a cache.
    if has_joined_sequences and _option(decoder, inputs, "use_cache"):
        return "position_ids jump in a pass with a cache; pass use_cache=False"

    rope = str(getattr(decoder.config.get_text_config(), "rope_parameters", None))
    if batch.positions[batch.real].max() != batch.positions.max() and ("dynamic" in rope or "longrope" in rope):
        return "the model's RoPE depends on the padded length"
    return None


def _pays_off(layout: Layout, has_window: bool) -> bool:
    """A packed pass also gains where the padded one needs a mask: for joined sequences, padding or a window."""
    if len(layout.sequences) > len(layout.source):
        return True
    saving = 1 - len(layout.kept) / layout.source.size
    if not attention.has_kernel(layout.device):
        return saving >= _MIN_SAVING
    has_padding = sum(map(len, layout.sequences)) < layout.source.size
    return saving > 0 or has_padding or has_window


def _form_of(decoder: PreTrainedModel, decisions: BackboneDecisions, inputs: Inputs) -> CallForm:
    # Other scalars, such as a step counter, only pass through the decoder.
    known = {"is_causal", *parameters_of(original_class(decoder).forward)} - {"return_dict"}
    options = {name: value for name, value in inputs.items() if name in known and isinstance(value, int)}
    options["use_cache"] = bool(_option(decoder, inputs, "use_cache"))
    embeddings = inputs.get("inputs_embeds")
    return CallForm(
        has_mask=inputs.get("attention_mask") is not None,
        has_positions=inputs.get("position_ids") is not None,
        width=None if embeddings is None else embeddings.shape[-1],
        options=tuple(sorted(options.items())),
        windows=tuple(window for window in decisions.windows if window < tokens_of(inputs).shape[1]),
    )


def watch_padding(hidden: Tensor, layout: Layout, calls: DecoderCalls) -> None:
    """Warn if a loss that the model does not know of sends a gradient to padding that was not computed."""
    skipped = np.flatnonzero(layout.source == len(layout.kept))
    if not (len(skipped) and hidden.requires_grad):
        return

    def check(grad: Tensor | None) -> None:
        if grad is None or must_be_composed(grad, None):
            return
        at_padding = grad.flatten(0, 1).index_select(0, upload(skipped, grad.device))
        if at_padding.nan_to_num_(0, 0, 0).any():
            calls.warn(
                "use_backend: the loss reads padded positions, whose hidden states are zero with packing=True, so it "
                "differs from PEFT's. Mask those positions, or leave out packing=True."
            )

    hidden.register_hook(check)
