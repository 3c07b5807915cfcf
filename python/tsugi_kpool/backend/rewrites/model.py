"""The calls of the transformers model around a backbone: a causal LM, a classifier, or any other head.

Every way to add an adapter ends in a call of this model, so this is where labels are seen. They tell which positions of
the decoder's output are read, and they let ``logits=False`` compute the loss in chunks.
"""

import contextlib
import functools
from collections.abc import Callable

import torch
from peft.tuners.tuners_utils import BaseTuner
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves
from transformers import GenerationConfig, GenerationMixin, PreTrainedModel
from transformers.utils import ModelOutput

from ..core.calls import CALLS, DecoderCalls
from ..core.plan import is_capturing, is_hooked, is_ordinary_call, original_class
from ..core.refusal import Refusal
from . import compiled, int8_forward, reading
from .backbones import is_decoder
from .base.arguments import Inputs, by_name
from .base.callers import BYPASSED, IGNORED, Caller, caller_of, calling, has_labels, targets_of
from .base.outer_call import note_backbone, run_outer_call
from .base.rewrite import CAPTURED, REPLICA, family_of, warn_of_version
from .decisions import has_usual_head, refuse_head
from .generation.step import unchanged_models
from .head import trl_head
from .head.chunked import Split
from .hint import suggest_options
from .packing.batch import tokens_of
from .passes import count_pass
from .probing.provenance import hooks_of, wraps_class_forward
from .probing.trainers import TrainerStep, is_step_of_sft, refuse_caller
from .table import CHUNKED_HEAD, SCREENING, TRL_HEAD


def find_heads(model: nn.Module, backbones: list[nn.Module]) -> list[PreTrainedModel]:
    """Return the models that put a head on one of these backbones."""
    models = (module for module in model.modules() if isinstance(module, PreTrainedModel))
    return [each for each in models if each.base_model is not each and each.base_model in backbones]


def model_methods(plain: type[PreTrainedModel]) -> dict[str, Callable[..., object]]:
    """Return the methods that replace those of a model's class."""

    @compiled.leaving_for_trainers
    def call(self: PreTrainedModel, *args: object, **kwargs: object) -> object:
        return _watch(self, functools.partial(plain.__call__, self), args, kwargs)

    @functools.wraps(plain.forward)
    def forward(self: PreTrainedModel, *args: object, **kwargs: object) -> object:
        calls = _calls_of(self)
        inputs = None if calls is None else by_name(plain.forward, args, kwargs)
        if calls is None or inputs is None:
            return plain.forward(self, *args, **kwargs)

        if not is_decoder(self.base_model):
            may_pack = calls.options.packing is not False
            with calling(reading.caller_of_encoder(self, calls, inputs) if may_pack else None):
                return plain.forward(self, *args, **kwargs)

        step = reading.training_step(self)
        if step is None:
            _count_unknown_trainer(self, calls, inputs)
        if (output := _without_logits(self, calls, inputs, step)) is not None:
            return output
        return _with_logits(self, calls, inputs, step, functools.partial(plain.forward, self, *args, **kwargs))

    if getattr(plain, "generate", None) is not GenerationMixin.generate:
        return {"__call__": call, "forward": forward}

    @functools.wraps(plain.generate)
    def generate(self: PreTrainedModel, *args: object, **kwargs: object) -> object:
        is_closed = _calls_of(self) is not None and _runs_only_library_code(self, args, kwargs)
        with unchanged_models() if is_closed else contextlib.nullcontext():
            return plain.generate(self, *args, **kwargs)

    return {"__call__": call, "forward": forward, "generate": generate}


def _runs_only_library_code(model: PreTrainedModel, args: tuple[object, ...], kwargs: Inputs) -> bool:
    """A hook, a streamer or a logits processor could switch adapters between two tokens of ``generate``."""
    values = tree_leaves((args, dict(kwargs)))
    is_data = all(isinstance(each, Tensor | int | float | GenerationConfig | None) for each in values)
    if not (is_data and family_of(model)):
        return False
    return not any(is_hooked(each) for outer in (model, model.base_model) for each in (outer, *outer.children()))


def install_on_tuner() -> None:
    """Wrap the forward of PEFT's ``BaseTuner``, once. That of PEFT 0.20 skips the model's ``__call__``."""
    original = BaseTuner.forward

    @functools.wraps(original)
    def forward(self: BaseTuner, *args: object, **kwargs: object) -> object:
        if not kwargs.get(trl_head.FLAG):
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
    return run_outer_call(model, functools.partial(_with_replaced_forward, model, calls, inputs, call, args, kwargs))


def _with_replaced_forward(
    model: PreTrainedModel,
    calls: DecoderCalls,
    inputs: Inputs,
    call: Callable[..., object],
    args: tuple[object, ...],
    kwargs: Inputs,
) -> object:
    if inputs.get(trl_head.FLAG) and has_labels(inputs):
        return _with_head_of_trl(model, calls, inputs, functools.partial(call, *args, **kwargs))
    if TRL_HEAD.matches(model) and torch.is_grad_enabled() and not trl_head.takes_its_flag(model):
        reason = Refusal(f"its forward has no {trl_head.FLAG}")
        TRL_HEAD.count(model.base_model, reason)
        warn_of_version(TRL_HEAD.name, "trl", reason)

    # A wrapper that is older than use_backend holds the forward of the original class.
    passes = calls.total(CHUNKED_HEAD.name)
    step = reading.training_step(model)
    if not (wraps_class_forward(model) or hooks_of(model)):
        if (output := _without_logits(model, calls, inputs, step, call)) is not None:
            return output
    output = _with_logits(model, calls, inputs, step, functools.partial(call, *args, **kwargs))
    if calls.options.logits is False and calls.total(CHUNKED_HEAD.name) == passes and torch.is_grad_enabled():
        _count_logits(model, calls, Refusal("the model's forward is replaced"))
    return output


def _with_head_of_trl(
    model: PreTrainedModel, calls: DecoderCalls, inputs: Inputs, call: Callable[[], object]
) -> object:
    if reason := trl_head.install(TRL_HEAD, SCREENING):
        TRL_HEAD.count(model.base_model, reason)

    if is_sft := is_step_of_sft():
        int8_forward.probe_if_sharded(model, calls)

    read = targets_of(inputs) != IGNORED
    with calling(Caller(model.base_model, read, hides_the_rest=True, fused_head=model.get_output_embeddings())):
        with int8_forward.if_accurate(model, calls, inputs) if is_sft else contextlib.nullcontext():
            return call()


def _with_logits(
    model: PreTrainedModel, calls: DecoderCalls, inputs: Inputs, step: TrainerStep | None, call: Callable[[], object]
) -> object:
    packing = calls.options.packing
    if step and packing is None and (read := reading.read_by_trainer(model, calls, inputs, step)) is not None:
        with calling(Caller.under_trainer(model.base_model, read)):
            return call()
    if not (step or is_capturing()):
        suggest_options(model, calls, inputs)

    if not packing or is_capturing():  # padding is then computed, whatever the call reads
        note_backbone(calls, CAPTURED if packing else None)  # also if the model calls its parts by itself
        return call()

    tokens = tokens_of(inputs)
    if not isinstance(tokens, Tensor) or tokens.ndim < 2 or tokens.shape[1] < 2:  # such as a step of generation
        return call()

    positions = calls.positions
    read = reading.positions_read(model, inputs) if has_usual_head(model, model.base_model) else None
    with calling(Caller(model.base_model, read)):
        output = call()
    if calls.positions == positions and torch.is_grad_enabled():
        count_pass(model.base_model, BYPASSED, tokens.shape[:2].numel())
    return output


def _without_logits(
    model: PreTrainedModel,
    calls: DecoderCalls,
    inputs: Inputs,
    step: TrainerStep | None,
    call: Callable[..., ModelOutput] | None = None,
) -> ModelOutput | None:
    """Return the output under ``logits=False``, which a trainer implies, or None to leave the call to the model."""
    logits = calls.options.logits
    is_implied = step is not None and logits is None and has_labels(inputs) and CHUNKED_HEAD.matches(model)
    if not (logits is False or is_implied):
        return None
    if not torch.is_grad_enabled() and not (model.training and has_labels(inputs)):  # evaluation or generation
        return None
    if reason := _refuse_mode(model) or refuse_head(model, inputs):
        _count_logits(model, calls, reason)
        return None
    int8_forward.probe_if_sharded(model, calls)
    if not (targets_of(inputs) != IGNORED).any():
        CHUNKED_HEAD.count(model.base_model, Refusal("no token is trained"))
        return None

    with int8_forward.if_accurate(model, calls, inputs):
        split = Split(model, inputs, call, hides_the_cache=step is not None)
    if reason := split.refuse():
        _count_logits(model, calls, reason)
        return split.finish_with_logits(inputs)
    CHUNKED_HEAD.count(model.base_model)
    return split.finish_without_logits(inputs.get("num_items_in_batch"), SCREENING)


def _count_unknown_trainer(model: PreTrainedModel, calls: DecoderCalls, inputs: Inputs) -> None:
    """Let the report say why a trainer does not imply ``logits=False``."""
    is_open = calls.options.logits is None and has_labels(inputs) and torch.is_grad_enabled()
    if is_open and not _refuse_mode(model) and (cause := refuse_caller()):
        remedy = "pass logits=False to use_backend, if training needs only the loss"
        CHUNKED_HEAD.count(model.base_model, Refusal(f"the caller may read the logits: {cause}", remedy))


def _refuse_mode(model: PreTrainedModel) -> Refusal | None:
    if not CHUNKED_HEAD.matches(model):
        return Refusal(f"{type(model).__name__} is not a causal LM")
    if not model.training:
        return Refusal("the model is in evaluation mode", "call model.train()")
    if vars(model).get("_is_replica"):
        return REPLICA
    return CAPTURED if is_capturing() else None


def _count_logits(model: PreTrainedModel, calls: DecoderCalls, reason: Refusal) -> None:
    CHUNKED_HEAD.count(model.base_model, reason)
    if calls.options.logits is False:
        calls.warn_of_option("logits=False", reason, has_applied=bool(calls.rewrites[CHUNKED_HEAD.name, None]))
