"""Probes which hidden states of an encoder its head reads."""

import math
from typing import NamedTuple

import torch
from torch import Tensor, nn
from transformers import PreTrainedModel
from transformers.utils import ModelOutput

from ..probing.probe import Mismatch, agree
from ..probing.twin import TwinBuilder
from .forms import TOLERANCE, CallForm, WithoutDropout, first_tokens_of, float_outputs, probe_batch


class Reach(NamedTuple):
    """What a model's outputs depend on."""

    #: False if an output belongs to padding.
    hides_padding: bool
    #: Whether all outputs depend on only the first token of each row of the last layer.
    reads_first_tokens: bool


@torch.no_grad()
def find_reach(model: PreTrainedModel) -> Reach:
    """Raise :class:`Mismatch` if the padding changes more than its own outputs."""
    twin: PreTrainedModel = TwinBuilder().twin_of(model)
    inputs = probe_batch(model, CallForm(options=(), is_decoder=False, is_causal=False), has_gap=True)
    real = inputs["attention_mask"].bool()

    def run(kept: Tensor, fill: float) -> ModelOutput:
        def hide(encoder: nn.Module, args: object, output: ModelOutput) -> None:
            output["last_hidden_state"] = output.last_hidden_state.where(kept[..., None], fill)

        with twin.base_model.register_forward_hook(hide), WithoutDropout():
            return twin.forward(**inputs, return_dict=True)

    whole = run(torch.ones_like(real), 0.0)

    def agrees(output: ModelOutput, only_real: bool) -> bool:
        for name in float_outputs(whole):
            got, want = output[name], whole[name]
            if not isinstance(got, Tensor):
                return False
            chosen = real if only_real and got.shape[:2] == real.shape and got.ndim > 2 else ...
            if not agree(got[chosen], want[chosen], TOLERANCE):
                return False
        return True

    without_padding = run(real, 0.0)
    if not agrees(without_padding, only_real=True):
        raise Mismatch("the model's head reads the padding")
    if not agrees(without_padding, only_real=False):
        return Reach(hides_padding=False, reads_first_tokens=False)

    of_first_tokens = run(torch.from_numpy(first_tokens_of(real.shape)), math.nan)
    return Reach(hides_padding=True, reads_first_tokens=agrees(of_first_tokens, only_real=False))
