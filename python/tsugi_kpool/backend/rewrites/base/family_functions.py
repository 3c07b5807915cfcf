"""Wraps a function that all models of a family of transformers share."""

import functools
import sys
from collections.abc import Callable
from typing import TypeVar

from torch import nn

T = TypeVar("T")


def wrap_function(plain: type[nn.Module], name: str, wrapper: Callable[..., object]) -> None:
    """Call ``wrapper`` with the function of this class's family and its arguments, unless that is replaced already."""
    names = vars(sys.modules[plain.__module__])
    original = names.get(name)
    if original is None or getattr(original, "__module__", None) != plain.__module__:
        return
    if not isinstance(original, nn.Module):
        names[name] = functools.partial(wrapper, original)
    elif "forward" not in vars(original):  # the kernels package has wrapped it, and finds it by name when unpickling
        vars(original)["forward"] = functools.partial(wrapper, original.forward)


def original_of(function: Callable[..., T]) -> Callable[..., T]:
    wrapper = function.forward if isinstance(function, nn.Module) else function
    return wrapper.args[-1] if isinstance(wrapper, functools.partial) and wrapper.args else wrapper
