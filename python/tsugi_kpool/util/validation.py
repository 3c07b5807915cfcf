"""Validation of configuration fields."""

import math
from collections.abc import Callable, Container
from typing import Any


def check_fields(
    config: Any, names: str, allows: Callable[[Any], bool], expected: str, optional: Container[str]
) -> None:
    """Raise ValueError for the first of the space-separated fields that is not allowed. ``optional`` ones may be None."""
    for name in names.split():
        value = getattr(config, name)
        if not allows(value) and not (value is None and name in optional):
            raise ValueError(f"{name} is {value!r}, expected {expected}")


def is_whole(value: Any, least: int = 1) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and value >= least


def is_finite(value: Any) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool) and math.isfinite(value)


def is_positive(value: Any) -> bool:
    return is_finite(value) and value > 0
