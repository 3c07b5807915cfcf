"""Makes ``Trainer``'s data loader yield only this worker's share of an elastic run's data. See ``data_share.py``."""

from __future__ import annotations

import dataclasses
import hashlib
import itertools
import math
import random
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
from accelerate.data_loader import BatchSamplerShard, DataLoaderDispatcher, IterableDatasetShard
from torch.utils.data import BatchSampler, IterableDataset, RandomSampler, SequentialSampler, get_worker_info
from transformers.trainer_pt_utils import LengthGroupedSampler

from .batch_sizer import BatchSizer
from .data_share import MAX_LAG, DataShare


def batch_source(loader: Any) -> BatchSampler | None:
    """Return the loader's batch sampler before it was divided among ranks, or None if it has a custom order."""
    source = getattr(loader, "batch_sampler", None)
    if isinstance(source, BatchSamplerShard) and not source.split_batches:
        source = source.batch_sampler
    if isinstance(loader, DataLoaderDispatcher) or type(source) is not BatchSampler:
        return None
    return source if isinstance(source.sampler, (RandomSampler, SequentialSampler, LengthGroupedSampler)) else None


def fingerprint_of(dataset: Any) -> str:
    """Hash a dataset's length and its first and last sample, with the same random augmentations on every worker."""

    def plain(value: Any) -> Any:
        if isinstance(value, Mapping):
            return sorted((str(key), plain(item)) for key, item in value.items())
        if isinstance(value, (list, tuple)):
            return [plain(item) for item in value]
        if hasattr(value, "tolist"):
            return plain(value.flatten()[:4096].tolist()) if hasattr(value, "flatten") else None
        if dataclasses.is_dataclass(value) and hasattr(value, "__dict__"):
            return plain(vars(value))
        return value if isinstance(value, (int, str)) else None  # floats may differ between processors

    states = random.getstate(), np.random.get_state(), torch.get_rng_state()
    try:
        for seed in (random.seed, np.random.seed, torch.default_generator.manual_seed):
            seed(0)
        samples = [plain(dataset[i]) for i in (0, len(dataset) - 1)]
    except (NotImplementedError, TypeError, KeyError):  # it serves only whole batches, or has other indices
        return ""
    finally:
        random.setstate(states[0])
        np.random.set_state(states[1])
        torch.set_rng_state(states[2])
    return hashlib.sha256(repr((len(dataset), samples)).encode()).hexdigest()[:8]


class SharedBatches:
    """Replaces the batch sampler of ``loader``. An epoch keeps its length, and continues into the next of ``source``.

    Args:
        job: The worker indices of this job's ranks.
        done: The batches of ``source`` that a resumed checkpoint has trained on.
        skipped: The batches that ``Trainer`` will skip because of that checkpoint.
    """

    def __init__(
        self, loader: Any, source: BatchSampler, engine: Any, job: list[int], seed: int, done: int, skipped: int
    ):
        self.batch_size, self.sizer = source.batch_size, BatchSizer(source.batch_size)
        self.share = DataShare({engine.worker_index})
        #: The samples in one pass through ``source``.
        self.epoch_samples = min(len(source.sampler), len(source) * source.batch_size)  # type: ignore[arg-type]
        self._source, self._engine, self._seed, self._length = source, engine, seed, len(loader)
        self._job, self._owned, self._skipped = job, self._scan(done), skipped
        self._indices: list[int] = []  # owned, and not yet in a batch
        self._loaded: deque[list[int]] = deque()  # batches that are not yet trained on
        vars(getattr(loader, "base_dataloader", loader))["batch_sampler"] = self  # DataLoader forbids the assignment

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[list[int]]:
        skipped, self._skipped = self._skipped, 0
        self._indices[:0] = itertools.chain.from_iterable(self._loaded)  # the last epoch may have ended early
        self._loaded.clear()
        yield from itertools.repeat([0], skipped)
        for _ in range(skipped, self._length):
            while len(self._indices) < self.sizer.size:
                self._indices += (batch := next(self._owned))
                if len(batch) < self.batch_size:
                    break
            batch, self._indices = self._indices[: self.sizer.size], self._indices[self.sizer.size :]
            self._loaded.append(batch)
            yield batch

    def consume(self, batches: int) -> int:
        """Note that the next ``batches`` were trained on, and return their number of samples."""
        return sum(len(self._loaded.popleft()) if self._loaded else self.sizer.size for _ in range(batches))

    def _run_position(self) -> int:
        epoch, samples = divmod(round(self._engine.dataset_samples), self.epoch_samples)
        return int(epoch * len(self._source) + math.ceil(samples / self.batch_size))

    def _scan(self, done: int) -> Iterator[list[int]]:
        engine, per_epoch = self._engine, len(self._source)
        # Workers that start together do not know each other's shares yet, so each begins with a batch of its own.
        starting = sorted({*self._job, *(peer.worker_index for peer in engine.peers if not peer.steps)})
        start = max(done, self._run_position())
        first, start = start + starting.index(engine.worker_index), start + len(starting)
        for epoch in itertools.count(first // per_epoch):
            for position, batch in enumerate(self._epoch(epoch), epoch * per_epoch):
                if position == first or (position >= start and position in self.share):
                    yield batch
                    if (run := self._run_position()) - position > MAX_LAG * (1 + len(engine.peers)):
                        start = run

    def _epoch(self, epoch: int) -> Iterator[list[int]]:
        """Return the batches of an epoch, which are the same on all workers."""
        sampler: Any = self._source.sampler
        if hasattr(sampler, "set_epoch"):
            sampler.set_epoch(epoch)
        elif hasattr(sampler, "generator"):
            sampler.generator = torch.Generator().manual_seed(self._seed + epoch)
        return iter(self._source)


class SharedStream(IterableDataset):
    """Replaces the iterable dataset of ``loader``. An epoch keeps its length, and reads the dataset repeatedly for that.

    Args:
        share: That of all ranks of this job, because accelerate divides the stream among them afterwards.
        start: The samples to skip in the first epoch.
    """

    def __init__(self, loader: Any, share: DataShare, start: int):
        holder = getattr(loader, "base_dataloader", loader)
        holder = holder.dataset if isinstance(holder.dataset, IterableDatasetShard) else holder
        self.dataset, self.share, self._start = holder.dataset, share, start
        share.share_memory()
        vars(holder)["dataset"] = self  # DataLoader forbids the assignment

    def __len__(self) -> int:
        return len(self.dataset)

    def set_epoch(self, epoch: int) -> None:
        self._start *= epoch == 0
        if hasattr(self.dataset, "set_epoch"):
            self.dataset.set_epoch(epoch)

    def __iter__(self) -> Iterator[Any]:
        process = get_worker_info()
        start = self._start // (1 if process is None else process.num_workers)
        position, count, length = 0, 0, math.inf
        while count < length:
            before = position
            for sample in self.dataset:
                if position >= start and position in self.share:
                    yield sample
                    if (count := count + 1) == length:
                        return
                position += 1
            if position == before:  # it is empty, or cannot be read twice
                return
            if length == math.inf:
                length, start = position, position + start % position if start >= position else start
