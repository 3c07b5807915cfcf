"""Names the arguments of a call, so that a library may add or reorder parameters."""

import functools
import inspect
from collections.abc import Callable, Collection, Mapping
from typing import Any

from ...core.refusal import Refusal

#: The arguments of a call, by name.
Inputs = dict[str, Any]
_CONSTANTS = (int, float, str, tuple)
signature_of = functools.lru_cache(maxsize=256)(inspect.signature)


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


def bind(
    function: Callable[..., object], args: tuple[object, ...], kwargs: Mapping[str, object], known: Collection[str]
) -> Inputs | Refusal:
    """Return the values of the ``known`` parameters in a call, or a refusal if another one does not have its default.

    Probes call a function with those defaults.
    """
    signature = signature_of(function)
    try:
        bound = signature.bind(*args, **kwargs)
    except TypeError as error:
        return Refusal(str(error))
    bound.apply_defaults()

    for name, parameter in signature.parameters.items():
        value = bound.arguments[name]
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            is_default = not value
        else:
            is_default = value is parameter.default or (type(value) in _CONSTANTS and value == parameter.default)
        if not (name in known or is_default):
            return Refusal(f"the call has the argument {name}")
    return {name: value for name, value in bound.arguments.items() if name in known}
