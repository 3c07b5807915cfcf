"""Compares a model's own attention masks with those that a packed row gets in their place, at a batch's real length.

A packed row never sees the model's mask. It relies on each layer's ``is_causal`` and ``sliding_window``, which a model
may interpret in its own way, and only from some length on.
"""

import contextlib
import functools

import torch
from torch import Tensor, nn
from transformers import PreTrainedModel

from ..base.arguments import Inputs
from ..layers.attention import OBSERVER, Options, is_causal
from ..probing.probe import Mismatch, noise
from ..probing.twin import TwinBuilder
from .batch import Batch
from .forms import CallForm, WithoutDropout

#: A mask of this length takes 64 MiB. Beyond it, the probe with shrunk windows has to suffice.
LONGEST = 2**13
_SHORTEST = 64
_CPU = torch.device("cpu")


class _AllSeen(Exception):
    """The remaining layers are set up like earlier ones."""


def checked_length(backbone: PreTrainedModel, length: int, windows: list[int]) -> int:
    """Round a length up, so that one comparison serves a range of lengths. RoBERTa reserves 2 of its positions."""
    rounded = max(1 << (length - 1).bit_length(), _SHORTEST)
    positions = getattr(backbone.config.get_text_config(), "max_position_embeddings", None) or 0
    if length <= positions < rounded + 2:
        rounded = max(positions - 2, length)
    return min(rounded, LONGEST, *(window for window in windows if window >= length))


@torch.no_grad()
def verify_masks(backbone: PreTrainedModel, form: CallForm, length: int) -> None:
    """Run a twin with the real windows on one row, without computing attention. Raise :class:`Mismatch` if needed."""
    twin: PreTrainedModel = TwinBuilder().twin_of(backbone)
    inputs = _one_row(form, length)
    layout = Batch(inputs, form.is_causal).row_layout(_CPU, False, None)
    setups = _setups_of_attention(twin)
    unseen = set(setups.values())

    def observe(module: nn.Module, query: Tensor, value: Tensor, mask: Tensor | None, options: Options) -> Tensor:
        if setups[module] in unseen:
            ours = _allowed(layout.mask_of_rows(options.get("sliding_window"), _CPU), layout.is_causal, length)
            if (_allowed(mask, is_causal(module, options), length) != ours).any():
                raise Mismatch("the model masks its attention in its own way at this length")
            unseen.remove(setups[module])
        if not unseen:
            raise _AllSeen
        return query.new_zeros(1, length, query.shape[1], value.shape[3])

    for module in setups:
        vars(module)[OBSERVER] = functools.partial(observe, module)
    if setups:
        with contextlib.suppress(_AllSeen), WithoutDropout():
            twin.forward(**inputs)


def _one_row(form: CallForm, length: int) -> Inputs:
    ids = torch.full((1, length), 7)
    inputs: Inputs = dict(form.options) | {name: torch.zeros_like(ids) for name in form.token_types}
    if form.width is None:
        inputs["input_ids"] = ids
    else:
        inputs["inputs_embeds"] = noise(1, length, form.width)
    if form.has_mask:
        inputs["attention_mask"] = torch.ones_like(ids)
    if form.has_positions:
        inputs["position_ids"] = torch.arange(length)[None]
    return inputs


def _setups_of_attention(twin: PreTrainedModel) -> dict[nn.Module, str]:
    """Describe each attention layer by its settings, and by its entries in the config's lists of layers."""
    setups = {}
    of_text = type(twin.config.get_text_config())
    for module in twin.modules():
        own = vars(module)
        config, index = own.get("config"), own.get("layer_idx")
        is_attention = "is_causal" in own or ("scaling" in own and config is not None)
        if not is_attention or isinstance(module, PreTrainedModel) or type(config) not in (of_text, type(None)):
            continue

        settings = [value for name, value in own.items() if isinstance(value, int | str) and name != "layer_idx"]
        lists = [value for value in getattr(config, "__dict__", {}).values() if type(value) is list]
        entries = id(module) if index is None else [each[index:][:1] for each in lists if len(each) > 1]
        setups[module] = repr((type(module), settings, entries))
    return setups


def _allowed(mask: Tensor | None, is_causal: bool, length: int) -> Tensor:
    if mask is None:
        everything = torch.ones(length, length, dtype=torch.bool)
        return everything.tril_() if is_causal else everything
    return mask == 0 if mask.is_floating_point() else mask.bool()
