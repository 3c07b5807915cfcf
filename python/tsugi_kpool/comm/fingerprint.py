"""64-bit fingerprints of tensors, computed on their device.

A tensor's bytes are read as 32-bit words x_k and summed as x_k w_k modulo 2^64, where w_k is an odd hash of k. An integer
sum does not depend on the order of reduction, and an odd factor reveals every change of a single word. Different tensors
collide with a probability of at most about 2^-33 (if only signs differ). This is not a cryptographic hash.
"""

from collections.abc import Sequence
from functools import lru_cache

import torch
from torch import Tensor

from .. import ops
from ..ops.arrays import array_of
from ..ops.autograd import cached_for_process
from ..util.tensors import flatten

_ROW = 4096  # words that share a factor
# Words per pass; their products take 128 MB on a device. The fingerprint does not depend on it.
_CHUNK = 4096 * _ROW
# At most 32 bits, because the top bits of two 64-bit words would cancel.
_WORDS = {1: torch.uint8, 2: torch.int16, 4: torch.int32}


def fingerprint(tensor: Tensor) -> Tensor:
    """Return an int64 scalar on the tensor's device, without a device sync. Raises for meta, sparse and opaque tensors."""
    flat = _plain(tensor.detach()).contiguous().flatten()
    size = next(size for size in (4, 2, 1) if flat.numel() * flat.element_size() % size == 0)
    if flat.element_size() > size:  # elements of 8 bytes
        flat = flat.view(_WORDS[size])
    elements = _CHUNK * size // flat.element_size()
    total = torch.zeros((), dtype=torch.int64, device=flat.device)
    for number, start in enumerate(range(0, flat.numel(), elements)):
        chunk = flat[start : start + elements]
        if chunk.storage_offset() * chunk.element_size() % size:  # a wider view needs an aligned start
            chunk = chunk.clone()
        total += _weighted_sum(chunk.view(_WORDS[size]), first_row=number * (_CHUNK // _ROW))
    return total


def adapter_fingerprint(parameters: Sequence[Tensor]) -> Tensor:
    """Return one fingerprint of many small tensors, which are concatenated first."""
    total = torch.zeros((), dtype=torch.int64, device=parameters[0].device)
    for number, dtype in enumerate(dict.fromkeys(p.dtype for p in parameters)):
        together = flatten([p for p in parameters if p.dtype == dtype])
        total += _mixed(number) * fingerprint(together)
    return total


def as_record_field(value: Tensor) -> Tensor:
    """Fold a fingerprint into 48 bits, which a float64 represents exactly."""
    value = value ^ (value >> 32)  # mix the top bits into the lower ones
    return (value & (2**48 - 1)).double()


def random_signs(count: int, device: torch.device) -> Tensor:
    """Return values of 1 and -1 in float32, which are the same in every process and version."""
    return _mixed_many(count, 2**45, device).sign().float()


def _plain(tensor: Tensor) -> Tensor:
    if tensor.is_quantized:
        return tensor.int_repr()
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor.resolve_neg()


def _weighted_sum(words: Tensor, first_row: int) -> Tensor:
    if words.is_cpu and ops.available():
        return torch.tensor(ops.native.sum_of_words(array_of(words).astype("int32", copy=False), first_row))
    columns = _columns(words.device)
    whole = words.numel() - words.numel() % _ROW
    sums = (words[:whole].view(-1, _ROW) * columns).sum(1)
    rest = (words[whole:] * columns[: words.numel() - whole]).sum()
    sums = torch.cat((sums, rest.reshape(1)))
    return (sums * _mixed_many(sums.numel(), first_row, words.device)).sum()


@cached_for_process
def _columns(device: torch.device) -> Tensor:
    return _mixed_many(_ROW, 2**50, device)  # positions that no row has


def _mixed_many(count: int, first: int, device: torch.device) -> Tensor:
    """Return ``count`` odd int64 hashes of the positions from ``first`` on (SplitMix64; see NOTICE)."""
    x = torch.arange(first, first + count, device=device) * (0x9E3779B97F4A7C15 - 2**64)
    for shift, factor in ((30, 0xBF58476D1CE4E5B9 - 2**64), (27, 0x94D049BB133111EB - 2**64)):
        x = (x ^ ((x >> shift) & (2 ** (64 - shift) - 1))) * factor
    return (x ^ ((x >> 31) & (2**33 - 1))) | 1


@lru_cache(maxsize=4096)
def _mixed(place: int) -> int:
    return int(_mixed_many(1, place + 2**40, torch.device("cpu")))
