"""Which matmuls with a frozen weight may run in int8. ``backend/frozen/precision.py`` decides that."""

import threading
from typing import NamedTuple

from torch import Tensor


class Balanced(NamedTuple):
    """A forward matmul in int8, with what makes it accurate (``src/cpu/integer/balance.rs``)."""

    column_scales: Tensor
    exact_rows: Tensor
    #: The value of ``TSUGI_KPOOL_INT8``, for the backward pass.
    setting: str


class OnGpu(NamedTuple):
    """A layer's matmuls on a GPU, where the forward pass decides for both. They are those of ``int8_matmul.py``."""

    method: int
    in_backward: bool
    #: Both are None if the forward matmul has 16 bits. The scales are in bfloat16.
    column_scales: Tensor | None
    exact_rows: Tensor | None


#: A string is a value of ``TSUGI_KPOOL_INT8``.
Passes = str | Balanced


class _Backward(threading.local):
    """On the CPU, a backward pass runs in the thread that has called it."""

    allows_int8 = False


backward = _Backward()


def setting_of(passes: Passes) -> str:
    return passes if isinstance(passes, str) else passes.setting


def forward_arguments(passes: Passes) -> tuple[bool, Tensor | None, Tensor | None]:
    """Return ``allow_int8``, ``column_scales`` and ``exact_rows`` for an operator's forward pass."""
    return (passes == "all", None, None) if isinstance(passes, str) else (True, passes.column_scales, passes.exact_rows)


def forward_options(passes: Passes) -> dict[str, object]:
    """Return those of :func:`forward_arguments` that are not the defaults, by name."""
    if isinstance(passes, str):
        return {"allow_int8": True} if passes == "all" else {}
    return {"allow_int8": True, "column_scales": passes.column_scales, "exact_rows": passes.exact_rows}


def in_forward(passes: Passes) -> bool:
    return forward_arguments(passes)[0]


def in_backward(passes: Passes) -> bool:
    """Return whether an input gradient uses int8 now."""
    setting = setting_of(passes)
    return backward.allows_int8 if setting == "auto" else setting != "off"
