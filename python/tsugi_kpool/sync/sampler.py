"""``BalancedBatchSampler``: smaller batches on slower workers, so that all steps take equally long."""

from __future__ import annotations

import contextlib
import itertools
import math
import time
from collections import deque
from collections.abc import Iterator, Sized
from statistics import median_low
from typing import Any

import torch

from ..comm.handle import Loss, Pool, is_number
from ..warn import warn_user
from .batch_sizer import BatchSizer, Pace
from .data_share import MAX_LAG, DataShare, peer_paces
from .handle import Sync
from .optimizers import is_adam_like

#: Under torch.distributed, the ranks exchange their paces after the first steps, and then at this interval.
_FIRST_EXCHANGE, _EXCHANGE_INTERVAL = 3, 10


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

    def __init__(self, dataset: Sized, batch_size: int, sync: Pool, *, seed: int = 0, accumulation_steps: int = 1):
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
        self._sizer, self._share = BatchSizer(batch_size, accumulation_steps), DataShare({sync.worker_index})
        self._ranks = 1 if sync._is_elastic else sync.world_size  # that step together
        self._peers: list[Pace] = []
        self._paces: deque[Pace] = deque(maxlen=_FIRST_EXCHANGE + 2)
        self._timer = _Timer(sync.adapter_params[0][0].device)
        self._position: int | None = None  # in the concatenation of all epochs
        self._order = -1, torch.empty(0)
        self._steps, self._first_step, self._last_samples = 0, 0, 0
        largest = self._gather(batch_size)
        self._share.divide(dict(enumerate(largest)) if self._ranks > 1 else {})
        self._batches = math.ceil(self._length / sum(largest))

    @property
    def size(self) -> int:
        """The size of the next batch."""
        return self._sizer.size

    def __len__(self) -> int:
        """Return the number of batches in an epoch. With a coordinator, the other workers make it shorter."""
        return self._batches

    def __iter__(self) -> Iterator[list[int]]:
        if self._position is None:  # only now, because the handle may have loaded a checkpoint
            self._position, self._first_step = self._start(), self._sync.current_step
        end = (self._position // self._length + 1) * self._length if self._ranks == 1 else math.inf
        for _ in itertools.count() if self._ranks == 1 else range(len(self)):
            if self._sync._is_elastic:
                self._share.follow(engine := self._sync._engine)
                if self._start() - self._position > MAX_LAG * self._sizer.max_size * (1 + len(engine.peers)):
                    self._position = self._start()
            batch: list[int] = []
            while len(batch) < self.size and self._position < end:
                if self._position in self._share:
                    batch.append(self._index_at(self._position))
                self._position += 1
            if not batch:
                return
            if not self._steps and self._sync.current_step > self._first_step:
                warn_user(
                    "BalancedBatchSampler cannot measure the steps, so all batches keep their full size. Replace "
                    "`with sync.step():` by `with sampler.step(number of samples):`"
                )
            yield batch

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
        if self._ranks > 1:
            if self._steps % _EXCHANGE_INTERVAL == _FIRST_EXCHANGE:
                self._exchange()
            optimizer = sync._optimizer
            if optimizer is not None and any(is_adam_like(optimizer, group) for group in optimizer.param_groups):
                weight = weight**0.5  # Adam normalizes its steps. An elastic run takes this root by itself.
        self._steps += 1
        with sync.step(loss, weight, samples=samples):
            if sync._is_elastic:  # whose workers compare whole steps, including the optimizer's
                self._sizer.update(Pace(self._last_samples, sync._engine.last_step_s), peer_paces(sync._engine))
            with self._timer.measure(samples) if self._ranks > 1 else contextlib.nullcontext():
                yield
        self._last_samples = samples
        for pace in self._timer.completed():
            self._paces.append(pace)
            self._sizer.update(pace, self._peers)

    def _gather(self, value: Any) -> list[Any]:
        return self._sync._engine.gather_objects("compare the batch sizes", value)

    def _exchange(self) -> None:
        latest = [pace for pace in self._paces if pace.samples == self._paces[-1].samples]
        sizes, paces = zip(*self._gather((self.size, median_low(latest or [Pace(0, 0)]))))
        self._peers = [pace for rank, pace in enumerate(paces) if rank != self._sync.rank]
        self._share.divide(dict(enumerate(sizes)))

    def _start(self) -> int:
        if (samples := self._sync.run_samples) is not None:
            return round(samples)
        epoch, batch = divmod(self._sync.current_step * self._accumulation_steps, len(self))
        return epoch * self._length + batch * self._sizer.max_size * self._ranks

    def _index_at(self, position: int) -> int:
        epoch, offset = divmod(position, self._length)
        if self._order[0] != epoch:
            generator = torch.Generator().manual_seed(self._seed + epoch)
            self._order = epoch, torch.randperm(self._length, generator=generator, device="cpu")
        return int(self._order[1][offset])


class _Timer:
    """Times blocks of work without waiting for the device. On CUDA, a result arrives some steps later."""

    def __init__(self, device: torch.device):
        self._device = device
        self._blocks: deque[tuple[int, Any, Any]] = deque()

    @contextlib.contextmanager
    def measure(self, samples: int) -> Iterator[None]:
        start = self._mark()
        yield
        self._blocks.append((samples, start, self._mark()))

    def completed(self) -> Iterator[Pace]:
        is_cuda = self._device.type == "cuda"
        while self._blocks and (not is_cuda or self._blocks[0][2].query()):
            samples, start, end = self._blocks.popleft()
            yield Pace(samples, start.elapsed_time(end) / 1e3 if is_cuda else end - start)

    def _mark(self) -> Any:
        if self._device.type != "cuda":
            return time.perf_counter()
        return torch.cuda.current_stream(self._device).record_event(torch.cuda.Event(enable_timing=True))
