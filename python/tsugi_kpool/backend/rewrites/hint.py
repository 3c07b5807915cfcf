"""Tells a program that calls a causal LM by itself, once, how much of its work the options would save."""

import torch
from transformers import PreTrainedModel

from ..core.calls import DecoderCalls
from .base.arguments import Inputs
from .base.callers import IGNORED, has_labels, targets_of
from .head.chunked import decline
from .packing.batch import marks_padding, tokens_of
from .probing.survey import modules_of
from .probing.twin import features_of

#: The share of the work from which the hint is given, and the multiply-adds of a pass from which its time matters.
_MIN_SAVING, _MIN_WORK = 0.2, 2**28
#: The passes that are looked at. Reading a GPU's labels waits for it, so there it is only the first.
_PASSES = 8


def suggest_options(model: PreTrainedModel, calls: DecoderCalls, inputs: Inputs) -> None:
    if calls.options.packing is not None or calls.options.logits is not None or calls.passes_weighed >= _PASSES:
        return
    if not (model.training and torch.is_grad_enabled() and model.can_generate() and has_labels(inputs)):
        return

    calls.passes_weighed += 1 if model.device.type == "cpu" else _PASSES
    if (saving := _saving_of(model, inputs)) >= _MIN_SAVING and not decline(model, inputs):
        calls.passes_weighed = _PASSES
        calls.warn(
            f"use_backend: {saving:.0%} of this pass's matmuls are for padding, or for logits that have no label. If "
            "you read only the loss, use_backend(model, packing=True, logits=False) skips them. To keep the logits "
            "without this hint, pass logits=True."
        )


def _saving_of(model: PreTrainedModel, inputs: Inputs) -> float:
    tokens, labels, mask = tokens_of(inputs), inputs.get("labels"), inputs.get("attention_mask")
    if tokens is None or labels is None or labels.is_meta or labels.shape != tokens.shape[:2]:
        return 0.0

    config = model.config.get_text_config()
    of_head = getattr(config, "vocab_size", 0) * getattr(config, "hidden_size", 0)
    of_decoder = sum(size[0] * size[1] for size in map(features_of, modules_of(model.get_decoder())) if size)
    work = labels.numel() * (of_decoder + of_head)
    if work < _MIN_WORK or not marks_padding(inputs):
        return 0.0

    is_trained = targets_of(inputs).cpu() != IGNORED
    is_needed = torch.ones_like(is_trained) if mask is None else mask.cpu().bool() | is_trained
    return 1 - (int(is_needed.sum()) * of_decoder + int(is_trained.sum()) * of_head) / work
