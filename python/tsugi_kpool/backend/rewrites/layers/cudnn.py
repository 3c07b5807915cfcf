"""Decides which packed passes may take cuDNN's attention.

From sm_90, torch prefers it as its fastest. But it takes up to a second to build a plan for each new shape, which pays
only for long rows whose shape recurs.
"""

import contextlib
import weakref
from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager

import torch
from torch import Tensor

from ..base.layout import Layout

_LONG_ROW = 2048
#: A shape gets a plan with this pass, as long as fewer than ``_MOST_PLANS`` have one.
_RECURRENCES, _MOST_PLANS = 8, 8

_passes: Counter[tuple[int, int]] = Counter()
#: Each pass decides once, so that its recomputation takes the same kernel.
_has_plan: weakref.WeakKeyDictionary[Layout, bool] = weakref.WeakKeyDictionary()
#: For each open :func:`avoiding`, whether cuDNN was enabled before it.
_were_enabled: list[bool] = []


@contextlib.contextmanager
def avoiding() -> Iterator[None]:
    """Turn cuDNN's attention off, except where :func:`for_rows` finds that it pays."""
    backends = torch.backends.cuda
    _were_enabled.append(backends.cudnn_sdp_enabled())
    try:
        with _enabled(_were_enabled[-1] and not backends.math_sdp_enabled()):  # the caller may allow no other kernel
            yield
    finally:
        _were_enabled.pop()


def for_rows(query: Tensor, layout: Layout) -> AbstractContextManager[None]:
    """Return the context in which torch attends within the rows of a packed batch."""
    if not query.is_cuda:
        return contextlib.nullcontext()

    shape = len(query), query.shape[2]
    if layout not in _has_plan:
        _has_plan[layout] = layout.is_rectangular and _recurs(shape)
    if _has_plan[layout]:
        return _enabled(torch.backends.cuda.cudnn_sdp_enabled() or any(_were_enabled))
    return contextlib.nullcontext() if [*shape] == [*layout.source.shape] else avoiding()


def expect_recurrence(layout: Layout) -> None:
    """Decide for equal rows that are captured in a graph, which keeps the kernel of its first pass."""
    _has_plan[layout] = layout.longest >= _LONG_ROW


def _recurs(shape: tuple[int, int]) -> bool:
    if shape[1] < _LONG_ROW:
        return False
    if sum(count >= _RECURRENCES for count in _passes.values()) < _MOST_PLANS:
        _passes[shape] += 1
    return _passes[shape] >= _RECURRENCES


@contextlib.contextmanager
def _enabled(is_enabled: bool) -> Iterator[None]:
    before = torch.backends.cuda.cudnn_sdp_enabled()
    torch.backends.cuda.enable_cudnn_sdp(is_enabled)
    try:
        yield
    finally:
        torch.backends.cuda.enable_cudnn_sdp(before)
