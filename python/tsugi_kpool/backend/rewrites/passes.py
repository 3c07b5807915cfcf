"""The forward pass of a decoder or an encoder of transformers: packed, as a fused step of generation, or as it is."""

import contextlib
import functools

import numpy as np
import torch
from torch import Tensor, nn
from transformers import PreTrainedModel
from transformers.utils import ModelOutput

from ..core import sharding
from ..core.calls import CALLS, DecoderCalls
from ..core.plan import is_capturing, original_class
from ..core.recompute import dropping_results
from ..core.refusal import Refusal
from ..frozen import balancing
from .backbones import is_decoder
from .base import small_passes
from .base.arguments import Inputs, parameters_of
from .base.boundaries import has_boundaries
from .base.callers import Caller, caller_of, calling
from .base.layout import Layout
from .base.outer_call import note_backbone
from .base.rewrite import NOT_NEEDED, REPLICA, TOO_SMALL, Rewrite
from .decisions import decide_backbone, latest_decisions
from .generation import step
from .graphs import replay
from .layers import attention
from .other_models import suggest_other_models
from .packing import skipped
from .packing.batch import GENERATES, INPUTS, for_packing, on_device, option, tokens_of
from .planning import NO_PADDING, TOO_LITTLE, Planner
from .reading import caller_without_head
from .table import GENERATION, GRAPHS, LAYER_NAMES, PACKING

#: With these, ``packing=True`` has nothing to gain.
_HARMLESS = (GENERATES, NO_PADDING, TOO_LITTLE, TOO_SMALL)


def run_backbone(backbone: PreTrainedModel, calls: DecoderCalls, inputs: Inputs) -> ModelOutput:
    caller = caller_of(backbone)
    if caller is None and calls.options.packing is None and (caller := caller_without_head(backbone, inputs)):
        with calling(caller):
            return _run(backbone, calls, inputs, caller)

    run = functools.partial(_run, backbone, calls, inputs, caller)
    return run() if caller is None or caller.intercept is None else caller.intercept(run)


def _run(backbone: PreTrainedModel, calls: DecoderCalls, inputs: Inputs, caller: Caller | None) -> ModelOutput:
    forward = functools.partial(original_class(backbone).forward, backbone)
    tokens, decodes = tokens_of(inputs), is_decoder(backbone)
    is_replica = vars(backbone).get("_is_replica")  # which is built anew for each pass, and has no parameters
    if type(tokens) is not Tensor or tokens.ndim < 2:  # such as in a model of images or sound
        note_backbone(calls)
        if not is_replica:
            decide_backbone(backbone, backbone.device)
        return forward(**inputs)
    if tokens.shape[1] < 2:
        return (_generate(backbone, inputs) if decodes else None) or forward(**inputs)

    positions = tokens.shape[:2].numel()
    if is_replica or (small_passes.current.is_small and not decodes):
        count_pass(backbone, REPLICA if is_replica else TOO_SMALL, positions)
        return forward(**inputs)

    # With packing=True, the batch may stay on the host, where it is packed without waiting for a GPU.
    device = backbone.device if calls.options.packing and backbone.device.type != "meta" else tokens.device
    modules, decisions = decide_backbone(backbone, device)
    if decisions.is_recurrent and torch.is_grad_enabled():
        _warn_of_leaking_state(calls, inputs)
    sharding.warn_if_gathered_in_parts(modules, calls)
    sharding.prevent_gaps_in_heap(backbone)
    suggest_other_models(backbone, calls)

    planner = Planner(backbone, decisions, inputs, caller, device)
    plan = planner.plan()
    count_pass(backbone, plan if isinstance(plan, Refusal) else plan.layout, positions)
    if balanced := balancing.running.balanced:
        for is_first in planner.first_tokens(plan):
            balanced.expect(is_first)

    # On a GPU, hooks on every saved tensor would cost too much host time. There, only the MLPs drop their products.
    drops_results = decodes and decisions.recomputes and device.type == "cpu"
    with dropping_results() if drops_results else contextlib.nullcontext():
        if isinstance(plan, Refusal):
            _warn_of_new_arguments(PACKING, backbone, inputs)
            replay.before_other_pass(backbone, device)
            return forward(**on_device(inputs, device))
        skipped.warn_of_read_padding(calls)
        narrowing = planner.narrowing(plan)
        packed = for_packing(inputs, decodes)
        eagerly = functools.partial(plan.packing.run, backbone, packed, plan.layout, narrowing)
        if reason := planner.refuse_graph(plan):
            replay.before_other_pass(backbone, device)
            output = eagerly()
        else:
            output, reason = replay.run(modules, decisions, packed, plan.layout, eagerly)
        GRAPHS.count(backbone, reason)

    _watch_skipped(output, planner.skipped(plan, is_narrowed=bool(narrowing)), calls, caller)
    return output if option(backbone, inputs, "return_dict") else output.to_tuple()


def _watch_skipped(output: ModelOutput, is_skipped: np.ndarray, calls: DecoderCalls, caller: Caller | None) -> None:
    if not (caller and caller.hides_the_rest):
        skipped.warn_of_gradients(output.last_hidden_state, is_skipped, calls)
    elif caller.is_guess:
        output["last_hidden_state"] = skipped.with_ones(output.last_hidden_state, is_skipped)
        skipped.forbid_gradients(output.last_hidden_state, is_skipped)
    elif output.last_hidden_state.is_cpu:  # where the check waits for nothing
        skipped.forbid_gradients(output.last_hidden_state, is_skipped)


def _generate(decoder: PreTrainedModel, inputs: Inputs) -> ModelOutput | None:
    """Return the output of a step of generation, or None to leave it to the model."""
    if torch.is_grad_enabled() or step.cache_of(inputs) is None or not attention.has_kernel(decoder.device):
        return None

    output = _fused_step(decoder, inputs)
    GENERATION.count(decoder, output if isinstance(output, Refusal) else None)
    return None if isinstance(output, Refusal) else output


def _fused_step(decoder: PreTrainedModel, inputs: Inputs) -> ModelOutput | Refusal:
    if not GENERATION.matches(decoder):
        return Refusal(f"no fused step for {type(decoder).__name__}")

    reason, decisions = GENERATION.decline(decoder, inputs), latest_decisions(decoder)
    if reason == NOT_NEEDED or not (decisions and decisions.on_cpu):  # such as for a prompt of one token
        decisions = decide_backbone(decoder, decoder.device).decisions
    if reason:
        _warn_of_new_arguments(GENERATION, decoder, inputs)
    return reason or decisions.refuse_generation(decoder) or step.run(LAYER_NAMES, decoder, inputs)


def _warn_of_leaking_state(calls: DecoderCalls, inputs: Inputs) -> None:
    """Reading the positions of a GPU waits for it, so only the first pass does that."""
    positions = inputs.get("position_ids")
    if type(positions) is not Tensor or inputs.get("attention_mask") is not None or has_boundaries(inputs):
        return
    may_read = positions.is_cpu or not (calls.positions or positions.is_meta or is_capturing())
    if may_read and positions.ndim == 2 and (positions.diff() < 0).any():
        calls.warn(
            "use_backend: position_ids restart within a row, but this model's recurrent layers carry their state from "
            "one sequence into the next, as they do in transformers. Pass seq_idx or cu_seq_lens_q too, for example "
            "with DataCollatorWithFlattening(return_seq_idx=True)."
        )


def _warn_of_new_arguments(rewrite: Rewrite, decoder: PreTrainedModel, inputs: Inputs) -> None:
    for name in parameters_of(original_class(decoder).forward):
        if name not in (*INPUTS, *step.INPUTS) and not isinstance(inputs.get(name), int | None):
            rewrite.warn_if_expected(decoder, Refusal(f"the decoder is called with {name}"))


def count_pass(backbone: nn.Module, outcome: Layout | Refusal, positions: int) -> None:
    """Count a pass that is packed into a layout, or that stays padded for a reason."""
    calls: DecoderCalls = vars(backbone)[CALLS]
    calls.positions += positions
    if isinstance(outcome, Layout):
        calls.computed += len(outcome.kept)
        calls.has_packed |= torch.is_grad_enabled()
        PACKING.count(backbone)
        note_backbone(calls)
        return

    calls.computed += positions
    PACKING.count(backbone, outcome)
    note_backbone(calls, None if outcome in _HARMLESS else outcome)
