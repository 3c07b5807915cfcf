"""Chooses how one batch is packed (``packing/``), from what its caller reads and from what the probes have shown."""

import dataclasses
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
import torch
from transformers import PreTrainedModel

from ..core.calls import CALLS, DecoderCalls
from ..core.plan import has_hooks, original_class
from ..core.refusal import Refusal
from .backbones import is_decoder
from .base.arguments import Inputs, parameters_of
from .base.boundaries import has_boundaries
from .base.callers import Caller
from .base.layout import Layout
from .decisions import BackboneDecisions, decide_backbone
from .layers import attention, flash
from .packing import last_layer, masks
from .packing.batch import (
    NOT_PADDING,
    ODD_POSITIONS,
    TOKEN_TYPES,
    Batch,
    marks_padding,
    option,
    other_inputs,
    refuse_masked_tokens,
    tokens_of,
)
from .packing.forms import CallForm
from .packing.verification import Packing
from .probing.copies import Replacements, can_replace
from .probing.trainers import refuse_caller
from .table import GRAPHS, LAST_LAYER, PACKED_ROW, PACKING, last_block_of

NO_PADDING = Refusal("the batch has no padding")
TOO_LITTLE = Refusal("packing would save too little")
#: The share of the positions from which packing pays for its copies: around each block, or on a GPU.
_MIN_SAVING = 0.1


class Plan(NamedTuple):
    packing: Packing
    layout: Layout


def can_pack(backbone: PreTrainedModel) -> bool:
    """Return whether this backbone is accelerated, and packs token ids with a mask into one row."""
    if CALLS not in vars(backbone):
        return False
    decisions = decide_backbone(backbone, backbone.device).decisions
    ids = torch.ones(1, 1, device="cpu")
    inputs = {"input_ids": ids, "attention_mask": ids, "use_cache": False}
    return not isinstance(decisions.packed_row(backbone, _form_of(backbone, decisions, inputs)), Refusal)


class Planner:
    """Plans one call of a backbone."""

    def __init__(
        self,
        backbone: PreTrainedModel,
        decisions: BackboneDecisions,
        inputs: Inputs,
        caller: Caller | None,
        device: torch.device,
    ):
        self._backbone, self._decisions, self._inputs = backbone, decisions, inputs
        self._caller, self._device = caller, device
        self._calls: DecoderCalls = vars(backbone)[CALLS]
        self._form = _form_of(backbone, decisions, inputs)

    def plan(self) -> Plan | Refusal:
        """Return how to pack the batch, or the reason to leave it padded."""
        # These come before the batch is read, which waits for a GPU.
        if reason := PACKING.decline(self._backbone, self._calls, self._inputs, self._form.is_decoder):
            return reason
        is_usual = self._form.is_causal and not self._decisions.no_packed_row
        if reason := self._decisions.no_packing or (None if is_usual else self._refuse_device()):
            return reason

        batch = Batch(self._inputs, self._form.is_causal)
        if reason := self._refuse_batch(batch):
            return reason
        isolated = self._padding_read(batch)
        if isinstance(isolated, Refusal):
            return isolated

        in_row = self._in_row(batch, isolated)
        if in_row == TOO_LITTLE:
            return in_row
        plan = self._in_blocks(batch, isolated) if isinstance(in_row, Refusal) else in_row
        if not isinstance(plan, Refusal):
            PACKED_ROW.count(self._backbone, in_row if isinstance(in_row, Refusal) else None)
        return plan

    def narrowing(self, plan: Plan) -> Replacements:
        """Return what lets the last layer compute only the tokens that are read. On a GPU, it would cost host time."""
        if (read := self._read_of_last_layer()) is None:
            return {}

        reason = LAST_LAYER.decline(plan.layout, read) or LAST_LAYER.verify(plan.packing)
        LAST_LAYER.count(self._backbone, reason)
        return {} if reason else last_layer.narrowing(last_block_of(self._backbone), plan.layout, read)

    def skipped(self, plan: Plan, is_narrowed: bool) -> np.ndarray:
        """Return the positions [rows, length] whose outputs are not the model's own."""
        read = self._only_read() if is_narrowed else None
        return plan.layout.source == len(plan.layout.kept) if read is None else last_layer.skipped(plan.layout, read)

    def first_tokens(self, plan: Plan | Refusal) -> Iterator[np.ndarray]:
        """Yield which tokens begin a sequence: in the padded batch, the packed one, and its part that is read."""
        if not marks_padding(self._inputs):
            return
        batch = Batch(self._inputs, self._form.is_causal)
        # Left padding attends to no token either, and a label may read its end.
        is_first = batch.starts | (batch.leading & np.roll(batch.starts, -1, 1))
        yield is_first
        if isinstance(plan, Refusal):
            return

        is_first = is_first.ravel()[plan.layout.kept]
        yield is_first
        read = self._only_read()
        if read is not None and not LAST_LAYER.decline(plan.layout, read):
            yield is_first[np.unique(plan.layout.source[read])]

    def _only_read(self) -> np.ndarray | None:
        """Return the positions outside of which no output reaches anybody, if those are known."""
        caller = self._caller
        if self._decisions.on_cpu and caller and caller.hides_the_rest and caller.read is not None:
            return caller.read.cpu().numpy()
        return None

    def _read_of_last_layer(self) -> np.ndarray | None:
        """Like :meth:`_only_read`, but None if the last layer's block cannot be replaced."""
        read = self._only_read()
        if read is None or not LAST_LAYER.matches(self._backbone) or has_hooks(self._backbone):
            return None
        return read if can_replace(self._backbone, last_block_of(self._backbone)) else None

    def refuse_graph(self, plan: Plan) -> Refusal | None:
        """Return why this pass is eager whatever the model's state, or None."""
        reason = GRAPHS.decline(self._backbone, self._inputs, plan.layout)
        if reason is None and not (self._form.is_decoder and self._form.is_causal and plan.packing.is_one_call):
            return Refusal("the model does not take its batch as one packed row of a causal decoder")
        return reason

    def _gains_from(self, layout: Layout) -> bool:
        """Even a batch without padding may gain: from a graph, or if the last layer can skip its prompt."""
        if _pays_off(layout, bool(self._form.windows)) or not GRAPHS.decline(self._backbone, self._inputs, layout):
            return True
        read = self._read_of_last_layer()
        return read is not None and LAST_LAYER.decline(layout, read) is None

    def _refuse_device(self) -> Refusal | None:
        """Encoders and blocks may be bound by a GPU's launches, to which packing adds."""
        if self._decisions.on_cpu or self._calls.options.packing:
            return None
        return Refusal(
            "without the CPU's kernels, this pass is packed only on request", "pass packing=True to use_backend"
        )

    def _refuse_batch(self, batch: Batch) -> Refusal | None:
        if not batch.has_usual_positions:
            return ODD_POSITIONS
        if self._decisions.has_flash and not batch.is_split_as_by_flash:
            return Refusal("FlashAttention separates the sequences elsewhere than position_ids do")
        if not self._form.is_decoder:
            if batch.real.all() and self._only_read() is None:
                return NO_PADDING
            return None if batch.real[:, 0].all() else Refusal("a row begins with padding, which a pooler reads")

        # transformers separates such sequences only in a pass without a cache.
        if batch.is_joined and option(self._backbone, self._inputs, "use_cache"):
            return Refusal("position_ids jump in a pass with a cache", "pass use_cache=False")
        return None if batch.real.any() else NOT_PADDING

    def _padding_read(self, batch: Batch) -> np.ndarray | Refusal:
        """Return the left padding that must be computed, or why all padding must."""
        padding, caller = ~batch.real, self._caller
        is_hidden = caller is not None and caller.hides_the_rest
        nothing = np.zeros_like(padding)
        if not padding.any() or (is_hidden and not self._form.is_decoder):
            return nothing
        if not (self._calls.options.packing or is_hidden):
            return self._refuse_caller()

        if caller is None or not self._form.is_decoder:  # no labels tell which positions are read
            if reason := refuse_masked_tokens(self._backbone, self._inputs, padding, self._form.is_decoder):
                return reason
        if caller is None:
            return nothing

        if caller.read is None or caller.read.shape != padding.shape:
            return Refusal("the model's head may read the outputs of padding")
        read = padding & caller.read.cpu().numpy()
        return Refusal("a label or a pooler reads right padding") if (read & ~batch.leading).any() else read

    def _refuse_caller(self) -> Refusal:
        reason = "the caller may read the outputs of padding"
        if self._backbone.training and torch.is_grad_enabled() and (cause := refuse_caller()):
            reason = f"{reason}: {cause}"
        return Refusal(reason, "pass packing=True to use_backend")

    def _in_row(self, batch: Batch, isolated: np.ndarray) -> Plan | Refusal:
        decisions, device = self._decisions, self._device
        if reason := decisions.no_packed_row or PACKED_ROW.decline(self._backbone, self._inputs, batch, self._form):
            return reason
        if decisions.has_flash and (reason := flash.verify(self._backbone.config.get_text_config(), device)):
            return reason

        layout = batch.row_layout(device, not decisions.has_dropout, isolated)
        if 0 < layout.shared < _MIN_SAVING * len(layout.kept) and not decisions.on_cpu:
            layout = batch.row_layout(device, False, isolated)
        must_gain = self._form.is_decoder and not self._calls.options.packing
        if must_gain and not self._gains_from(layout):
            return TOO_LITTLE

        form = self._form
        if form.is_recurrent and has_boundaries(self._inputs):  # its sequences must equal separate rows
            form = dataclasses.replace(form, has_mask=True)
        packing = decisions.packed_row(self._backbone, form)
        if isinstance(packing, Refusal):
            return packing
        if reason := decisions.refuse_masks(self._backbone, form, batch.real.shape[1]):
            return reason
        if isolated.any() and not packing.computes_left_padding:
            return Refusal("a label or a pooler reads left padding")
        if not (packing.shares_prefixes or decisions.has_dropout):
            layout = batch.row_layout(device, False, isolated)
        return Plan(packing, layout)

    def _in_blocks(self, batch: Batch, isolated: np.ndarray) -> Plan | Refusal:
        decisions = self._decisions
        if reason := self._refuse_device():
            return reason
        if decisions.is_recurrent and has_boundaries(self._inputs):
            return TOO_LITTLE

        # Equal token ids may stand for different images.
        is_text = not (other_inputs(self._inputs) or batch.has_token_types)
        may_share = is_text and not (decisions.has_dropout or decisions.is_sparse or decisions.may_look_ahead)
        if _saving_of(batch.block_layout(self._device, may_share, batch.real)) < _MIN_SAVING:
            return TOO_LITTLE
        packing = decisions.packed_blocks(self._backbone, self._form)
        if isinstance(packing, Refusal):
            return packing

        # Padding may attend to its whole row.
        whole_rows = batch.has_inner_padding & (decisions.is_sparse or not packing.skips_left_padding)
        whole_rows |= isolated.any(1) & (not packing.computes_left_padding)
        whole_rows |= batch.has_gap
        computed = batch.real | isolated | whole_rows[:, None]
        layout = batch.block_layout(self._device, may_share and packing.shares_prefixes, computed)
        if _saving_of(layout) >= _MIN_SAVING:
            return Plan(packing, layout)
        if batch.has_gap.any():
            return NOT_PADDING
        return (
            Refusal("the model or a label reads left padding", "pad on the right") if whole_rows.any() else TOO_LITTLE
        )


def _saving_of(layout: Layout) -> float:
    return 1 - len(layout.kept) / layout.source.size


def _pays_off(layout: Layout, has_window: bool) -> bool:
    """A packed pass also gains where the padded one needs a mask: for joined sequences, padding or a window."""
    if len(layout.sequences) > len(layout.source):
        return True
    if not attention.has_kernel(layout.device):
        return _saving_of(layout) >= _MIN_SAVING
    has_padding = sum(map(len, layout.sequences)) < layout.source.size
    return _saving_of(layout) > 0 or has_padding or has_window


def _form_of(backbone: PreTrainedModel, decisions: BackboneDecisions, inputs: Inputs) -> CallForm:
    # Other scalars, such as a step counter, only pass through the backbone.
    known = {"is_causal", "output_router_logits", *parameters_of(original_class(backbone).forward)}
    known -= {"return_dict", "logits_to_keep", "use_cache"}
    options = {name: value for name, value in inputs.items() if name in known and isinstance(value, int)}
    if decodes := is_decoder(backbone):
        options["use_cache"] = bool(option(backbone, inputs, "use_cache"))

    # The comparison of the masks shows that the other windows have no effect at this length.
    length = tokens_of(inputs).shape[1]
    reached = [window for window in decisions.windows if window < length or length > masks.LONGEST]
    embeddings = inputs.get("inputs_embeds")
    return CallForm(
        has_mask=inputs.get("attention_mask") is not None,
        has_positions=inputs.get("position_ids") is not None,
        token_types=tuple(name for name in TOKEN_TYPES if inputs.get(name) is not None),
        width=None if embeddings is None else embeddings.shape[-1],
        options=tuple(sorted(options.items())),
        # A bidirectional layer's window is one more than its config's.
        windows=tuple(window for window in decisions.windows if window in reached or window - 1 in reached),
        is_decoder=decodes,
        is_causal=decodes and not decisions.is_bidirectional and option(backbone, inputs, "is_causal") is not False,
        is_recurrent=decisions.is_recurrent,
    )
