"""``BalancedBatchSampler``: smaller batches on slower workers, so that all steps take equally long."""

import contextlib
import math
from collections import deque
from collections.abc import Iterator, Sized
from statistics import median_low
from typing import Any

import torch

from ..comm.handle import Loss, Pool, is_number
from ..runlog.experiment import Experiment
from ..runlog.rows import RowSet
from ..warn import warn_user
from .batch_sizer import BatchSizer, Pace, StepTimer
from .collective import CollectiveSync
from .coordinator.leases import LeaseDivision
from .data_share import DataShare
from .division import EXCHANGE_INTERVAL, FIRST_EXCHANGE, Division, RankDivision
from .handle import Sync


class BalancedBatchSampler(torch.utils.data.Sampler[list[int]]):
    """A ``batch_sampler`` that divides a dataset among the workers, and gives slower workers smaller batches.

    The workers with the highest throughput use ``batch_size``, and the others a size at which their steps take as long.
    Each epoch is shuffled anew. With a coordinator, it ends when the workers together have passed through the dataset.
    Under ``torchrun``, it has ``len(sampler)`` batches on every rank, and the next one continues with the remaining data.

    Args:
        dataset: The whole dataset, which is the same on all workers.
        batch_size: This worker's largest batch.
        sync: The handle that :func:`tsugi_kpool.attach` returned for an ordinary adapter.
        seed: The seed of the order, which is the same on all workers.
        accumulation_steps: The number of batches in an optimizer step.
        global_batch: Take ``batch_size`` as the batch of all workers together, which they divide by throughput. Under
            ``torchrun`` too, an epoch then has every row.

    Raises:
        TypeError: If ``sync`` is not a local SGD handle, or the dataset has no length.
        ValueError: If the dataset is empty, or a size is not a positive integer.

    Example:
        >>> sampler = tsugi_kpool.BalancedBatchSampler(dataset, 16, sync)
        >>> for batch in DataLoader(dataset, batch_sampler=sampler):
        ...     with sampler.step(len(batch["input_ids"])):  # in place of sync.step()
        ...         model(**batch).loss.backward()
        ...     opt.step()
        ...     opt.zero_grad()
    """

    def __init__(
        self,
        dataset: Sized,
        batch_size: int,
        sync: Pool,
        *,
        seed: int = 0,
        accumulation_steps: int = 1,
        global_batch: bool = False,
    ):
        if not isinstance(sync, Sync):
            raise TypeError(
                f"BalancedBatchSampler: sync is a {type(sync).__name__}, expected the result of attach() for an ordinary "
                "adapter"
            )
        if not isinstance(dataset, Sized):
            raise TypeError(f"BalancedBatchSampler: dataset is a {type(dataset).__name__}, expected one with a length")
        sizes = {"len(dataset)": len(dataset), "batch_size": batch_size, "accumulation_steps": accumulation_steps}
        for name, value in sizes.items():
            if not isinstance(value, int) or value < 1:
                raise ValueError(f"BalancedBatchSampler: {name} is {value!r}, expected an integer of at least 1")
        self._sync, self._length, self._seed, self._accumulation_steps = sync, len(dataset), seed, accumulation_steps
        self._batch_size, self._is_global = batch_size, global_batch
        self._scan = None if global_batch or sync.worker else _Scan(sync, batch_size, accumulation_steps)
        self._division: Division[Any] | None = (
            None  # from the first epoch on, because a checkpoint may be loaded before
        )
        self._batches = math.ceil(self._length / (batch_size if self._scan is None else self._scan.largest_total))
        self._order, self._epoch = (-1, torch.empty(0)), 0
        self._steps, self._first_step = 0, math.inf

    @property
    def size(self) -> int:
        """The size of the next batch."""
        source = self._scan.sizer if self._scan is not None else self._division
        return self._batch_size if source is None else source.size

    def __len__(self) -> int:
        """Return the number of batches in an epoch. With a coordinator, the other workers may change it."""
        return self._batches

    def __iter__(self) -> Iterator[list[int]]:
        self._first_step = min(self._first_step, self._sync.current_step)
        epoch, batch = divmod(self._sync.current_step * self._accumulation_steps, len(self))
        if self._scan is not None:
            batches = self._scan.epoch(self._length, len(self), epoch, batch)
        else:
            batches = self._divided(RowSet.below(epoch * self._length + batch * self._batch_size))
        for positions in batches:
            if not self._steps and self._sync.current_step > self._first_step:
                warn_user(
                    "BalancedBatchSampler cannot measure the steps, so all batches keep their full size. Replace "
                    "`with sync.step():` by `with sampler.step(number of samples):`"
                )
                if self._division is not None:
                    self._division.end_step(self._length)
            yield [self._index_at(position) for position in positions]

    def _divided(self, resumed: RowSet) -> Iterator[list[int]]:
        sync, size, batches = self._sync, self._batch_size, self._accumulation_steps
        if self._division is None:
            plan = Experiment({}, "", self._length, size * batches, 0, counts_rows=True, is_binding=False)
            if isinstance(sync.engine, CollectiveSync):
                self._division = RankDivision(sync.engine, plan, batches, resumed, sync.adapter_params[0][0].device)
            else:
                sizing = "global" if self._is_global else "balanced"
                self._division = LeaseDivision(sync.engine, plan, batches, size, sizing, RowSet())
        self._epoch = max(self._epoch, self._division.trained.size // self._length)
        try:
            while self._division.has_rows(end := (self._epoch + 1) * self._length):
                yield self._division.draw(end)
        except GeneratorExit:  # the loop was left, and a DataLoader may have fetched batches ahead
            self._division.unload()
            raise
        self._epoch += 1

    @contextlib.contextmanager
    def step(self, samples: int, loss: Loss | None = None, *, tokens: float | None = None) -> Iterator[None]:
        """Run ``sync.step()``, weight the step by its data, and measure its time. All ranks must call it alike.

        Args:
            samples: The number of samples in the step's batches.
            loss: See :meth:`tsugi_kpool.Pool.step`.
            tokens: The number of trained tokens, to weight the step by those instead.
        """
        sync, weight = self._sync, samples if tokens is None else tokens
        for name, value in (("samples", samples), ("tokens", weight)):
            if not (is_number(value) and 0 <= value < math.inf):
                raise ValueError(f"sampler.step: {name} is {value!r}, expected a finite number of at least 0")
        self._steps += 1
        with sync.step(loss, sync.weight_of(weight), samples=samples):
            if self._scan is not None:
                self._scan.begin_step(self._steps - 1)
            elif self._division is not None:
                self._division.begin_step()
            yield
            if self._scan is not None:
                self._scan.end_step(samples)
            elif self._division is not None:
                self._division.end_step(self._accumulation_steps)

    def _index_at(self, position: int) -> int:
        epoch, offset = divmod(position, self._length)
        if self._order[0] != epoch:
            generator = torch.Generator().manual_seed(self._seed + epoch)
            self._order = epoch, torch.randperm(self._length, generator=generator, device="cpu")
        return int(self._order[1][offset])


class _Scan:
    """The batches of a rank that chooses its own batch size, as under ``torchrun`` without ``global_batch``."""

    def __init__(self, sync: Sync, batch_size: int, accumulation_steps: int):
        self.sizer, self._engine = BatchSizer(batch_size, accumulation_steps), sync.engine
        self._share, self._timer = DataShare({sync.rank}), StepTimer(sync.adapter_params[0][0].device)
        self._peers: list[Pace] = []
        self._paces: deque[Pace] = deque(maxlen=FIRST_EXCHANGE + 2)
        self._position: int | None = None  # in the concatenation of all epochs
        self._share.divide(dict(enumerate(largest := self._gather(batch_size))))
        self.largest_total = sum(largest)

    def epoch(self, length: int, batches: int, resumed_epoch: int, resumed_batch: int) -> Iterator[list[int]]:
        ranks = self._engine.world_size
        if self._position is None:
            self._position = resumed_epoch * length + resumed_batch * self.sizer.max_size * ranks
        end = (self._position // length + 1) * length if ranks == 1 else math.inf
        for _ in range(batches):
            batch: list[int] = []
            while len(batch) < self.sizer.size and self._position < end:
                if self._position in self._share:
                    batch.append(self._position)
                self._position += 1
            if batch:
                yield batch

    def begin_step(self, step: int) -> None:
        if self._engine.world_size > 1 and step % EXCHANGE_INTERVAL == FIRST_EXCHANGE:
            latest = [pace for pace in self._paces if pace.samples == self._paces[-1].samples]
            sizes, paces = zip(*self._gather((self.sizer.size, median_low(latest or [Pace(0, 0)]))))
            self._peers = [pace for rank, pace in enumerate(paces) if rank != self._engine.rank]
            self._share.divide(dict(enumerate(sizes)))
        self._timer.start()

    def end_step(self, samples: int) -> None:
        for count, _, seconds in self._timer.stop(samples):
            self._paces.append(Pace(count, seconds))
            self.sizer.update(self._paces[-1], self._peers)

    def _gather(self, value: Any) -> list[Any]:
        return self._engine.gather_objects("compare the batch sizes", value)
