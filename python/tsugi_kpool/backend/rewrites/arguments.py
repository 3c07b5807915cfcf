"""Names the arguments of a call of a model."""

import functools
import inspect
from collections.abc import Callable

from .packing import Inputs


def by_name(forward: Callable[..., object], args: tuple[object, ...], kwargs: Inputs) -> Inputs | None:
    """Return the arguments of a method's call by name, or None if some have no name."""
    if not args:
        return dict(kwargs)
    names = parameters_of(forward)[: len(args)]
    return dict(zip(names, args)) | kwargs if len(names) == len(args) and kwargs.keys().isdisjoint(names) else None


@functools.lru_cache(maxsize=256)
def parameters_of(method: Callable[..., object]) -> list[str]:
    parameters = inspect.signature(method).parameters.values()
    return [each.name for each in parameters if each.kind is each.POSITIONAL_OR_KEYWORD][1:]
