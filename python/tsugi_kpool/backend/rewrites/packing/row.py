"""Packs a batch into one row: before the model, or at the stack of layers between its embeddings and its pooler."""

import functools
from collections.abc import Callable

import torch
from torch import Tensor, nn
from transformers.utils import ModelOutput

from ...core.plan import original_class
from ..base.arguments import Inputs, by_name
from ..base.boundaries import BOUNDARIES
from ..base.layout import LAYOUT, Layout
from ..layers import attention
from ..probing.copies import Path, Replacements, replacing
from . import neftune
from .batch import TOKEN_TYPES, on_device, tokens_of, unpack_router_logits


def run(stack: Path, backbone: nn.Module, inputs: Inputs, layout: Layout, parts: Replacements) -> ModelOutput:
    """``stack`` is empty for a model that has none, and ``parts`` are replaced for this pass."""
    if stack:
        return _at_the_stack(stack, backbone, on_device(inputs, layout.device), layout, parts)

    packed = packed_inputs(inputs, layout)
    with replacing(backbone, {**parts, **neftune.on_padded_rows(backbone, layout)}) as copy:
        output = on_row(functools.partial(original_class(backbone).forward, copy), inputs | packed, layout)
    return _unpacked(output, layout)


def packed_inputs(inputs: Inputs, layout: Layout) -> dict[str, Tensor]:
    """Return the arguments that have a value for each token, as one row. They include the positions."""
    shape = tokens_of(inputs).shape[:2]
    positions = inputs.get("position_ids")
    if positions is None:
        positions = torch.arange(shape[1], device="cpu")

    per_token = {name: inputs.get(name) for name in ("input_ids", "inputs_embeds", *TOKEN_TYPES)}
    per_token["position_ids"] = positions.expand(shape)
    return {name: layout.pack(value) for name, value in per_token.items() if value is not None}


def _at_the_stack(path: Path, backbone: nn.Module, inputs: Inputs, layout: Layout, parts: Replacements) -> ModelOutput:
    """Positions, token types and pooling stay the model's own."""

    def forward(stack: nn.Module, *args: object, **kwargs: object) -> ModelOutput:
        named = by_name(type(stack).forward, args, kwargs) or {}
        named["hidden_states"] = layout.pack(named["hidden_states"])
        with replacing(stack, {inner[len(path) :]: replace for inner, replace in parts.items()}) as copy:
            return _unpacked(on_row(copy, named, layout), layout)

    with replacing(backbone, {path: lambda stack: functools.partial(forward, stack)}) as copy:
        return original_class(backbone).forward(copy, **inputs)


def on_row(forward: Callable[..., ModelOutput], inputs: Inputs, layout: Layout) -> ModelOutput:
    inputs = {name: value for name, value in inputs.items() if name not in BOUNDARIES}  # the layout has them
    return forward(**inputs | {"attention_mask": attention.packed_mask(layout.device), LAYOUT: layout})


def _unpacked(output: ModelOutput, layout: Layout) -> ModelOutput:
    output["last_hidden_state"] = layout.unpack(output.last_hidden_state)
    unpack_router_logits(output, layout)
    return output
