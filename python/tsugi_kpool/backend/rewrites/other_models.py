"""Tells a program, once, if its trainer also runs a 16-bit model that torch emulates, such as a teacher."""

import sys
import weakref
from collections.abc import Iterator

import torch
from torch import nn
from transformers import PreTrainedModel

from ..core.calls import CALLS, DecoderCalls
from ..frozen.dense import SLOW_DTYPES, is_slow_in_torch
from .probing import stack

#: By their ids, because a trainer need not be hashable.
_inspected: weakref.WeakValueDictionary[int, object] = weakref.WeakValueDictionary()


def suggest_other_models(backbone: nn.Module, calls: DecoderCalls) -> None:
    is_training = backbone.training and torch.is_grad_enabled()
    trainer = _running_trainer() if is_training and SLOW_DTYPES else None
    if trainer is None or id(trainer) in _inspected:
        return
    _inspected[id(trainer)] = trainer

    names: dict[nn.Module, str] = {}
    for name, model in _models_of(trainer):
        if model not in names and _is_emulated(model):
            names[model] = name
    if names:
        lines = " and ".join(f"use_backend({name}.requires_grad_(False))" for name in names.values())
        calls.warn(
            f"use_backend: {' and '.join(names.values())} will run on torch's 16-bit matmuls, which this CPU emulates, "
            f"and may take most of each step. If it is not trained, call {lines} before training."
        )


def _running_trainer() -> object | None:
    kind = getattr(sys.modules.get("transformers.trainer"), "Trainer", ())
    steps = (frame for frame in stack.callers() if frame.f_code.co_name == "training_step")
    return next((owner for frame in steps if isinstance(owner := frame.f_locals.get("self"), kind)), None)


def _models_of(trainer: object) -> Iterator[tuple[str, nn.Module]]:
    """Yield each model with the expression for it. TRL keeps teachers in a dictionary, and reward models in a list."""
    for name, value in vars(trainer).items():
        if isinstance(value, nn.Module):
            yield f"trainer.{name}", value
        elif type(value) in (dict, list, tuple):
            items = value.items() if type(value) is dict else enumerate(value)
            yield from ((f"trainer.{name}[{key!r}]", each) for key, each in items if isinstance(each, nn.Module))


def _is_emulated(model: nn.Module) -> bool:
    modules = [*model.modules()]
    if any(CALLS in vars(each) for each in modules) or not any(isinstance(each, PreTrainedModel) for each in modules):
        return False
    return any(isinstance(each, nn.Linear) and is_slow_in_torch(each.weight) for each in modules)
