"""What a model with a head does under ``torch.compile``.

A compiled graph has only the LoRA operators, because packing and the chunked loss depend on each batch's values. They
gain more than the compiler does, so a trainer's step leaves the compiler and runs as it would without it.
"""

import functools
from collections.abc import Callable

import torch
from torch._compile import _disable_dynamo
from transformers import PreTrainedModel

from ...util.warn import warn_user
from ..core.calls import CALLS
from .probing import stack


def leaving_for_trainers(method: Callable[..., object]) -> Callable[..., object]:
    """Wrap a model's ``__call__`` or its ``forward``. Either may be the first that Dynamo traces."""

    @functools.wraps(method)
    def wrapper(self: PreTrainedModel, *args: object, **kwargs: object) -> object:
        if torch.compiler.is_dynamo_compiling() and _leaves_compiler(self):
            return _eagerly(method, self, *args, **kwargs)
        return method(self, *args, **kwargs)

    return wrapper


def _leaves_compiler(model: PreTrainedModel) -> bool:
    if not (model.training and torch.is_grad_enabled() and CALLS in model.base_model.__dict__):
        return False
    options = model.base_model.__dict__[CALLS].options
    return _decide(options.packing, options.logits, model.can_generate())


def _decide(packing: bool | None, logits: bool | None, is_language_model: bool) -> bool:
    """Dynamo calls this once while it traces, and takes the result for a constant."""
    if is_language_model and packing is not False and _is_under_known_trainer():
        if _may_break_graph():
            return True
        warn_user("use_backend: with fullgraph=True, batches stay padded and keep their logits. Compile without it.")
        return False

    for option in ["packing=True"] * bool(packing) + ["logits=False"] * (logits is False):
        warn_user(f"use_backend: {option} has no effect: the whole model is compiled")
    return False


_decide._dynamo_marked_constant = True  # type: ignore[attr-defined]


def _is_under_known_trainer() -> bool:
    frames = stack.callers_in_trainer()
    return bool(frames) and stack.module_of(frames[-1]).startswith(("transformers.", "trl."))


def _may_break_graph() -> bool:
    from torch._dynamo.symbolic_convert import InstructionTranslator

    tracer = InstructionTranslator.current_tx()
    return not (tracer.one_graph or tracer.error_on_graph_break)


@_disable_dynamo  # unlike torch.compiler.disable, this imports Dynamo only when it is called
def _eagerly(function: Callable[..., object], *args: object, **kwargs: object) -> object:
    return function(*args, **kwargs)
