"""How fast each rank computes, and which rows it therefore gets. Nothing here reads a clock or communicates."""

import statistics
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from ....sync.batch_sizer import SIMILAR
from ....sync.division import assign

#: The steps whose median is a rank's speed.
_WINDOW = 5
#: A rank without rows seems twice as fast after this many steps. Trying it again then costs about 2% of the time.
_RETRY_STEPS = 50


class Speed(NamedTuple):
    """The time of a forward and backward pass. A row has the mean number of tokens."""

    row_s: float
    fixed_s: float = 0.0

    @classmethod
    def through(cls, small: tuple[float, float], large: tuple[float, float]) -> "Speed":
        """Fit a line to two pairs of rows and seconds. Noise may make the larger pass the faster one."""
        rows, seconds = large
        slope = (seconds - small[1]) / (rows - small[0])
        row_s = min(max(slope, 0.05 * seconds / rows), seconds / rows)
        return cls(row_s, seconds - row_s * rows)

    def seconds(self, rows: float) -> float:
        return self.fixed_s + self.row_s * rows if rows else 0.0

    def slower(self, factor: float) -> "Speed":
        return Speed(self.row_s * factor, self.fixed_s * factor)


def divide(sizes: Sequence[float], speeds: Sequence[Speed]) -> list[list[int]]:
    """Return the indexes of each rank's rows."""
    return assign(sizes, [speed.seconds for speed in speeds])


class Throughput:
    """Follows the speeds of some ranks, from those that were measured before training."""

    def __init__(self, speeds: Sequence[Speed]):
        self.initial = speeds
        self._slowdowns = [deque([1.0], _WINDOW) for _ in speeds]
        self._idle_steps = [0] * len(speeds)

    def record(self, slowdowns: Sequence[float]) -> None:
        """Take each rank's time for a step over what its initial speed predicts, or 0 if it had no rows."""
        for rank, slowdown in enumerate(slowdowns):
            if not slowdown:
                self._idle_steps[rank] += 1
                continue
            if self._idle_steps[rank] >= _WINDOW:
                self._slowdowns[rank].clear()
            self._slowdowns[rank].append(slowdown)
            self._idle_steps[rank] = 0

    def speeds(self, rows: float) -> list[Speed]:
        """Return the speeds by which to divide this many rows."""
        factors = zip(self.initial, map(statistics.median_low, self._slowdowns), self._idle_steps)
        speeds = [speed.slower(slowdown / (1 + idle / _RETRY_STEPS)) for speed, slowdown, idle in factors]

        times = [speed.seconds(rows / len(speeds)) for speed in speeds]
        fastest = speeds[times.index(min(times))]
        return [fastest if seconds <= SIMILAR * min(times) else speed for speed, seconds in zip(speeds, times)]
