"""Keep tokenized examples in a temporary file, and split off the held-out ones."""

from __future__ import annotations

import array
import copy
import hashlib
import tempfile
from collections.abc import Iterable

import numpy as np

from .tokens import Tokens


class TokenStore:
    """A map-style data set of ``Tokens``. Only an index of 24 bytes per example stays in memory."""

    def __init__(self, examples: Iterable[Tokens]):
        self._file = tempfile.TemporaryFile()
        index = array.array("q")
        for ids, trained in examples:
            data = np.where(trained, ids, ~ids).astype("<i4").tobytes()
            digest = int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "little", signed=True)
            index.extend((self._file.tell(), len(ids), digest))
            self._file.write(data)
        #: The file offset, length and hash of each example.
        self._index = np.frombuffer(index, np.int64).reshape(-1, 3)

    def __len__(self) -> int:
        return len(self._index)

    def __getitem__(self, index: int) -> Tokens:
        offset, length, _ = self._index[index].tolist()
        self._file.seek(offset)
        data = np.frombuffer(self._file.read(4 * length), "<i4")
        return Tokens(np.where(data < 0, ~data, data).astype(np.int64), data >= 0)

    @property
    def lengths(self) -> np.ndarray:
        return self._index[:, 1]

    def fingerprint(self) -> str:
        return hashlib.blake2b(self._index[:, 2].astype("<i8").tobytes(), digest_size=8).hexdigest()

    def split(self, fraction: float, most: int) -> tuple[TokenStore, TokenStore]:
        """Return the training and the held-out examples.

        The examples with the smallest hashes are held out. So the split is the same on every worker and for every seed and
        row order, and no copy of a held-out example is trained on.
        """
        hashes = self._index[:, 2]
        distinct, first = np.unique(hashes, return_index=True)
        count = min(max(round(fraction * len(distinct)), 1), most, len(distinct) - 1) if fraction else 0
        return self._select(hashes >= distinct[count]), self._select(first[:count])

    def _select(self, rows: np.ndarray) -> TokenStore:
        subset = copy.copy(self)
        subset._index = self._index[rows]
        return subset
