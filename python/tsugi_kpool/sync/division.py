"""Divides the rows of each step among the ranks of a job. ``coordinator/leases.py`` does so in an elastic run.

A position counts rows in the shuffled order of all epochs. A row is *loaded* from :meth:`Division.draw` until its step ends.
"""

import itertools
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from statistics import median_high, median_low
from typing import Generic, NamedTuple, TypeVar

import torch
from torch import Tensor

from ..comm.ranks import Collective
from ..runlog.experiment import Experiment
from ..runlog.rows import ENDLESS, RowSet
from .batch_sizer import BatchSizer, Pace, StepTimer
from .collective import CollectiveSync
from .engine import LocalSGD
from .growth import Growth
from .lead import lead_steps

#: The ranks exchange their speeds after these steps, and then at this interval.
_FIRST_EXCHANGES, _INTERVAL = (3, 8), 10
#: A division counts as settled if an exchange improves it by less than this factor.
_SETTLED = 1.15
#: A step that takes this many times as long as the median has stalled, and says nothing about the next.
_STALLED = 3.0
E = TypeVar("E", bound=LocalSGD)


class _Exchange(NamedTuple):
    due: int  # the step from which all ranks use it
    rows: Tensor
    collective: Collective


def assign(sizes: Sequence[float], times: Sequence[Callable[[float], float]], load: float = 0.0) -> list[list[int]]:
    """Return the indexes of each worker's rows. The next longest row goes to the one that would end soonest with it.

    ``times`` gives each worker's seconds for a load, and all begin with ``load``.
    """
    parts: list[list[int]] = [[] for _ in times]
    loads = [load] * len(times)
    for index in sorted(range(len(sizes)), key=lambda index: -sizes[index]):
        ends = [seconds(own + sizes[index]) for seconds, own in zip(times, loads)]
        worker = ends.index(min(ends))
        parts[worker].append(index)
        loads[worker] += sizes[index]
    return parts


def shares_of(rows: int, throughputs: Sequence[float]) -> list[int]:
    """Divide rows of equal length, of which each worker gets at least one."""
    times = [float(throughput).__rtruediv__ for throughput in throughputs]
    return [1 + len(part) for part in assign([1.0] * (rows - len(times)), times, load=1.0)]


class Division(ABC, Generic[E]):
    """Hands out each row of ``plan`` to one worker.

    Args:
        batches: The number of batches in an optimizer step.
    """

    #: Whether this worker gets no rows, because the run cannot use it. See :class:`.growth.Limits`.
    stands_by = False

    def __init__(self, engine: E, plan: Experiment, batches: int):
        self.engine, self.plan, self._batches = engine, plan, batches
        self.growth = Growth(engine.lr_scaler, plan.batch_size, plan.steps)
        self._loaded: deque[tuple[RowSet, int]] = deque()  # per batch, the rows that it completes, and its size

    @property
    @abstractmethod
    def trained(self) -> RowSet:
        """The rows that are known to be trained, by any worker."""

    @property
    @abstractmethod
    def size(self) -> int:
        """The size of this worker's next batch."""

    @abstractmethod
    def draw(self, end: int) -> list[int]:
        """Return the positions of this worker's next batch, which lie before ``end`` as long as rows are left there."""

    @abstractmethod
    def begin_step(self) -> None:
        """Call it after the handle's step has begun."""

    @abstractmethod
    def _add(self, rows: RowSet, samples: int, tokens: float) -> None:
        """Record a step."""

    def end_step(self, batches: int, tokens: float = 0.0) -> int:
        """Count the oldest loaded batches as trained, after their backward passes. Return their number of rows."""
        ended = [self._loaded.popleft() for _ in range(min(batches, len(self._loaded)))]
        samples = sum(size for _, size in ended)
        self._add(RowSet(pair for rows, _ in ended for pair in rows), samples, tokens)
        return samples

    def unload(self) -> None:
        """Hand out the loaded rows again, because their batches were dropped."""
        self._loaded.clear()

    def has_rows(self, end: int) -> bool:
        """Return whether rows before ``end`` are left for this worker to draw."""
        return bool(self._left(end))

    def _left(self, end: int) -> RowSet:
        return RowSet.below(end) - self.trained - RowSet(pair for rows, _ in self._loaded for pair in rows)

    def _within_epoch(self, rows: RowSet) -> RowSet:
        return rows & RowSet.below((rows[0][0] // self.plan.rows + 1) * self.plan.rows)


class RankDivision(Division[CollectiveSync]):
    """All ranks draw the same global batch, and each takes a slice in proportion to its throughput.

    The ranks wait for each other's speeds only until the division has settled. From then on they use them so many steps
    later that a rank can keep its lead.

    Args:
        sizing: ``"global"`` divides the batch of ``plan``. ``"balanced"`` takes ``largest`` as this rank's batch, and shrinks
            it until its steps take as long as the fastest rank's. ``"fixed"`` gives all ranks equal slices.
        trained: The rows that a checkpoint has trained.
    """

    def __init__(
        self, engine: CollectiveSync, plan: Experiment, batches: int, largest: int, sizing: str, trained: RowSet
    ):
        super().__init__(engine, plan, batches)
        self._sizing, self._sizer = sizing if engine.world_size > 1 else "fixed", BatchSizer(largest, batches)
        engine.divides_batch = sizing == "global"
        self._trained, self._timer, self._steps = trained, StepTimer(engine.device), 0
        self._rates, self._total = [1.0] * engine.world_size, plan.batch_size // batches
        #: The ranks that get rows.
        self.training_ranks = list(range(engine.world_size))
        self._paces, self._peers = deque[Pace](maxlen=2 * _INTERVAL), list[Pace]()
        self._exchanges: deque[_Exchange] = deque()
        self._delay = 0  # in steps
        engine.ranks.longest_record = 4
        if self._sizing == "balanced":
            self._exchange(starts=True)

    @property
    def trained(self) -> RowSet:
        return self._trained

    @property
    def size(self) -> int:
        return len(self._slice(list(range(self._rows))))

    @property
    def _rows(self) -> int:
        """The size of the global batch."""
        return self._total if self.growth.limits.rows else max(self._total, self.engine.world_size)

    def draw(self, end: int) -> list[int]:
        total = self._rows * self.growth.probe(1 / self._batches)
        left = self._left(ENDLESS)
        rows = (left if self._sizing == "balanced" else self._within_epoch(left)).first(total)
        own = self._slice(rows.positions())
        self._loaded.append((rows, len(own)))
        return own

    def _slice(self, positions: list[int]) -> list[int]:
        ranks = self.training_ranks[: len(positions)] if self.growth.limits.rows else self.training_ranks
        shares = dict(zip(ranks, shares_of(len(positions), [self._rates[rank] for rank in ranks])))
        start = sum(share for rank, share in shares.items() if rank < self.engine.rank)
        return list(itertools.islice(itertools.cycle(positions), start, start + shares.get(self.engine.rank, 0)))

    def use_ranks(self, throughputs: Mapping[int, float]) -> None:
        """Give rows only to these ranks. All ranks must call it alike, before the first step."""
        self.training_ranks = sorted(throughputs)
        self._rates = [throughputs.get(rank, 0.0) for rank in range(self.engine.world_size)]
        self.stands_by = self.engine.rank not in throughputs
        if len(throughputs) == 1:  # there are no speeds to compare
            self._sizing = "fixed"

    def begin_step(self) -> None:
        is_due = self._steps in _FIRST_EXCHANGES or self._steps % _INTERVAL == _FIRST_EXCHANGES[0]
        if self._sizing != "fixed":
            self._exchange(starts=is_due)
        if self._sizing == "global":
            self.growth.follow(self._rows * self._batches)
        self._timer.start()

    def _exchange(self, starts: bool) -> None:
        """Send this rank's speed if ``starts``, and follow the latest exchange that is due."""
        ranks, is_global = self.engine.ranks, self._sizing == "global"
        if starts:
            ranks.check_usable()
            step_s = median_low([pace.seconds for pace in self._paces] or [0.0])
            own = torch.tensor([step_s, *(self._own_rate() if is_global else self._own_size())], dtype=torch.float64)
            self._exchanges.append(_Exchange(self._steps + self._delay, *ranks.gather(own, "compare the speeds")))

        latest = None
        while any(each.due <= self._steps for each in self._exchanges):
            latest = self._exchanges.popleft()
            ranks.wait(latest.collective)
        if latest is None:
            return

        times, *columns = latest.rows.T.tolist()
        is_settled = self._follow_rates(*columns) if is_global else self._follow_sizes(*columns)
        may_lag = is_settled and self.engine.runs_ahead and self._steps >= _FIRST_EXCHANGES[-1]
        self._delay = lead_steps(max(times), self.engine.timeout_s) if may_lag else 0

    def _own_rate(self) -> tuple[float, float, float]:
        paces = [pace for pace in self._paces if pace.samples and pace.seconds]
        slowest = median_high([pace.throughput for pace in paces] or [0.0]) / _STALLED
        usual = [pace for pace in paces if pace.throughput >= slowest]
        rows, seconds = (sum(column) for column in zip(Pace(0, 0), *usual))
        return rows / seconds if usual else 0.0, self.growth.least_share, self.growth.needs_probes

    def _follow_rates(self, rates: list[float], smallest: list[float], need_probes: list[float]) -> bool:
        """Divide the batch by these rates, and return whether that has changed little."""
        if any(need_probes):
            self.growth.start_probes()

        rates_before, total_before = self._rates, self._total
        if all(rates[rank] for rank in self.training_ranks):
            self._rates = rates

        planned, fastest = self.plan.batch_size, max(self.training_ranks, key=self._rates.__getitem__)
        rate = sum(self._rates[rank] for rank in self.training_ranks)
        wanted = min(smallest[fastest], planned) * rate / self._rates[fastest]
        self._total = round(min(max(wanted, planned), planned * self.growth.limit) / self._batches)

        gain = self._seconds_if_divided_by(rates_before) / self._seconds_if_divided_by(self._rates)
        growth = max(self._total, total_before) / max(min(self._total, total_before), 1)
        return self._rates is rates and not any(need_probes) and max(gain, growth) < _SETTLED

    def _seconds_if_divided_by(self, rates: Sequence[float]) -> float:
        shares = shares_of(self._rows, [rates[rank] for rank in self.training_ranks])
        return max(share / self._rates[rank] for share, rank in zip(shares, self.training_ranks))

    def _own_size(self) -> tuple[float, float, float]:
        latest = median_low([pace for pace in self._paces if pace.samples == self._paces[-1].samples] or [Pace(0, 0)])
        return self._sizer.size, latest.samples, latest.seconds

    def _follow_sizes(self, sizes: list[float], samples: list[float], seconds: list[float]) -> bool:
        """Use these batch sizes, and return whether they are unchanged and give steps of about the same time."""
        paces = [Pace(*each) for each in zip(samples, seconds)]
        self._peers = [pace for rank, pace in enumerate(paces) if rank != self.engine.rank]
        is_unchanged = sizes == self._rates
        self._rates, self._total = sizes, round(sum(sizes))

        longest = max((each for each, size in zip(seconds, sizes) if size > 1), default=0.0)
        return is_unchanged and longest < _SETTLED**2 * min(seconds)

    def _add(self, rows: RowSet, samples: int, tokens: float) -> None:
        self._trained, self._steps = self._trained | rows, self._steps + 1
        for timing in self._timer.stop(samples, tokens) if self._steps > 1 else ():  # the first has one-time costs
            self.growth.time(*timing)
            self._paces.append(Pace(timing[0], timing[2]))
            self._sizer.update(self._paces[-1], self._peers)
