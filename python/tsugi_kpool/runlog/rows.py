"""Sets of positions in a dataset's order, which runs through all epochs."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

#: Beyond the position of any row.
ENDLESS = 1 << 60


class RowSet(tuple[tuple[int, int], ...]):
    """Ascending, disjoint ranges ``(start, stop)``. It is stored as a JSON list of pairs."""

    def __new__(cls, ranges: Iterable[Sequence[int]] = ()) -> RowSet:
        merged: list[tuple[int, int]] = []
        for start, stop in sorted((start, stop) for start, stop in ranges if start < stop):
            if merged and start <= merged[-1][1]:
                merged[-1] = merged[-1][0], max(merged[-1][1], stop)
            else:
                merged.append((start, stop))
        return super().__new__(cls, merged)

    @staticmethod
    def below(end: int) -> RowSet:
        return RowSet([(0, end)])

    @property
    def size(self) -> int:
        return sum(stop - start for start, stop in self)

    def positions(self) -> list[int]:
        return [position for start, stop in self for position in range(start, stop)]

    def first(self, count: int) -> RowSet:
        ranges = []
        for start, stop in self:
            ranges.append((start, min(stop, start + count)))
            count -= stop - start
        return RowSet(ranges)

    def skip(self, count: int) -> RowSet:
        return self - self.first(count)

    def __or__(self, other: RowSet) -> RowSet:
        return RowSet([*self, *other])

    def __invert__(self) -> RowSet:
        bounds = [0, *(bound for pair in self for bound in pair), ENDLESS]
        return RowSet(zip(bounds[::2], bounds[1::2]))

    def __sub__(self, other: RowSet) -> RowSet:
        return ~(~self | other)

    def __and__(self, other: RowSet) -> RowSet:
        return self - ~other
