"""Compares a packed and a padded pass of a backbone's twin. Each probe raises :class:`Mismatch` if they differ."""

import contextlib
import functools
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor, nn
from transformers import PreTrainedModel
from transformers.utils import ModelOutput

from ...core.refusal import Refusal
from ..base.arguments import Inputs
from ..base.layout import Layout
from ..probing.copies import Path, Replacements, can_replace
from ..probing.probe import Mismatch, agree
from ..probing.twin import LowRankLinear, TwinBuilder
from . import blocks, last_layer, row
from .batch import Batch, for_packing
from .discovery import find_blocks, recording_calls
from .forms import TOLERANCE, CallForm, FarIntoTheRow, WithoutDropout, first_tokens_of, float_outputs, probe_batch

_DIFFERS = "the probe gave a different result: the model has its own positions, masks or layers, or reads the padding"
_PER_TOKEN = ("last_hidden_state", "router_logits")
_CPU = torch.device("cpu")
#: A twin's recurrence forgets quickly, so what it reads of the padding may be small.
_TOLERANCE_AFTER_PADDING = 1e-4
Run = Callable[[nn.Module, Inputs, Layout, Replacements], ModelOutput]
FindPath = Callable[[nn.Module], Path]


@dataclass(frozen=True)
class Packing:
    """How to run a packed pass, and what is shown to be equal beyond skipping the padding at the end of a row."""

    run: Run
    #: False with dropout, because each row must draw its own mask.
    shares_prefixes: bool
    skips_left_padding: bool
    #: Whether a position of left padding can be computed without the others.
    computes_left_padding: bool
    narrows_last_layer: bool
    #: Whether the model's own forward gets the packed row, and returns only its hidden states.
    is_one_call: bool = False


class _Comparison:
    """A twin, and its output for a padded batch."""

    def __init__(self, backbone: PreTrainedModel, form: CallForm, has_gap: bool):
        self.twin = TwinBuilder(form.windows).twin_of(backbone)
        self._form, self._inputs = form, probe_batch(backbone, form, has_gap)
        self.batch = Batch(self._inputs, form.is_causal)
        #: The left padding that predicts a row's first token.
        self.isolated = self.batch.leading & np.roll(self.batch.real, -1, 1)

    def run_padded(self) -> None:
        with WithoutDropout() as dropout:
            self._padded = self.twin.forward(**self._inputs, return_dict=True)
        if nested := [name for name, value in self._padded.items() if isinstance(value, Mapping) and value]:
            raise Mismatch(f"the model returns {nested[0]}")
        self.may_share = self._form.is_causal and not dropout.was_used

    def run_packed(self, run: Run, layout: Layout, parts: Replacements | None = None) -> ModelOutput:
        try:
            with WithoutDropout(), FarIntoTheRow(len(layout.kept)):
                return run(self.twin, for_packing(self._inputs, self._form.is_decoder), layout, parts or {})
        except Exception as error:
            raise Mismatch(
                "the probe failed on a packed batch: the model has attention or layers of its own"
            ) from error

    def agrees(self, packed: ModelOutput, positions: np.ndarray, tolerance: float = TOLERANCE) -> bool:
        """Compare the hidden states at these positions, and what a pooler makes of their rows."""
        for name in float_outputs(self._padded):
            got, want = packed.get(name), self._padded[name]
            if name == "router_logits":
                got, want = (torch.cat(each, -1).view(*positions.shape, -1) for each in (got, want))
            chosen = torch.from_numpy(positions if name in _PER_TOKEN else positions.any(1))
            if not isinstance(want, Tensor) or want.shape[:-1] != chosen.shape:
                raise Mismatch(f"the model returns {name}")
            if got is None or got.shape != want.shape or not agree(got[chosen], want[chosen], tolerance):
                return False

        # Some models return their mask.
        others = (item for item in self._padded.items() if isinstance(item[1], Tensor))
        return all(want.is_floating_point() or (name in packed and want.equal(packed[name])) for name, want in others)

    def narrows(self, run: Run, layout: Layout, block: Path, among: np.ndarray) -> bool:
        """Return whether the last layer's block can skip the tokens that are not read."""
        is_read = np.arange(among.shape[1]) % 2 == 1 if self._form.is_decoder else first_tokens_of(among.shape)
        parts = last_layer.narrowing(block, layout, among & is_read, math.nan)
        try:
            return bool(block) and self.agrees(self.run_packed(run, layout, parts), among & is_read)
        except Mismatch:  # the block takes other arguments, or has other results
            return False

    def keeps_rows_apart(self, run: Run) -> bool:
        """Return whether NaN at the end of the first row reaches no other. No decay could hide that."""
        layout = self.batch.row_layout(_CPU, False, None)

        def poison(module: nn.Module, args: object, output: Tensor) -> None:
            if output.shape[:-1] == (1, len(layout.kept)):
                output[0, layout.source[0, -1]] = math.nan

        with contextlib.ExitStack() as hooks:
            for module in self.twin.modules():
                if type(module) is LowRankLinear:
                    hooks.enter_context(module.register_forward_hook(poison))
            return bool(self.run_packed(run, layout).last_hidden_state[1:].isfinite().all())


@torch.no_grad()
def verify_row(find_stack: FindPath, find_last_block: FindPath, backbone: PreTrainedModel, form: CallForm) -> Packing:
    # A stack gets no positions, so a gap shows layers that depend on the distances between tokens.
    stack = find_stack(backbone)
    comparison = _Comparison(backbone, form, has_gap=bool(stack))
    comparison.run_padded()

    run, real = functools.partial(row.run, stack), comparison.batch.real
    shares = comparison.may_share and not stack
    layout = comparison.batch.row_layout(_CPU, not stack, comparison.isolated)
    packed = comparison.run_packed(run, layout)
    if not comparison.agrees(packed, real, _TOLERANCE_AFTER_PADDING if form.is_recurrent else TOLERANCE):
        raise Mismatch(_DIFFERS)
    if form.is_recurrent and not comparison.keeps_rows_apart(run):
        raise Mismatch("the model has a recurrence of its own")

    return Packing(
        run,
        shares_prefixes=shares,
        skips_left_padding=True,
        computes_left_padding=comparison.agrees(packed, comparison.isolated),
        narrows_last_layer=comparison.narrows(run, layout, find_last_block(backbone), real),
        is_one_call=not stack and packed.keys() == {"last_hidden_state"},
    )


@torch.no_grad()
def verify_blocks(find_last_block: FindPath, backbone: PreTrainedModel, form: CallForm) -> Packing:
    comparison = _Comparison(backbone, form, has_gap=False)
    batch = comparison.batch
    with recording_calls(comparison.twin) as calls:
        comparison.run_padded()
    with WithoutDropout():
        found = find_blocks(comparison.twin, calls, batch.real.shape)

    found = {path: least for path, least in found.items() if can_replace(backbone, path)}
    if not any(name.isdigit() for path in found for name in path):
        raise Mismatch("the model's layers are sharded, or do not take [rows, length, features]")

    run = functools.partial(blocks.run, found, form.is_recurrent)
    plain = batch.real & ~batch.has_inner_padding[:, None]
    for shares in dict.fromkeys((comparison.may_share, False)):
        layout = batch.block_layout(_CPU, shares, batch.real | comparison.isolated)
        packed = comparison.run_packed(run, layout)
        if comparison.agrees(packed, plain):
            break
    else:
        raise Mismatch(_DIFFERS)

    last_block = find_last_block(backbone)
    without_padding = comparison.run_packed(run, batch.block_layout(_CPU, False, batch.real))
    return Packing(
        run,
        shares_prefixes=shares,
        skips_left_padding=comparison.agrees(without_padding, batch.real, _TOLERANCE_AFTER_PADDING),
        computes_left_padding=comparison.agrees(packed, comparison.isolated, _TOLERANCE_AFTER_PADDING),
        narrows_last_layer=last_block in found and comparison.narrows(run, layout, last_block, plain),
    )


def verify_narrowing(packing: Packing) -> Refusal | None:
    """Both probes of packing include this, which saves building another twin."""
    return None if packing.narrows_last_layer else Mismatch().refusal
