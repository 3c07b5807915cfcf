"""The calls of the transformers model around a backbone: a causal LM, a classifier, or any other head.

Every way to add an adapter ends in a call of this model, so this is where labels are seen. They tell which positions of
the decoder's output are read, and they let ``logits=False`` compute the loss in chunks.
"""

import functools
from collections.abc import Callable

import torch
from peft.tuners.tuners_utils import BaseTuner
from torch import Tensor, nn
from transformers import PreTrainedModel
from transformers.utils import ModelOutput

from ..calls import CALLS, DecoderCalls
from ..plan import is_capturing, is_ordinary_call, original_class
from . import trl_head
from .arguments import by_name
from .backbones import is_decoder
from .callers import BYPASSED, IGNORED, Caller, caller_of, calling, has_labels, positions_read, targets_of
from .decisions import has_usual_head, refuse_head
from .decoder import REPLICA, count_fallback
from .encoder import as_caller
from .head import Split
from .packing import Inputs, tokens_of
from .provenance import hooks_of, wraps_class_forward


def find_heads(model: nn.Module, backbones: list[nn.Module]) -> list[PreTrainedModel]:
    """Return the models that put a head on one of these backbones."""
    models = (module for module in model.modules() if isinstance(module, PreTrainedModel))
    return [each for each in models if each.base_model is not each and each.base_model in backbones]


def model_methods(plain: type[PreTrainedModel]) -> dict[str, Callable[..., object]]:
    """Return the methods that replace those of a model's class."""

    def call(self: PreTrainedModel, *args: object, **kwargs: object) -> object:
        return _watch(self, functools.partial(plain.__call__, self), args, kwargs)

    @functools.wraps(plain.forward)
    def forward(self: PreTrainedModel, *args: object, **kwargs: object) -> object:
        calls = _calls_of(self)
        inputs = None if calls is None else by_name(plain.forward, args, kwargs)
        if calls is None or inputs is None:
            return plain.forward(self, *args, **kwargs)

        if not is_decoder(self.base_model):
            with calling(as_caller(self, inputs) if calls.packing is not False else None):
                return plain.forward(self, *args, **kwargs)

        if calls.logits is False and (output := _without_logits(self, calls, inputs)) is not None:
            return output
        return _with_logits(self, calls, inputs, functools.partial(plain.forward, self, *args, **kwargs))

    return {"__call__": call, "forward": forward}


def install_on_tuner() -> None:
    """Wrap the forward of PEFT's ``BaseTuner``, once. That of PEFT 0.20 skips the model's ``__call__``."""
    original = BaseTuner.forward

    @functools.wraps(original)
    def forward(self: BaseTuner, *args: object, **kwargs: object) -> object:
        if not kwargs.get("fused_lm_head"):
            return original(self, *args, **kwargs)
        return _watch(self.model, functools.partial(original, self), args, kwargs)

    if not hasattr(original, "_tsugi_original"):
        forward.__dict__["_tsugi_original"] = original
        BaseTuner.forward = forward


def _calls_of(model: PreTrainedModel) -> DecoderCalls | None:
    """Return the options of the model's decoder, or None if this call is not to be changed."""
    if CALLS not in model.__dict__ or not is_ordinary_call():
        return None
    caller = caller_of(model.base_model)
    is_taken_care_of = caller is not None and caller.hides_the_rest
    return None if is_taken_care_of else model.base_model.__dict__.get(CALLS)


def _watch(model: PreTrainedModel, call: Callable[..., object], args: tuple[object, ...], kwargs: Inputs) -> object:
    """Call a model whose instance may have a forward that never reaches that of its class, as under TRL."""
    calls = _calls_of(model) if "forward" in model.__dict__ else None
    calls = calls if calls is not None and is_decoder(model.base_model) else None
    inputs = None if calls is None else by_name(original_class(model).forward, args, kwargs)
    if calls is None or inputs is None:
        return call(*args, **kwargs)

    if inputs.get("fused_lm_head") and has_labels(inputs):
        trl_head.install()
        read = targets_of(inputs) != IGNORED
        with calling(Caller(model.base_model, read, hides_the_rest=True, fused_head=model.get_output_embeddings())):
            return call(*args, **kwargs)

    # A wrapper that is older than use_backend holds the forward of the original class.
    passes = calls.head_passes
    if calls.logits is False and not (wraps_class_forward(model) or hooks_of(model)):
        if (output := _without_logits(model, calls, inputs, call)) is not None:
            return output
    output = _with_logits(model, calls, inputs, functools.partial(call, *args, **kwargs))
    if calls.logits is False and calls.head_passes == passes and torch.is_grad_enabled():
        _count_logits(calls, "the model's forward is replaced")
    return output


def _with_logits(model: PreTrainedModel, calls: DecoderCalls, inputs: Inputs, call: Callable[[], object]) -> object:
    if not calls.packing:  # padding is then computed, whatever the call reads
        return call()

    tokens = tokens_of(inputs)
    if not isinstance(tokens, Tensor) or tokens.ndim < 2 or tokens.shape[1] < 2:  # such as a step of generation
        return call()

    positions = calls.positions
    read = positions_read(model, inputs) if has_usual_head(model) else None
    with calling(Caller(model.base_model, read)):
        output = call()
    if calls.positions == positions and torch.is_grad_enabled():
        count_fallback(calls, BYPASSED, tokens.shape[:2].numel())
    return output


def _without_logits(
    model: PreTrainedModel, calls: DecoderCalls, inputs: Inputs, call: Callable[..., ModelOutput] | None = None
) -> ModelOutput | None:
    """Return the output of a call under ``logits=False``, or None to leave it to the model."""
    if not torch.is_grad_enabled() and not (model.training and has_labels(inputs)):  # evaluation or generation
        return None
    if reason := _refuse_mode(model) or refuse_head(model, inputs):
        _count_logits(calls, reason)
        return None
    if not (targets_of(inputs) != IGNORED).any():
        calls.with_logits["no token is trained"] += 1
        return None

    split = Split(model, inputs, call)
    if reason := split.refuse():
        _count_logits(calls, reason)
        return split.finish_with_logits(inputs)
    calls.without_logits += 1
    return split.finish_without_logits(inputs.get("num_items_in_batch"))


def _refuse_mode(model: PreTrainedModel) -> str | None:
    if not model.can_generate():
        return f"{type(model).__name__} is not a causal LM"
    if not model.training:
        return "the model is in evaluation mode; call model.train()"
    if vars(model).get("_is_replica"):
        return REPLICA
    return "the pass is captured in a CUDA graph" if is_capturing() else None


def _count_logits(calls: DecoderCalls, reason: str) -> None:
    calls.with_logits[reason] += 1
    calls.warn(f"use_backend: logits=False has no effect: {reason}")
