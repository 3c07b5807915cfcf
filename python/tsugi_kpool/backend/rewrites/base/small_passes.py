"""Leaves the layers of a small float32 inference pass to torch, such as those of one query or one generated token.

No kernel gains there, and deciding about each layer would take a tenth of the time. Layers in training mode are still
rewritten, because their dropout masks must not depend on grad mode.
"""

import contextlib
import threading
from collections.abc import Iterator

import torch
from torch import Tensor, nn

#: Below this, attention stays with torch in any pass.
_MIN_TOKENS = 16
#: The same for a single row, which has no padding to skip.
_MIN_ROW = 64


class _Current(threading.local):
    is_small = False


current = _Current()


def is_small(backbone: nn.Module, tokens: object) -> bool:
    if torch.is_grad_enabled() or backbone.training or type(tokens) is not Tensor:
        return False
    least = _MIN_ROW if tokens.shape[:1] == (1,) else _MIN_TOKENS
    if not tokens.is_cpu or tokens.shape[:2].numel() >= least or torch.is_autocast_enabled("cpu"):
        return False
    weight = next(backbone.parameters(), None)
    return weight is not None and weight.dtype is torch.float32


@contextlib.contextmanager
def leaving_to_torch(is_wanted: bool) -> Iterator[None]:
    before, current.is_small = current.is_small, is_wanted
    try:
        yield
    finally:
        current.is_small = before
