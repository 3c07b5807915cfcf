"""Runs an encoder's layers on a packed batch, and probes whether that gives the results of the padded one.

Only the stack of layers sees the packed row. The embeddings and the pooler see the padded batch, so positions, token
types and pooling stay the model's own.
"""

import functools
from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor, nn
from transformers import PreTrainedModel
from transformers.utils import ModelOutput

from ..plan import original_class
from . import attention
from .arguments import by_name
from .backbones import stack_of
from .layout import Layout
from .packing import TOLERANCE, CallForm, FarIntoTheRow, Inputs, WithoutDropout, float_outputs, probe_batch
from .probe import Mismatch, agree
from .twin import TwinBuilder

OWN_LAYERS = "the model has attention or layers of its own"


def layout_of(real: np.ndarray, device: torch.device) -> Layout:
    """Each row is one sequence, and begins with a real token."""
    starts = np.zeros_like(real)
    starts[:, 0] = True
    return Layout(real, starts, np.arange(real.size), device, is_causal=False)


def run_stack(forward: Callable[..., ModelOutput], inputs: Inputs) -> ModelOutput:
    layout: Layout = inputs[attention.LAYOUT]
    hidden = layout.pack(inputs["hidden_states"])
    output = forward(**inputs | {"hidden_states": hidden, "attention_mask": attention.packed_mask(layout.device)})
    output["last_hidden_state"] = layout.unpack(output.last_hidden_state)
    return output


def verify(model: PreTrainedModel) -> bool:
    """Compare a packed and a padded pass of an encoder's twin, or raise :class:`Mismatch`.

    Args:
        model: The encoder, or a model with a head on it.

    Returns:
        Whether all outputs are equal, including any that belong to padding.
    """
    twin: PreTrainedModel = TwinBuilder().twin_of(model)
    stack = stack_of(twin.base_model)
    if stack is None:
        raise Mismatch(OWN_LAYERS)

    # The gap in the last row would show layers that depend on the distances between tokens.
    mask = torch.tensor([[1] * 8, [1] * 5 + [0] * 3, [1, 1, 0, 0, 1, 1, 1, 1]])
    inputs = probe_batch(model, CallForm(options=())) | {"attention_mask": mask, "return_dict": True}
    layout = layout_of(mask.bool().numpy(), torch.device("cpu"))
    with torch.no_grad(), WithoutDropout():
        padded = twin.forward(**inputs)
        packed = _run_packed(twin, stack, inputs, layout)

    def agrees(name: str, only_real: bool) -> bool:
        got, want = packed[name], padded[name]
        if not isinstance(got, Tensor):
            return False
        is_per_token = only_real and got.shape[:2] == mask.shape and got.ndim > 2
        return agree(got[mask.bool()], want[mask.bool()], TOLERANCE) if is_per_token else agree(got, want, TOLERANCE)

    names = float_outputs(padded)
    if not all(agrees(name, only_real=True) for name in names):
        raise Mismatch("the probe gave a different result: the model has its own masks or layers, or reads the padding")
    return all(agrees(name, only_real=False) for name in names)


def _run_packed(twin: nn.Module, stack: nn.Module, inputs: Inputs, layout: Layout) -> ModelOutput:
    plain, calls = original_class(stack).forward, []

    def forward(*args: object, **kwargs: object) -> ModelOutput:
        named = by_name(plain, args, kwargs) or {}
        calls.append(named)
        with FarIntoTheRow(len(layout.kept)):
            return run_stack(functools.partial(plain, stack), named)

    vars(stack)["forward"] = forward
    try:
        output = twin.forward(**inputs, **{attention.LAYOUT: layout})
    except Exception as error:
        raise Mismatch(f"the probe failed on a packed batch: {OWN_LAYERS}") from error
    if len(calls) != 1:
        raise Mismatch(OWN_LAYERS)
    return output
