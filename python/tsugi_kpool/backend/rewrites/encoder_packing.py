"""Runs an encoder's layers on a packed batch, and probes whether that gives the results of the padded one.

Only the stack of layers sees the packed row. The embeddings and the pooler see the padded batch, so positions, token
types and pooling stay the model's own.
"""

import functools
import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from transformers import PreTrainedModel
from transformers.utils import ModelOutput

from ..calls import DecoderCalls
from ..plan import original_class
from . import attention, last_layer
from .arguments import Inputs, by_name
from .layout import Layout
from .packing import TOLERANCE, CallForm, FarIntoTheRow, WithoutDropout, float_outputs, probe_batch, refuse_arguments
from .probe import Mismatch, agree
from .twin import TwinBuilder

_INPUTS = ("input_ids", "inputs_embeds", "attention_mask", "token_type_ids")
OWN_LAYERS = "the model has attention or layers of its own"
#: The keyword argument that takes a ``last_layer.Selection`` to the stack.
SELECTION = "tsugi_selection"


class Reach(NamedTuple):
    """What a model's outputs depend on."""

    #: False if an output belongs to padding.
    hides_padding: bool
    #: Whether all outputs depend on only the first token of each row of the last layer.
    reads_first_tokens: bool


def decline(encoder: PreTrainedModel, calls: DecoderCalls, inputs: Inputs) -> str | None:
    return "packing is False" if calls.packing is False else refuse_arguments(encoder, inputs, _INPUTS)


def layout_of(real: np.ndarray, device: torch.device) -> Layout:
    """Each row is one sequence, and begins with a real token."""
    return Layout(real, first_tokens_of(real.shape), np.arange(real.size), device, is_causal=False)


def first_tokens_of(shape: tuple[int, ...]) -> np.ndarray:
    is_first = np.zeros(shape, bool)
    is_first[:, 0] = True
    return is_first


def run_stack(find_block: last_layer.FindBlock, stack: nn.Module, inputs: Inputs) -> ModelOutput:
    layout: Layout = inputs[attention.LAYOUT]
    narrow = last_layer.narrowed(find_block, stack, inputs.pop(SELECTION, None))
    packed = {
        "hidden_states": layout.pack(inputs["hidden_states"]),
        "attention_mask": attention.packed_mask(layout.device),
    }
    output = original_class(stack).forward(narrow, **inputs | packed)
    output["last_hidden_state"] = layout.unpack(output.last_hidden_state)
    return output


def verify(
    stack_of: Callable[[nn.Module], nn.Module | None], find_block: last_layer.FindBlock, model: PreTrainedModel
) -> Reach:
    """Compare a packed and a padded pass of an encoder's twin, or raise :class:`Mismatch`.

    ``model`` is the encoder, or a model with a head on it.
    """
    twin: PreTrainedModel = TwinBuilder().twin_of(model)
    stack = stack_of(twin.base_model)
    if stack is None:
        raise Mismatch(OWN_LAYERS)

    # The gap in the last row would show layers that depend on the distances between tokens.
    mask = torch.tensor([[1] * 8, [1] * 5 + [0] * 3, [1, 1, 0, 0, 1, 1, 1, 1]])
    inputs = probe_batch(model, CallForm(options=())) | {"attention_mask": mask, "return_dict": True}
    layout = layout_of(mask.bool().numpy(), torch.device("cpu"))
    run_packed = functools.partial(_run_packed, find_block, twin, stack, layout)
    with torch.no_grad(), WithoutDropout():
        padded = twin.forward(**inputs)
        packed = run_packed(inputs)

    def agrees(output: ModelOutput, name: str, only_real: bool) -> bool:
        got, want = output[name], padded[name]
        if not isinstance(got, Tensor):
            return False
        is_per_token = only_real and got.shape[:2] == mask.shape and got.ndim > 2
        return agree(got[mask.bool()], want[mask.bool()], TOLERANCE) if is_per_token else agree(got, want, TOLERANCE)

    names = float_outputs(padded)
    if not all(agrees(packed, name, only_real=True) for name in names):
        raise Mismatch("the probe gave a different result: the model has its own masks or layers, or reads the padding")
    if not all(agrees(packed, name, only_real=False) for name in names):
        return Reach(hides_padding=False, reads_first_tokens=False)

    first_tokens = last_layer.select(layout, first_tokens_of(mask.shape), math.nan)
    try:
        with torch.no_grad(), WithoutDropout():
            narrow = run_packed(inputs | {SELECTION: first_tokens})
    except Mismatch:  # the block takes other arguments, or has other results
        return Reach(hides_padding=True, reads_first_tokens=False)

    reads_first_tokens = all(agrees(narrow, name, only_real=False) for name in names)
    return Reach(hides_padding=True, reads_first_tokens=reads_first_tokens)


def _run_packed(
    find_block: last_layer.FindBlock, twin: nn.Module, stack: nn.Module, layout: Layout, inputs: Inputs
) -> ModelOutput:
    plain, calls = original_class(stack).forward, []

    def forward(*args: object, **kwargs: object) -> ModelOutput:
        named = by_name(plain, args, kwargs) or {}
        calls.append(named)
        with FarIntoTheRow(len(layout.kept)):
            return run_stack(find_block, stack, named)

    vars(stack)["forward"] = forward
    try:
        output = twin.forward(**inputs, **{attention.LAYOUT: layout})
    except Exception as error:
        raise Mismatch(f"the probe failed on a packed batch: {OWN_LAYERS}") from error
    if len(calls) != 1:
        raise Mismatch(OWN_LAYERS)
    return output
