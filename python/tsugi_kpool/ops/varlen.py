"""Causal attention over sequences of different lengths on torch's fused CUDA kernels, without padding.

FlashAttention needs sm_80 and 16 bits. The memory-efficient kernel covers a T4 and float32. It has no grouped queries,
and its autograd formula has no window. Both operators are private, so the self-test checks them on each device.
They get only options that it covers. Dropout is none of those: in torch 2.11, the memory-efficient kernel draws another
mask in its backward pass.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.backends.cuda import SDPAParams, can_use_efficient_attention, can_use_flash_attention

from ..util.rows import repeat_rows, upload

#: The dtypes and head widths that the self-test covers. torch selects among its kernels by both.
DTYPES = (torch.float32, torch.bfloat16, torch.float16)
WIDTHS = (16, 32, 64, 80, 96, 128, 256)
#: The ``custom_mask_type`` that aligns the last query with the last key, as FlashAttention does.
_CAUSAL_FROM_BOTTOM_RIGHT = 2
#: The workspace of the memory-efficient kernel has room for the longest segment in every segment.
_MOST_PADDED = 3


class Offsets(NamedTuple):
    """The arguments that describe some segments to a kernel."""

    #: int32 offsets of each segment's queries and keys, and the total.
    query_starts: Tensor
    key_starts: Tensor
    most_queries: int
    most_keys: int

    @classmethod
    def of(cls, lengths: np.ndarray, device: torch.device) -> "Offsets":
        """``lengths`` [2, segments] has the numbers of queries and of keys."""
        starts = np.pad(lengths.cumsum(1), ((0, 0), (1, 0))).astype(np.int32)
        query_starts, key_starts = upload(starts, device)
        return cls(query_starts, key_starts, *lengths.max(1).tolist())


class Segments(NamedTuple):
    """Consecutive runs of tokens. The queries of each attend to the keys of its ancestors, and causally to its own."""

    offsets: Offsets
    #: The token of each key, or None if no segment has an ancestor.
    keys: Tensor | None
    #: Groups of consecutive segments for the memory-efficient kernel, and their numbers of queries and of keys.
    groups: list[Offsets]
    group_queries: list[int]
    group_keys: list[int]

    @classmethod
    def of(cls, ends: Sequence[int], parents: Sequence[int], device: torch.device) -> "Segments":
        """Describe segments with these ends. A parent is an earlier segment, or -1."""
        paths = key_paths(ends, parents)
        keys = upload(np.concatenate(paths), device) if max(parents) >= 0 else None

        lengths = np.array([np.diff((0, *ends)), [*map(len, paths)]])
        offsets = Offsets.of(lengths, device)
        parts = np.split(lengths, _group_starts(lengths[1].tolist()), 1)
        groups = [Offsets.of(part, device) for part in parts] if len(parts) > 1 else [offsets]
        group_queries, group_keys = np.transpose([part.sum(1) for part in parts]).tolist()
        return cls(offsets, keys, groups, group_queries, group_keys)


def key_paths(ends: Sequence[int], parents: Sequence[int]) -> list[np.ndarray]:
    """Return the tokens that are the keys of each segment."""
    paths: list[np.ndarray] = []
    for start, end, parent in zip((0, *ends), ends, parents):
        own = np.arange(start, end)
        paths.append(own if parent < 0 else np.concatenate([paths[parent], own]))
    return paths


def _group_starts(lengths: Sequence[int]) -> list[int]:
    """Divide segments so that each group, padded to its longest, has at most :data:`_MOST_PADDED` times all tokens."""
    limit = _MOST_PADDED * sum(lengths)
    starts, longest = [0], 0
    for index, length in enumerate(lengths):
        longest = max(longest, length)
        if (index + 1 - starts[-1]) * longest > limit:
            starts.append(index)
            longest = length
    return starts[1:]


class Options(NamedTuple):
    scale: float
    #: The number of keys that a query sees, including its own, or 0 for all.
    window: int = 0


Kernel = Callable[[Tensor, Tensor, Tensor, Segments, Options], Tensor]


def find_kernel(query: Tensor, key: Tensor, value: Tensor, options: Options) -> Kernel | None:
    """Return a kernel that torch allows for these states of shape [1, heads, tokens, width], or None."""
    if not (query.is_cuda and query.dtype in DTYPES and query.shape[3] in WIDTHS and value.shape[3] == query.shape[3]):
        return None
    if can_use_flash_attention(SDPAParams(query, key, value, None, 0.0, True, True)):
        return _flash
    has_efficient = can_use_efficient_attention(SDPAParams(query, query, query, None, 0.0, True, False))
    return _efficient if has_efficient and not options.window else None


def attend(kernel: Kernel, states: Sequence[Tensor], segments: Segments, options: Options) -> Tensor:
    """Map queries, keys and values of shape [1, heads, tokens, width] to [1, tokens, heads, width]."""
    query, key, value = (each.squeeze(0).transpose(0, 1) for each in states)
    if segments.keys is not None:
        key, value = repeat_rows(key, segments.keys), repeat_rows(value, segments.keys)
    return kernel(query, key, value, segments, options)[None]


def _flash(query: Tensor, key: Tensor, value: Tensor, segments: Segments, options: Options) -> Tensor:
    window = {"window_size_left": options.window - 1, "window_size_right": 0} if options.window else {}
    arguments = query, key, value, *segments.offsets, 0.0
    return torch.ops.aten._flash_attention_forward.default(*arguments, True, False, scale=options.scale, **window)[0]


def _efficient(query: Tensor, key: Tensor, value: Tensor, segments: Segments, options: Options) -> Tensor:
    if (repeats := query.shape[1] // key.shape[1]) > 1:
        key, value = key.repeat_interleave(repeats, 1), value.repeat_interleave(repeats, 1)
    if len(segments.groups) == 1:
        return _efficient_group(query, key, value, segments.offsets, options)

    queries = query.split(segments.group_queries)
    keys, values = key.split(segments.group_keys), value.split(segments.group_keys)
    return torch.cat([_efficient_group(*group, options) for group in zip(queries, keys, values, segments.groups)])


def _efficient_group(query: Tensor, key: Tensor, value: Tensor, offsets: Offsets, options: Options) -> Tensor:
    arguments = query[None], key[None], value[None], None, *offsets, 0.0
    operator = torch.ops.aten._efficient_attention_forward.default
    return operator(*arguments, _CAUSAL_FROM_BOTTOM_RIGHT, True, scale=options.scale)[0].squeeze(0)
