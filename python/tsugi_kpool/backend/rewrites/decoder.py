"""The forward pass of a transformers decoder, on a packed batch wherever that gives the same results."""

import contextlib
import functools

import numpy as np
import torch
from torch import Tensor, nn
from transformers import Cache, PreTrainedModel
from transformers.utils import ModelOutput

from ...ops.autograd import must_be_composed
from ..calls import CALLS, DecoderCalls
from ..plan import has_hooks, original_class
from . import attention, generation, last_layer
from .arguments import Inputs, parameters_of
from .callers import Caller, caller_of
from .decisions import BackboneDecisions, decide_backbone, latest_decisions
from .layout import Layout, upload
from .packing import (
    GENERATES,
    INPUTS,
    NOT_PADDING,
    Batch,
    CallForm,
    option,
    refuse_masked_tokens,
    run_packed,
    tokens_of,
)
from .recompute import dropping_results
from .rewrite import REPLICA, Rewrite
from .table import GENERATION, LAST_LAYER, LLAMA, PACKING, feed_forward_of

#: The share of the positions from which packing, or sharing prefixes, pays for its copies on a GPU.
_MIN_SAVING = 0.1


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
        decide_backbone(decoder, decoder.device)
    if type(tokens) is not Tensor or tokens.ndim < 2 or tokens.shape[1] < 2:  # such as a step of generation
        return _generate(decoder, inputs) or forward(**inputs)

    positions = tokens.shape[:2].numel()
    if vars(decoder).get("_is_replica"):  # it is built anew for each pass, and has no parameters
        count_pass(decoder, REPLICA, positions)
        return forward(**inputs)

    # With packing=True, the batch may stay on the host, where it is packed without waiting for a GPU.
    device = decoder.device if calls.packing and decoder.device.type != "meta" else tokens.device
    decisions = decide_backbone(decoder, device)
    layout = _plan(decoder, calls, decisions, inputs, caller, device)
    count_pass(decoder, layout, positions, warns=layout != GENERATES)

    # On a GPU, hooks on every saved tensor would cost too much host time. There, only the MLPs drop their products.
    with dropping_results() if decisions.recomputes and device.type == "cpu" else contextlib.nullcontext():
        if isinstance(layout, str):
            on_device = {name: upload(inputs[name], device) for name in INPUTS if type(inputs.get(name)) is Tensor}
            return forward(**inputs | on_device)
        narrow = last_layer.narrowed(feed_forward_of, decoder, _selection(decoder, decisions, inputs, caller, layout))
        output = run_packed(functools.partial(original_class(decoder).forward, narrow), inputs, layout)

    if not (caller and caller.hides_the_rest):
        watch_padding(output.last_hidden_state, layout, calls)
    return output if option(decoder, inputs, "return_dict") else output.to_tuple()


def _generate(decoder: PreTrainedModel, inputs: Inputs) -> ModelOutput | None:
    """Return the output of a step of generation, or None to leave it to the model."""
    cache = generation.cache_of(inputs)
    if torch.is_grad_enabled() or cache is None or not attention.has_kernel(decoder.device):
        return None

    output = _fused_step(decoder, inputs, cache)
    GENERATION.count(decoder, output if isinstance(output, str) else None)
    return None if isinstance(output, str) else output


def _fused_step(decoder: PreTrainedModel, inputs: Inputs, cache: Cache) -> ModelOutput | str:
    if not GENERATION.matches(decoder):
        return f"no fused step for {type(decoder).__name__}"

    decisions = latest_decisions(decoder)
    if not (decisions and decisions.on_cpu and cache.get_seq_length()):  # such as for a prompt of one token
        decisions = decide_backbone(decoder, decoder.device)
    if reason := GENERATION.decline(decoder, inputs):
        _warn_of_new_arguments(GENERATION, decoder, inputs)
        return reason

    wrap = decisions.for_generation(decoder)
    if isinstance(wrap, str):
        return wrap
    hidden = generation.step(LLAMA, decoder, inputs, cache)
    return hidden if isinstance(hidden, str) else wrap(hidden, cache)


def _warn_of_new_arguments(rewrite: Rewrite, decoder: PreTrainedModel, inputs: Inputs) -> None:
    for name in parameters_of(original_class(decoder).forward):
        if name not in (*INPUTS, *generation.INPUTS) and not isinstance(inputs.get(name), int | None):
            rewrite.warn_if_expected(decoder, f"the decoder is called with {name}")


def count_pass(backbone: nn.Module, outcome: Layout | str, positions: int, warns: bool = True) -> None:
    """Count a pass that is packed into a layout, or that stays padded for a reason."""
    calls: DecoderCalls = vars(backbone)[CALLS]
    calls.positions += positions
    if isinstance(outcome, Layout):
        calls.computed += len(outcome.kept)
        PACKING.count(backbone)
        return

    calls.computed += positions
    PACKING.count(backbone, outcome)
    if calls.packing and warns:
        calls.warn(f"use_backend: packing=True has no effect: {outcome}")


def select_tokens(
    stack: nn.Module, layout: Layout, read: np.ndarray | None, is_equal: bool
) -> last_layer.Selection | None:
    """Return the tokens that the last layer of this stack must compute, or None for all."""
    if read is None or not LAST_LAYER.matches(stack):
        return None
    reason = LAST_LAYER.decline(layout, read) or LAST_LAYER.verify(is_equal)
    LAST_LAYER.count(stack, reason)
    return None if reason else last_layer.select(layout, read)


def _plan(
    decoder: PreTrainedModel,
    calls: DecoderCalls,
    decisions: BackboneDecisions,
    inputs: Inputs,
    caller: Caller | None,
    device: torch.device,
) -> Layout | str:
    """Return the layout of a batch, or the reason to leave it padded."""
    if reason := PACKING.decline(decoder, calls, inputs):
        _warn_of_new_arguments(PACKING, decoder, inputs)
        return reason
    if decisions.no_packing:  # before the batch is read, which waits for a GPU
        return decisions.no_packing

    batch = Batch(inputs)
    isolated = _padding_read(batch, calls, caller)
    if isinstance(isolated, str):
        return isolated
    if reason := _refuse_batch(decoder, inputs, batch, caller):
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
    if not (decisions.on_cpu and caller and caller.hides_the_rest) or caller.read is None or has_hooks(decoder):
        return None
    verdict = decisions.packing(decoder, _form_of(decoder, decisions, inputs))
    is_equal = not isinstance(verdict, str) and verdict.narrows_last_layer
    return select_tokens(decoder, layout, caller.read.cpu().numpy(), is_equal)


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


def _refuse_batch(decoder: PreTrainedModel, inputs: Inputs, batch: Batch, caller: Caller | None) -> str | None:
    has_joined_sequences = batch.starts.sum(1).max() > 1
    if not batch.real.any() or (has_joined_sequences and inputs.get("attention_mask") is not None):
        return NOT_PADDING
    # transformers separates such sequences only in a pass without a cache.
    if has_joined_sequences and option(decoder, inputs, "use_cache"):
        return "position_ids jump in a pass with a cache; pass use_cache=False"

    rope = str(getattr(decoder.config.get_text_config(), "rope_parameters", None))
    if batch.positions[batch.real].max() != batch.positions.max() and ("dynamic" in rope or "longrope" in rope):
        return "the model's RoPE depends on the padded length"
    if caller is None and not batch.real.all():  # no head tells which positions are read
        return refuse_masked_tokens(decoder, inputs, ~batch.real, "pad_token_id", "eos_token_id", "bos_token_id")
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
    options["use_cache"] = bool(option(decoder, inputs, "use_cache"))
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
