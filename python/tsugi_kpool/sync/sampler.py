"""``BalancedBatchSampler``: smaller batches on slower workers, so that all steps take equally long."""

import contextlib
import itertools
import math
from collections.abc import Iterator, Sized
from typing import Any

import torch

from ..handle.base import Loss, Pool, is_number
from ..runlog.experiment import Experiment
from ..runlog.rows import RowSet
from ..util.warn import warn_user
from .collective import CollectiveSync
from .coordinator.leases import LeaseDivision
from .division import Division, RankDivision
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

    Examples:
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
        self._batch_size, self._sizing = batch_size, "global" if global_batch else "balanced"
        self._total = batch_size if global_batch else sum(sync.gather(batch_size))  # of the ranks that step together
        self._division: Division[Any] | None = None  # made later, because a checkpoint may be loaded first
        self._order, self._epoch = (-1, torch.empty(0)), 0
        self._steps, self._first_step = 0, math.inf

    @property
    def size(self) -> int:
        """The size of the next batch."""
        return self._batch_size if self._division is None else self._division.size

    def __len__(self) -> int:
        """Return the number of batches in an epoch. With a coordinator, the other workers may change it."""
        return math.ceil(self._length / self._total)

    def __iter__(self) -> Iterator[list[int]]:
        sync, division = self._sync, self._division or self._divide()
        self._first_step = min(self._first_step, sync.current_step)
        self._epoch = max(self._epoch, division.trained.size // self._length)
        end, has_length = (self._epoch + 1) * self._length, self._total > self._batch_size
        try:
            for drawn in itertools.count():
                if not (drawn < len(self) if has_length else division.has_rows(end)):
                    break
                if not self._steps and sync.current_step > self._first_step:
                    warn_user(
                        "BalancedBatchSampler cannot measure the steps, so all batches keep their full size. Replace "
                        "`with sync.step():` by `with sampler.step(number of samples):`"
                    )
                    division.end_step(self._length)
                yield [self._index_at(position) for position in division.draw(end)]
        except GeneratorExit:  # the loop was left, and a DataLoader may have fetched batches ahead
            division.unload()
            raise
        self._epoch += 1

    def _divide(self) -> Division[Any]:
        engine, batches = self._sync.engine, self._accumulation_steps
        plan = Experiment({}, "", self._length, self._total * batches, 0, counts_rows=True, is_binding=False)
        if isinstance(engine, CollectiveSync):
            epoch, batch = divmod(self._sync.current_step * batches, len(self))
            resumed = RowSet.below(epoch * self._length + batch * self._total)
            self._division = RankDivision(engine, plan, batches, self._batch_size, self._sizing, resumed)
        else:
            self._division = LeaseDivision(engine, plan, batches, self._batch_size, self._sizing, RowSet())
        return self._division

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
            (division := self._division or self._divide()).begin_step()
            yield
            division.end_step(self._accumulation_steps)

    def _index_at(self, position: int) -> int:
        epoch, offset = divmod(position, self._length)
        if self._order[0] != epoch:
            generator = torch.Generator().manual_seed(self._seed + epoch)
            self._order = epoch, torch.randperm(self._length, generator=generator, device="cpu")
        return int(self._order[1][offset])
