"""Keep tokenized examples in a temporary file, and split off the held-out ones."""

import array
import copy
import hashlib
import os

import numpy as np

from ...util.spool import temporary_file
from .encoder import Tokens


def hash_of(data: bytes) -> int:
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "little", signed=True)


class TokenStore:
    """A map-style data set of ``Tokens``. Only an index of 32 bytes per example stays in memory."""

    def __init__(self) -> None:
        self._file, self._entries = temporary_file(self), array.array("q")
        self._selected: np.ndarray | None = None
        self._parent: TokenStore | None = None  # a subset shares the file of its parent, which must stay alive
        self.trained_tokens = 0

    def add(self, example: Tokens, row: int, identity: bytes | None = None) -> None:
        """Append an example from the data's row number ``row``. It is hashed by ``identity``, or else by its tokens."""
        data = np.where(example.trained, example.ids, ~example.ids).astype("<i4").tobytes()
        self._entries.extend((self._file.seek(0, os.SEEK_END), len(example.ids), hash_of(identity or data), row))
        self._file.write(data)
        self.trained_tokens += int(example.trained.sum())

    @property
    def _index(self) -> np.ndarray:
        """The file offset, length, hash and row number of each example."""
        return np.frombuffer(self._entries, np.int64).reshape(-1, 4) if self._selected is None else self._selected

    def __len__(self) -> int:
        return len(self._index)

    def __getitem__(self, index: int) -> Tokens:
        offset, length, *_ = self._index[index].tolist()
        self._file.seek(offset)
        data = np.frombuffer(self._file.read(4 * length), "<i4")
        return Tokens(np.where(data < 0, ~data, data).astype(np.int64), data >= 0)

    @property
    def lengths(self) -> np.ndarray:
        return self._index[:, 1]

    @property
    def rows(self) -> np.ndarray:
        return self._index[:, 3]

    def fingerprint(self) -> str:
        return hashlib.blake2b(self._index[:, 2].astype("<i8").tobytes(), digest_size=8).hexdigest()

    def split(self, fraction: float, most: int, labels: np.ndarray | None = None) -> "tuple[TokenStore, TokenStore]":
        """Return the training and the held-out examples.

        The examples with the smallest hashes are held out. So the split is the same on every worker and for every seed and
        row order, no copy of a held-out example is trained on, and the examples of one conversation stay together.

        Args:
            labels: A number for each row of the data. Each label then gives its share, but keeps at least one row.
        """
        hashes, rows = self._index[:, 2], self.rows
        distinct, first = np.unique(hashes, return_index=True)
        count = min(max(round(fraction * len(distinct)), 1), most, len(distinct) - 1) if fraction else 0
        chosen = np.arange(count) if labels is None else _stratified(distinct, labels[rows[first]])[:count]
        held_out = [
            i for start in first[chosen] for i in np.flatnonzero((hashes == hashes[start]) & (rows == rows[start]))
        ]
        return self._select(~np.isin(hashes, distinct[chosen])), self._select(np.array(held_out, np.int64))

    def without(self, other: "TokenStore") -> "TokenStore":
        """Return the examples of which ``other`` has no copy."""
        return self._select(~np.isin(self._index[:, 2], other._index[:, 2]))

    def sample(self, count: int) -> "TokenStore":
        """Return this many examples, at equal distances."""
        return self._select(np.arange(count) * len(self) // count) if count < len(self) else self

    def _select(self, rows: np.ndarray) -> "TokenStore":
        subset = copy.copy(self)
        subset._selected = self._index[rows]
        subset._parent = self
        return subset


def _stratified(hashes: np.ndarray, labels: np.ndarray) -> np.ndarray:
    """Order the indexes of sorted hashes so that every prefix has the labels in proportion. Omit the last of each label."""
    shares = np.full(len(hashes), np.inf)
    for label in np.unique(labels):
        own = np.flatnonzero(labels == label)
        offset = hashes[own[0]] % 1024 / 1024  # decides which labels round their share up
        shares[own[:-1]] = (np.arange(len(own) - 1) + offset) / len(own)
    return np.argsort(shares, kind="stable")[: np.isfinite(shares).sum()]
