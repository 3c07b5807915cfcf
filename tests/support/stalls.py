"""Hosts that stall: patterns of step times for benchmarks, and stalls that last until an event for tests."""

import time
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

STEP_S = 0.1
Durations = NDArray[np.float64]  # [hosts, steps]
_DRAWS = 200


class Stalls(NamedTuple):
    #: The share of a host's steps that stall, and the seconds that a stall adds.
    share: float
    seconds: float
    #: In addition, the last host pauses for this long, a quarter into the run.
    pause_s: float = 0.0
    #: The factor by which all steps of the last host are longer.
    slowdown: float = 1.0
    #: Whether a stall stops all threads of the process. Only simulated time has this.
    is_frozen: bool = False

    def durations(self, hosts: int, steps: int, seed: int) -> Durations:
        """Return the most typical of many draws, because a short run has too few stalls to average out."""
        draws = STEP_S + self.seconds * (np.random.default_rng(seed).random((_DRAWS, hosts, steps)) < self.share)
        totals = np.array([[in_step(draw), alone(draw)] for draw in draws])
        typical = draws[np.abs(totals / totals.mean(0) - 1).max(1).argmin()]

        typical[-1] *= self.slowdown
        typical[-1, steps // 4] += self.pause_s
        return typical


PATTERNS = {
    "none": Stalls(0.0, 0.0),
    "rare": Stalls(1 / 80, 5.0),
    "frequent": Stalls(1 / 5, 0.3),
    "pause": Stalls(1 / 12, 1.0, pause_s=60.0),
    "frozen": Stalls(1 / 80, 5.0, is_frozen=True),
    "slow": Stalls(0.0, 0.0, slowdown=2.0),
}


def in_step(durations: Durations) -> float:
    """Return the time of a run in which every step waits for all hosts."""
    return float(durations.max(0).sum())


def alone(durations: Durations) -> float:
    """Return the time of the slowest host alone, which no method with equal numbers of steps can beat."""
    return float(durations.sum(1).max())


def reach(folder: Path, rank: int, step: int) -> None:
    """Tell :func:`stall_until` in other processes that ``rank`` has come this far."""
    (folder / f"reached-{rank}-{step}").touch()


def has_reached(folder: Path, rank: int, step: int) -> bool:
    return (folder / f"reached-{rank}-{step}").exists()


def stall_until(folder: Path, ranks: Iterable[int], step: int, and_s: float = 0.0) -> None:
    """Sleep until these ranks have reached ``step``, and then for ``and_s``. The time limit only detects a hang."""
    deadline = time.monotonic() + 100
    for rank in ranks:
        while not has_reached(folder, rank, step):
            assert time.monotonic() < deadline, f"rank {rank} has not reached step {step}"
            time.sleep(0.005)
    time.sleep(and_s)
