"""Reads the arguments of a backbone's call: whether they can be packed, and which sequences they hold."""

import functools
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from transformers import PreTrainedModel
from transformers.utils import ModelOutput

from ....util.rows import upload
from ...core.calls import DecoderCalls
from ...core.plan import is_capturing, original_class
from ...core.refusal import Refusal
from ..base.arguments import Inputs, parameters_of
from ..base.boundaries import BOUNDARIES, has_boundaries, starts_of
from ..base.callers import caller_of
from ..base.layout import Layout
from ..base.rewrite import CAPTURED
from ..probing.copies import Path, can_replace, part_at
from ..probing.provenance import has_own_hooks
from .forms import CallForm
from .neftune import noisy_embeddings

TOKEN_TYPES = ("token_type_ids", "mm_token_type_ids")
INPUTS = ("input_ids", "inputs_embeds", "attention_mask", "position_ids", *TOKEN_TYPES)
#: The names of the cache in the versions of transformers.
CACHES = ("cache", "past_key_values", "cache_params")
#: Arguments that pass through a backbone.
UNUSED = ("labels", "shift_labels", "num_items_in_batch", "logits_to_keep", "max_length_q", "max_length_k", *BOUNDARIES)
#: Outputs that would have the packed shape, or that would be copies outside the loss's graph.
_OF_LAYERS = ("output_attentions", "output_hidden_states")
OUTPUTS = (*_OF_LAYERS, "output_router_logits")
_FLAGS = ("return_dict", "use_cache", "is_causal", *OUTPUTS)
GENERATES = Refusal("the pass generates with a cache")
ODD_POSITIONS = Refusal("position_ids are negative, fractional or too large")
NOT_PADDING = Refusal("attention_mask does not just mark the padding")


def tokens_of(inputs: Inputs) -> Any:
    return inputs.get("input_ids") if inputs.get("inputs_embeds") is None else inputs["inputs_embeds"]


def option(backbone: PreTrainedModel, inputs: Inputs, name: str) -> Any:
    return getattr(backbone.config.get_text_config(), name, None) if inputs.get(name) is None else inputs[name]


def other_inputs(inputs: Inputs) -> list[str]:
    """Return the names of the arguments that no probe has, such as images and their positions."""
    names = [name for name, value in inputs.items() if not isinstance(value, int | str | None)]
    others = [name for name in names if name not in INPUTS and name not in UNUSED]
    if (positions := inputs.get("position_ids")) is not None:
        rows, length = tokens_of(inputs).shape[:2]
        if positions.shape not in ((rows, length), (1, length)):
            others.append(f"position_ids of {positions.ndim} dimensions")
    return others


def on_device(inputs: Inputs, device: torch.device) -> Inputs:
    return inputs | {name: upload(inputs[name], device) for name in INPUTS if type(inputs.get(name)) is Tensor}


def for_packing(inputs: Inputs, is_decoder: bool) -> Inputs:
    """Return the arguments of a packed pass. With ``logits_to_keep``, Gemma 4 would cut the packed row short."""
    kept = {name: value for name, value in inputs.items() if name != "logits_to_keep"}
    return kept | {"return_dict": True} | ({"use_cache": False} if is_decoder else {})


def unpack_router_logits(output: ModelOutput, layout: Layout) -> None:
    """A router has [tokens, experts] or [rows, length, experts], and may have seen the padded batch."""

    def unpack(logits: Tensor) -> Tensor:
        if logits.shape[:-1].numel() != len(layout.kept):
            return logits
        padded = layout.unpack(logits.reshape(1, -1, logits.shape[-1]))
        return padded.flatten(0, 1) if logits.ndim == 2 else padded

    if output.get("router_logits"):
        output["router_logits"] = tuple(map(unpack, output.router_logits))


def decline(backbone: PreTrainedModel, calls: DecoderCalls, inputs: Inputs, is_decoder: bool) -> Refusal | None:
    """Return why a call cannot be packed in any way, without reading its tensors."""
    if calls.options.packing is False:
        return Refusal("packing is False")
    if is_capturing():
        return CAPTURED
    caches = [name for name in CACHES if inputs.get(name) is not None]
    if caches and not torch.is_grad_enabled():
        return GENERATES

    # The config asks for a cache by default, which training does not need.
    caller = caller_of(backbone)
    drops_cache = calls.options.packing and backbone.training and not inputs.get("use_cache")
    drops_cache = drops_cache or (caller is not None and caller.hides_the_cache)
    if is_decoder and option(backbone, inputs, "use_cache") and not drops_cache:
        return Refusal("the pass returns a cache", "pass use_cache=False")

    # TRL asks every mixture of experts for the logits of its routers, and masks their padding.
    outputs = OUTPUTS if caller is None or caller.fused_head is None else _OF_LAYERS
    refused = [name for name in outputs if option(backbone, inputs, name) not in (None, False)]

    refused += [name for name, value in inputs.items() if _is_unknown_flag(backbone, name, value)]
    # A multimodal model puts its other inputs in the place of tokens.
    is_multimodal = is_decoder and backbone.config.get_text_config() is not backbone.config
    refused += caches if is_multimodal else other_inputs(inputs)
    if refused:
        return Refusal(f"the pass has {refused[0]}")

    if isinstance(positions := inputs.get("position_ids"), Tensor) and positions.is_floating_point():
        return ODD_POSITIONS

    return None if marks_padding(inputs) and not tokens_of(inputs).is_meta else NOT_PADDING


def marks_padding(inputs: Inputs) -> bool:
    mask = inputs.get("attention_mask")
    return mask is None or (type(mask) is Tensor and mask.shape == tokens_of(inputs).shape[:2])


def _is_unknown_flag(backbone: PreTrainedModel, name: str, value: object) -> bool:
    """Probes have the flags in the forward's signature, but a model may also read one from its other arguments."""
    is_set = value is True or (name.startswith(("return_", "output_")) and isinstance(value, int | str) and value)
    return bool(is_set) and name not in _FLAGS and name not in parameters_of(original_class(backbone).forward)


def decline_row(
    find_stack: Callable[[nn.Module], Path], backbone: PreTrainedModel, inputs: Inputs, batch: "Batch", form: CallForm
) -> Refusal | None:
    """Return why attention needs this call's padded rows, or None."""
    refused = other_inputs(inputs)
    if refused:
        return Refusal(f"the pass has {refused[0]}")
    if form.is_recurrent and has_boundaries(inputs) and not batch.follows_boundaries:
        return Refusal("the boundaries of the sequences differ from those of position_ids")
    if stack := find_stack(backbone):
        return Refusal("the model's layers are sharded") if has_own_hooks(part_at(backbone, stack)) else None

    if (path := noisy_embeddings(backbone)) and not can_replace(backbone, path):
        return Refusal("the embeddings of NEFTune are sharded")
    if batch.has_token_types:
        return Refusal(f"the pass has {form.token_types[0]} other than zero")
    if batch.has_gap.any():
        return NOT_PADDING
    rope = str(getattr(backbone.config.get_text_config(), "rope_parameters", None))
    if batch.positions[batch.real].max() != batch.positions.max() and ("dynamic" in rope or "longrope" in rope):
        return Refusal("the model's RoPE depends on the padded length")
    return None


def refuse_masked_tokens(
    backbone: PreTrainedModel, inputs: Inputs, padding: np.ndarray, is_decoder: bool
) -> Refusal | None:
    """Return a refusal if a masked position has a token that the config does not name for padding.

    Such a token is there to be read, like those with which ColBERT expands a query.
    """
    if inputs.get("input_ids") is None:
        return None

    config = backbone.config.get_text_config()
    masked = np.unique(inputs["input_ids"].cpu().numpy()[padding]).tolist()
    names = ("pad_token_id", "eos_token_id", "bos_token_id") if is_decoder else ("pad_token_id",)
    fillers = [token for name in names for token in np.ravel(getattr(config, name, [])).tolist()]
    others = [token for token in masked if token not in fillers]
    if not others or (len(masked) == 1 and getattr(config, "pad_token_id", None) is None):
        return None
    return Refusal(
        "masked positions hold tokens that the caller may read", "if those are padding, set config.pad_token_id"
    )


class Batch:
    """The sequences of a padded batch, on the host.

    Attributes:
        real: [rows, length], false for padding.
        leading: True for the padding before a row's first token.
        has_inner_padding: [rows], true if some padding comes before the row's last token.
        has_gap: [rows], true if some padding is between two tokens.
        starts: True for the first token of each sequence.
        is_joined: Whether any row has several sequences.
    """

    def __init__(self, inputs: Inputs, is_causal: bool):
        self._inputs, self._is_causal = inputs, is_causal
        mask, given = inputs.get("attention_mask"), inputs.get("position_ids")
        shape = tokens_of(inputs).shape[:2]
        self.real = np.ones(shape, bool) if mask is None else mask.bool().cpu().numpy()
        has_positions = given is not None and given.shape in (shape, (1, shape[1]))
        self.positions = np.broadcast_to(inputs["position_ids"].cpu() if has_positions else range(shape[1]), shape)

        counts = self.real.cumsum(1)
        inner = ~self.real & (counts < counts[:, -1:])
        self.leading = counts == 0
        self.has_inner_padding = np.asarray(inner.any(1))
        self.has_gap = np.asarray((inner & ~self.leading).any(1))

        # Without a mask, transformers starts a new causal sequence wherever the positions jump.
        self.starts = self.real & (counts == 1)
        if mask is None and is_causal:
            self.starts[:, 1:] = np.diff(self.positions) != 1
        self.is_joined = bool(self.starts.sum() > shape[0])

    @functools.cached_property
    def has_token_types(self) -> bool:
        """Processors return zeros for a batch of text."""
        types = (self._inputs[name] for name in TOKEN_TYPES if self._inputs.get(name) is not None)
        return any(each.shape != self.real.shape or each.any() for each in types)

    @property
    def has_usual_positions(self) -> bool:
        """Left padding often has the position -1."""
        positions = self.positions[self.real]
        return bool(((positions >= 0) & (positions < 2**31)).all())

    @property
    def follows_boundaries(self) -> bool:
        """Whether the call's boundaries are where attention separates its sequences."""
        starts = starts_of(self._inputs, self.real.shape)
        return starts is not None and bool(self.real.all() and (starts == self.starts).all())

    @property
    def is_split_as_by_flash(self) -> bool:
        """Without padding, FlashAttention follows the boundaries, or splits a single row at its least position."""
        if not self.real.all():
            return True
        if self._inputs.get("cu_seq_lens_q") is not None:
            return self.follows_boundaries
        return bool(
            (self.starts == (self.positions == self.positions.min())).all()
            if len(self.real) == 1
            else not self.is_joined
        )

    def row_layout(self, device: torch.device, shares_prefixes: bool, isolated: np.ndarray | None) -> Layout:
        sharing = np.full(len(self.real), shares_prefixes)
        return Layout(self.real, self.starts, self._keys(sharing), device, isolated, self._is_causal)

    def block_layout(self, device: torch.device, shares_prefixes: bool, computed: np.ndarray) -> Layout:
        """The model may count columns, so only rows that begin in the first one share their prefixes."""
        sharing = shares_prefixes & ~self.has_inner_padding & (computed == self.real).all(1)
        starts = computed & (computed.cumsum(1) == 1)
        return Layout(computed, starts, self._keys(sharing), device, is_causal=self._is_causal)

    def _keys(self, sharing: np.ndarray) -> np.ndarray:
        """Return keys that are equal for equal tokens of these rows, and otherwise differ."""
        distinct = np.arange(self.real.size).reshape(self.real.shape)
        if not (self._is_causal and sharing.any() and self._inputs.get("inputs_embeds") is None):
            return distinct
        tokens = self._inputs["input_ids"].cpu().numpy().astype(np.int64) << 32 | self.positions
        return np.where(sharing[:, None], tokens, ~distinct)
