"""Where the tokens of a padded batch go when it is packed into one row, without padding and with each prefix only once."""

import functools

import numpy as np
import torch
from torch import Tensor


def upload(values: Tensor | np.ndarray, device: torch.device) -> Tensor:
    """Move values to a device. A copy from the host does not wait for a GPU's queue."""
    tensor = values if isinstance(values, Tensor) else torch.from_numpy(values)
    return tensor.to(device, non_blocking=device.type == "cuda")


class Layout:
    """The packed tokens form a forest of segments. A token attends to its segment's ancestors, and causally to the segment.

    Args:
        real: [rows, length], false for padding.
        starts: Of the same shape, true for the first token of each sequence.
        keys: Of the same shape. Sequences share the prefix in which their keys are equal.

    Attributes:
        kept: The flat index in the batch of each packed token.
        source: The packed token of each position of the batch. Padding has ``len(kept)``.
        ends: The end of each segment.
        parents: The segment that each one continues, or -1.
    """

    def __init__(self, real: np.ndarray, starts: np.ndarray, keys: np.ndarray, device: torch.device):
        flat, keys = np.flatnonzero(real), keys.ravel()
        sequences = np.split(flat, np.flatnonzero(starts.ravel()[flat])[1:])
        source, kept, cuts, count, previous = np.empty(real.size, np.int64), [], {0}, 0, flat[:0]
        before: dict[int, int] = {}  # the token that a packed token follows, unless that is its neighbor
        # In sorted order, a sequence has its longest common prefix with the one before it.
        for own in sorted(sequences, key=lambda own: keys[own].tobytes()):
            common = int((keys[own[: len(previous)]] == keys[previous[: len(own)]]).cumprod().sum())
            source[own] = np.concatenate([source[previous[:common]], np.arange(count, count + len(own) - common)])
            before[count] = int(source[own[common - 1]]) if common else -1
            kept.append(own[common:])
            cuts |= {before[count] + 1, count := count + len(own) - common}
            previous = own
        source[~real.ravel()] = count
        self.kept, self.source, self.ends = np.concatenate(kept), source.reshape(real.shape), sorted(cuts)[1:]
        segment_of = {-1: -1} | {end - 1: index for index, end in enumerate(self.ends)}
        self.parents = [segment_of[before.get(start, start - 1)] for start in (0, *self.ends[:-1])]
        self.sequences, self.device = [source[own] for own in sequences], device
        self.longest = max(map(len, sequences))

    def pack(self, padded: Tensor) -> Tensor:
        """Turn [rows, length, ...] into [1, tokens, ...]."""
        return upload(padded.flatten(0, 1).index_select(0, upload(self.kept, padded.device))[None], self.device)

    def unpack(self, packed: Tensor) -> Tensor:
        """Turn [1, tokens, width] into [rows, length, width], with zeros for padding."""
        rows = torch.cat((packed[0], packed.new_zeros(1, packed.shape[2])))
        return rows.index_select(0, upload(self.source.ravel(), rows.device)).unflatten(0, self.source.shape)

    @functools.cached_property
    def as_rows(self) -> tuple[Tensor | None, Tensor | None]:
        """Indexes from the packed tokens to one right-padded row per sequence and back, or None if a view does that."""
        if len(self.kept) == len(self.sequences) * self.longest:
            return None, None
        to_rows, from_rows = np.zeros((len(self.sequences), self.longest), np.int64), np.empty_like(self.kept)
        for row, own in enumerate(self.sequences):
            to_rows[row, : len(own)], from_rows[own] = own, row * self.longest + np.arange(len(own))
        with torch.inference_mode(False):
            return upload(to_rows.ravel(), self.device), upload(from_rows, self.device)
