"""Keeps ``generate`` fast after ``merge_and_unload()``.

A merged model must have plain classes, because quantizers and exporters select layers by their exact type. So it is
accelerated only while it generates.
"""

import contextlib
import functools
import threading
import weakref
from collections.abc import Callable, Iterator

import torch
from torch import nn
from transformers import GenerationMixin

#: Accelerates a model and returns a function that undoes it, or leaves the model alone and returns None.
Accelerate = Callable[[nn.Module], Callable[[], None] | None]


class _Requests:
    """The calls of one model's ``generate``. The first accelerates the model, and the last restores it."""

    def __init__(self, accelerate: Accelerate):
        self._accelerate = accelerate
        self._undo: Callable[[], None] | None = None
        self._lock = threading.Lock()
        self._count = 0

    @contextlib.contextmanager
    def one_more(self, model: nn.Module) -> Iterator[None]:
        with self._lock:
            if not self._count:
                self._undo = self._accelerate(model)
            self._count += 1
        try:
            yield
        finally:
            with self._lock:
                self._count -= 1
                if not self._count and self._undo is not None:
                    self._undo()
                    self._undo = None


_models: weakref.WeakKeyDictionary[nn.Module, _Requests] = weakref.WeakKeyDictionary()


def is_merged(model: nn.Module) -> bool:
    """Return whether this model generates, and has lost its adapters in this process or has only frozen weights."""
    is_frozen = not any(parameter.requires_grad for parameter in model.parameters())
    return isinstance(model, GenerationMixin) and (model in _models or is_frozen)


def generate_within(model: nn.Module, accelerate: Accelerate) -> None:
    """Apply this function for the duration of each later ``generate`` of the model on the CPU."""
    _models[model] = _Requests(accelerate)
    original = GenerationMixin.generate
    if hasattr(original, "_tsugi_original"):
        return

    @functools.wraps(original)
    def generate(self: GenerationMixin, *args: object, **kwargs: object) -> object:
        requests = None if torch.compiler.is_compiling() else _models.get(self)
        if requests is None or self.device.type != "cpu":
            return original(self, *args, **kwargs)
        with requests.one_more(self):
            return original(self, *args, **kwargs)

    vars(generate)["_tsugi_original"] = original
    GenerationMixin.generate = generate
