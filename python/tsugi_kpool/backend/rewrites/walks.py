"""Faster forms of the two methods with which ``Trainer`` walks over all modules in every pass.

It has just waited for the loss at those times, so the GPU is idle. With LoRA, a model has thousands of modules, and
each walk takes several milliseconds.
"""

import functools
import operator
import weakref
from collections.abc import Callable

import torch
from torch import nn
from transformers import PreTrainedModel

#: For each model, all that its latest count of parameters depends on, and that count.
_counts: weakref.WeakKeyDictionary[nn.Module, tuple[object, int]] = weakref.WeakKeyDictionary()
_form_of = operator.attrgetter("__class__", "shape", "dtype", "requires_grad")


def methods_of_backbone(plain: type[PreTrainedModel]) -> dict[str, Callable[..., object]]:
    @functools.wraps(plain.train)
    def train(self: PreTrainedModel, mode: bool = True) -> PreTrainedModel:
        return self if _is_in_mode(self, plain, mode) else plain.train(self, mode)

    return {"train": train}


def methods_of_model(plain: type[PreTrainedModel]) -> dict[str, Callable[..., object]]:
    @functools.wraps(plain.num_parameters)
    def num_parameters(self: PreTrainedModel, *args: bool, **kwargs: bool) -> int:
        key = args, kwargs, plain.num_parameters, _parameters_of(self)
        known = _counts.get(self)
        if known is None or known[0] != key:
            known = _counts[self] = key, plain.num_parameters(self, *args, **kwargs)
        return known[1]

    return {"num_parameters": num_parameters} if plain.num_parameters is PreTrainedModel.num_parameters else {}


def _all_modules(root: nn.Module) -> list[nn.Module]:
    """Like ``root.modules()``, in another order and without building names."""
    found, seen = [root], {root, None}
    for module in found:
        for child in module.__dict__["_modules"].values():
            if child not in seen:
                seen.add(child)
                found.append(child)
    return found


def _is_in_mode(backbone: PreTrainedModel, plain: type[PreTrainedModel], mode: bool) -> bool:
    """Return whether ``train(mode)`` would change nothing. Kernels of the Hub depend on the mode too."""
    if plain.train is not PreTrainedModel.train or getattr(backbone, "use_kernels", False):
        return False

    modules = _all_modules(backbone)
    classes = {type(module) for module in modules[1:]}
    if any(cls.train is not nn.Module.train for cls in classes):
        return False
    return all(own["training"] is mode and "train" not in own for own in map(vars, modules))


def _parameters_of(model: nn.Module) -> object:
    """Describe the parameters without referring to them. Their ids show which are tied."""
    modules = _all_modules(model)
    parameters = [each for module in modules for each in module.__dict__["_parameters"].values() if each is not None]
    with torch._C.DisableTorchFunctionSubclass():  # bitsandbytes' own is slow
        return [*map(type, modules)], [*map(id, parameters)], [*map(_form_of, parameters)]
