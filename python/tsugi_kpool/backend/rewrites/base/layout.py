"""Where the tokens of a padded batch go when it is packed into one row, with each common prefix only once."""

import functools

import numpy as np
import torch
from torch import Tensor

from ....ops.varlen import Segments
from ....util.rows import repeat_rows, upload
from . import lengths

#: The keyword argument that takes the layout of a packed batch through a model's layers.
LAYOUT = "tsugi_layout"


class Layout:
    """The packed tokens form a forest of segments. A token attends to its segment's ancestors, and causally to its own.

    Args:
        real: [rows, length], false for padding.
        starts: Of the same shape, true for the first token of each sequence.
        keys: Of the same shape. Sequences share the prefix in which their keys are equal.
        device: Where the packed row goes.
        isolated: Of the same shape, true for left padding that must be computed. It attends to nothing, and comes last.
        is_causal: If false, a token attends to its whole sequence, and ``keys`` must all differ.

    Attributes:
        kept: The flat index in the batch of each packed token.
        fillers: How many copies of the first token end the row to round its length. No position reads them.
        source: The packed token of each position of the batch. Padding that is left out has ``len(kept)``.
        ends: The end of each segment.
        parents: The segment that each one continues, or -1.
        sequences: The packed tokens of each sequence.
        is_rounded: Whether the row and those of :meth:`to_rows` have one of a few lengths (``lengths.py``).
        attended: How many of the first tokens attention takes. That is the forest, or a whole row that is rounded.
    """

    def __init__(
        self,
        real: np.ndarray,
        starts: np.ndarray,
        keys: np.ndarray,
        device: torch.device,
        isolated: np.ndarray | None = None,
        is_causal: bool = True,
    ):
        flat = np.flatnonzero(real)
        sequences = np.split(flat, np.flatnonzero(starts.ravel()[flat])[1:])
        source = np.full(real.size, -1, np.int64)
        kept = self._merge_prefixes(sequences, keys.ravel(), source)

        padding = flat[:0] if isolated is None else np.flatnonzero(isolated)
        source[padding] = len(kept) + np.arange(len(padding))
        count = len(kept) + len(padding)
        self.fillers = lengths.rounded_length(count, device) - count
        self.kept = np.concatenate([kept, padding, kept[:1].repeat(self.fillers)])
        source[source < 0] = len(self.kept)

        self.source = source.reshape(real.shape)
        self.sequences = [source[own] for own in sequences]
        self.longest = max(map(len, sequences))
        self.device, self.is_causal = device, is_causal
        self.is_rounded = device.type in lengths.ROUNDING
        self.attended = len(self.kept) if self.is_rounded else len(kept)
        self._row_length = lengths.rounded_length(self.longest, device)
        self._segments: dict[torch.device, Segments] = {}

    def _merge_prefixes(self, sequences: list[np.ndarray], keys: np.ndarray, source: np.ndarray) -> np.ndarray:
        """Build the forest and fill ``source``. Return the flat indexes of the forest's tokens."""
        kept, cuts, count = [], {0}, 0
        before: dict[int, int] = {}  # the token that a packed token follows, unless that is its neighbor
        previous = sequences[0][:0]

        # In sorted order, a sequence has its longest common prefix with the one before it.
        for own in sorted(sequences, key=lambda own: keys[own].tobytes()):
            is_equal = keys[own[: len(previous)]] == keys[previous[: len(own)]]
            common = int(is_equal.cumprod().sum())
            end = count + len(own) - common
            source[own] = np.concatenate([source[previous[:common]], np.arange(count, end)])
            before[count] = int(source[own[common - 1]]) if common else -1
            kept.append(own[common:])
            cuts |= {before[count] + 1, end}
            count, previous = end, own

        self.ends = sorted(cuts)[1:]
        segment_of = {-1: -1} | {end - 1: index for index, end in enumerate(self.ends)}
        self.parents = [segment_of[before.get(start, start - 1)] for start in (0, *self.ends[:-1])]
        return np.concatenate(kept)

    def pack(self, padded: Tensor) -> Tensor:
        """Turn [rows, length, ...] into [1, tokens, ...]."""
        tokens = padded.flatten(0, 1).index_select(0, upload(self.kept, padded.device))
        return upload(tokens[None], self.device)

    def unpack(self, packed: Tensor) -> Tensor:
        """Turn [1, tokens, width] into [rows, length, width], with zeros for padding."""
        rows = torch.cat((packed.squeeze(0), packed.new_zeros(1, packed.shape[2])))
        return self._gather(rows, upload(self.source.ravel(), rows.device)).unflatten(0, self.source.shape)

    def _gather(self, tokens: Tensor, index: Tensor) -> Tensor:
        """A token of a common prefix gets a gradient from each of its sequences."""
        return repeat_rows(tokens, index) if self.shared else tokens.index_select(0, index)

    @functools.cached_property
    def shared(self) -> int:
        """The number of tokens that common prefixes save."""
        return sum(map(len, self.sequences)) - self.ends[-1]

    @property
    def is_rectangular(self) -> bool:
        """Whether the forest's tokens are rows of one length."""
        return not self.shared and self.ends[-1] == len(self.sequences) * self.longest

    def segments(self, device: torch.device) -> Segments:
        """Describe the forest for torch's attention. The layers of a model may be on several devices."""
        if device not in self._segments:
            with torch.inference_mode(False):
                self._segments[device] = Segments.of(self.ends, self.parents, device)
        return self._segments[device]

    def to_rows(self, tokens: Tensor) -> Tensor:
        """Turn the forest's tokens [tokens, ...] into one right-padded row per sequence."""
        index = self._row_indexes[0]
        rows = tokens if index is None else self._gather(tokens, index.to(tokens.device))
        return rows.unflatten(0, (-1, self._row_length))

    def from_rows(self, rows: Tensor) -> Tensor:
        """Return the :attr:`attended` tokens. Left padding among them gets zeros."""
        tokens = rows.flatten(0, 1)
        if (index := self._row_indexes[1]) is not None:
            tokens = tokens.index_select(0, index.to(tokens.device))
        isolated = slice(self.ends[-1], self.attended - self.fillers)
        if isolated.start == isolated.stop:
            return tokens

        is_isolated = np.zeros((len(tokens), *[1] * (tokens.ndim - 1)), bool)
        is_isolated[isolated] = True
        return tokens.masked_fill(upload(is_isolated, tokens.device), 0)

    def mask_of_rows(self, window: int | None, device: torch.device) -> Tensor | None:
        """Return which keys the queries of :meth:`to_rows` attend to, or None for plain causal attention.

        A window includes the query, and reaches as far ahead unless the layout is causal.
        """
        band, length = None, self._row_length
        if window and self.longest > window:
            band = torch.ones(1, 1, length, length, dtype=torch.bool, device=device)
            band.tril_(0 if self.is_causal else window - 1).triu_(1 - window)
        if self.is_causal:  # the padding follows all real tokens of its row
            return band

        counts = np.array([*map(len, self.sequences)])
        is_real = upload(np.arange(length) < counts[:, None, None, None], device)
        # Some kernels return NaN for padding that attends to nothing.
        return is_real if band is None else band & (is_real | ~is_real.mT)

    @functools.cached_property
    def _row_indexes(self) -> tuple[Tensor | None, Tensor | None]:
        """Indexes from the forest's tokens to one right-padded row per sequence and back, or None for a view."""
        if self.is_rectangular and (self.attended, self._row_length) == (self.ends[-1], self.longest):
            return None, None

        rows = len(self.sequences)
        if rows > len(self.source):  # the caller has joined sequences, whose number varies
            rows = lengths.rounded_length(rows, self.device, min_step=1)
        to_rows = np.zeros((rows, self._row_length), np.int64)
        from_rows = np.empty(self.attended, np.int64)
        for row, own in enumerate(self.sequences):
            to_rows[row] = own[-1]  # so that no NaN of another sequence gets here
            to_rows[row, : len(own)] = own
            from_rows[own] = row * self._row_length + np.arange(len(own))
        from_rows[self.ends[-1] :] = from_rows[0]
        with torch.inference_mode(False):
            return upload(to_rows.ravel(), self.device), upload(from_rows, self.device)
