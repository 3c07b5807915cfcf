"""Causal attention over sequences of different lengths on torch's fused CUDA kernels, without padding.

FlashAttention needs sm_80 and 16 bits. The memory-efficient kernel covers a T4 and float32. It has no grouped queries,
and its autograd formula has no window. Both operators are private, so the self-test checks them on each device.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.backends.cuda import SDPAParams, can_use_efficient_attention, can_use_flash_attention

#: The ``custom_mask_type`` that aligns the last query with the last key, as FlashAttention does.
_CAUSAL_FROM_BOTTOM_RIGHT = 2


class Segments(NamedTuple):
    """Consecutive runs of tokens. The queries of each attend to the keys of its ancestors, and causally to its own."""

    #: int32 offsets of each segment's queries and keys, and the total.
    query_starts: Tensor
    key_starts: Tensor
    most_queries: int
    most_keys: int
    #: The token of each key, or None if no segment has an ancestor.
    keys: Tensor | None

    @classmethod
    def of(cls, ends: Sequence[int], parents: Sequence[int], device: torch.device) -> "Segments":
        """Describe segments with these ends. A parent is an earlier segment, or -1."""
        paths: list[np.ndarray] = []
        for start, end, parent in zip((0, *ends), ends, parents):
            own = np.arange(start, end)
            paths.append(own if parent < 0 else np.concatenate([paths[parent], own]))

        starts = np.array([(0, *ends), np.cumsum([0, *map(len, paths)])], np.int32)
        query_starts, key_starts = torch.from_numpy(starts).to(device, non_blocking=True)
        most_queries, most_keys = np.diff(starts).max(1).tolist()
        keys = torch.from_numpy(np.concatenate(paths)).to(device, non_blocking=True) if max(parents) >= 0 else None
        return cls(query_starts, key_starts, most_queries, most_keys, keys)


class Options(NamedTuple):
    scale: float
    #: The number of keys that a query sees, including its own, or 0 for all.
    window: int = 0
    dropout_p: float = 0.0


Kernel = Callable[[Tensor, Tensor, Tensor, Segments, Options], Tensor]


def find_kernel(query: Tensor, key: Tensor, value: Tensor, options: Options) -> Kernel | None:
    """Return a kernel that torch allows for these states of shape [1, heads, tokens, width], or None."""
    if not query.is_cuda or query.shape[3] % 8 or value.shape[3] != query.shape[3]:
        return None
    if can_use_flash_attention(SDPAParams(query, key, value, None, options.dropout_p, True, True)):
        return _flash
    has_efficient = can_use_efficient_attention(SDPAParams(query, query, query, None, options.dropout_p, True, False))
    return _efficient if has_efficient and not options.window else None


def attend(kernel: Kernel, states: Sequence[Tensor], segments: Segments, options: Options) -> Tensor:
    """Map queries, keys and values of shape [1, heads, tokens, width] to [1, tokens, heads, width]."""
    query, key, value = (each.squeeze(0).transpose(0, 1) for each in states)
    if segments.keys is not None:
        key, value = key.index_select(0, segments.keys), value.index_select(0, segments.keys)
    return kernel(query, key, value, segments, options)[None]


def _flash(query: Tensor, key: Tensor, value: Tensor, segments: Segments, options: Options) -> Tensor:
    window = {"window_size_left": options.window - 1, "window_size_right": 0} if options.window else {}
    arguments = query, key, value, *segments[:4], options.dropout_p
    return torch.ops.aten._flash_attention_forward.default(*arguments, True, False, scale=options.scale, **window)[0]


def _efficient(query: Tensor, key: Tensor, value: Tensor, segments: Segments, options: Options) -> Tensor:
    if (groups := query.shape[1] // key.shape[1]) > 1:
        key, value = key.repeat_interleave(groups, 1), value.repeat_interleave(groups, 1)
    has_backward = torch.is_grad_enabled()
    arguments = query[None], key[None], value[None], None, *segments[:4], options.dropout_p
    operator = torch.ops.aten._efficient_attention_forward.default
    return operator(*arguments, _CAUSAL_FROM_BOTTOM_RIGHT, has_backward, scale=options.scale)[0].squeeze(0)
