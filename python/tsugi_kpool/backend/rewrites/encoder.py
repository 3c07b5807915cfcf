"""The forward pass of a transformers encoder, on a packed batch wherever that gives the same results."""

import functools
from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor, nn
from transformers import PreTrainedModel

from ..calls import CALLS, DecoderCalls
from ..plan import has_hooks, original_class
from . import attention, encoder_packing, small_passes
from .arguments import Inputs, by_name
from .callers import IGNORED, Caller, caller_of
from .decisions import BackboneDecisions, decide_backbone, reach_of
from .decoder import count_pass, select_tokens, watch_padding
from .layout import Layout
from .packing import refuse_masked_tokens, tokens_of
from .rewrite import TOO_SMALL
from .table import ENCODER_PACKING, feed_forward_of, is_sequence_classifier, stack_of

_NO_PADDING = "the batch has no padding"


def run_encoder(encoder: PreTrainedModel, calls: DecoderCalls, inputs: Inputs) -> object:
    forward = functools.partial(original_class(encoder).forward, encoder)
    tokens = tokens_of(inputs)
    has_tokens = type(tokens) is Tensor and tokens.ndim >= 2
    if vars(encoder).get("_is_replica") or (has_tokens and tokens.shape[1] < 2):  # such as a step of generation
        return forward(**inputs)

    if small_passes.current.is_small and has_tokens:
        count_pass(encoder, TOO_SMALL, tokens.shape[:2].numel(), warns=False)
        return forward(**inputs)

    decisions = decide_backbone(encoder, encoder.device)
    if not has_tokens:
        return forward(**inputs)

    caller, positions = caller_of(encoder), tokens.shape[:2].numel()
    layout = _plan(encoder, calls, decisions, inputs, caller)
    count_pass(encoder, layout, positions, warns=layout != _NO_PADDING)
    if isinstance(layout, str):
        return forward(**inputs)

    # A caller names the only positions that it reads if the probe of its head has shown that.
    selection = select_tokens(stack_of(encoder) or encoder, layout, _only_read(caller), is_equal=True)
    output = forward(**inputs, **{attention.LAYOUT: layout, encoder_packing.SELECTION: selection})
    if not (caller and caller.hides_the_rest):
        watch_padding(output[0], layout, calls)
    return output


def _only_read(caller: Caller | None) -> np.ndarray | None:
    """Return the positions outside of which no output reaches anybody, if those are known."""
    return caller.read.numpy() if caller and caller.hides_the_rest and caller.read is not None else None


def _plan(
    encoder: PreTrainedModel, calls: DecoderCalls, decisions: BackboneDecisions, inputs: Inputs, caller: Caller | None
) -> Layout | str:
    """Return the layout of a batch, or the reason to leave it padded."""
    if reason := ENCODER_PACKING.decline(encoder, calls, inputs) or _refuse_model(encoder, decisions):
        return reason

    mask = inputs.get("attention_mask")
    real = np.ones(tokens_of(inputs).shape[:2], bool) if mask is None else mask.bool().numpy()
    if real.all() and _only_read(caller) is None:
        return _NO_PADDING
    if not real[:, 0].all():
        return "a row begins with padding, which a pooler reads"
    if not (caller and caller.hides_the_rest) and (reason := _refuse_padding(encoder, calls, inputs, caller, ~real)):
        return reason

    return decisions.refuse_encoder_packing(encoder) or encoder_packing.layout_of(real, encoder.device)


def _refuse_padding(
    encoder: PreTrainedModel, calls: DecoderCalls, inputs: Inputs, caller: Caller | None, padding: np.ndarray
) -> str | None:
    """Return why padding must be computed in a call that returns its outputs, or None."""
    if not calls.packing:
        return "the caller may read the outputs of padding; pass packing=True to use_backend"
    if caller and (caller.read is None or (caller.read.numpy() & padding).any()):
        return "the model's head or a label reads the outputs of padding"
    return refuse_masked_tokens(encoder, inputs, padding, "pad_token_id")


def _refuse_model(encoder: PreTrainedModel, decisions: BackboneDecisions) -> str | None:
    if not decisions.on_cpu:
        return "an encoder packs only on the CPU"
    of_stack = vars(stack_of(encoder)) if ENCODER_PACKING.matches(encoder) else {}
    is_swapped = CALLS in of_stack and "forward" not in of_stack
    return decisions.no_packing or (None if is_swapped else encoder_packing.OWN_LAYERS)


def can_pack(encoder: PreTrainedModel) -> bool:
    """Return whether this encoder is accelerated, and packs token ids with a mask."""
    if CALLS not in vars(encoder):
        return False
    decisions = decide_backbone(encoder, encoder.device)
    return not (_refuse_model(encoder, decisions) or decisions.refuse_encoder_packing(encoder))


def stack_forward(plain: type[nn.Module]) -> Callable[..., object]:
    """Return the forward that replaces that of an encoder's stack of layers."""

    @functools.wraps(plain.forward)
    def forward(self: nn.Module, *args: object, **kwargs: object) -> object:
        if attention.LAYOUT not in kwargs:
            return plain.forward(self, *args, **kwargs)
        inputs = by_name(plain.forward, args, kwargs) or {}
        return encoder_packing.run_stack(feed_forward_of, self, inputs)

    return forward


def as_caller(model: PreTrainedModel, inputs: Inputs) -> Caller:
    """Return what this call of a model with a head reads of its encoder's output."""
    tokens, mask, labels = tokens_of(inputs), inputs.get("attention_mask"), inputs.get("labels")
    if not (type(tokens) is Tensor and tokens.is_cpu and tokens.ndim >= 2 and tokens.numel()):
        return Caller(model.base_model)

    is_padded = type(mask) is Tensor and mask.is_cpu and not mask.all()
    is_classifier = is_sequence_classifier(model)
    if not (is_padded or is_classifier) or isinstance(reach := reach_of(model), str):
        return Caller(model.base_model)
    # A hook of `train` averages the real tokens.
    if reach.reads_first_tokens and is_classifier and not has_hooks(model.base_model):
        read = torch.from_numpy(encoder_packing.first_tokens_of(tokens.shape[:2]))
        return Caller(model.base_model, read, hides_the_rest=True)
    if reach.hides_padding or not is_padded:
        return Caller(model.base_model, hides_the_rest=reach.hides_padding)

    # The head has an output for each token.
    if labels is None:
        return Caller(model.base_model, tokens.new_zeros(tokens.shape[:2], dtype=torch.bool))
    is_per_token = type(labels) is Tensor and labels.shape == tokens.shape[:2]
    return Caller(model.base_model, labels != IGNORED if is_per_token else None)
