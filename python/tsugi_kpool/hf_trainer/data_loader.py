"""Makes ``Trainer``'s data loader yield only this worker's share of the run's data. See ``division.py`` and ``data_share.py``."""

import dataclasses
import functools
import hashlib
import itertools
import math
import random
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
from accelerate.data_loader import BatchSamplerShard, DataLoaderDispatcher, IterableDatasetShard
from torch.utils.data import BatchSampler, IterableDataset, RandomSampler, SequentialSampler, get_worker_info
from transformers import TrainingArguments
from transformers.trainer_pt_utils import LengthGroupedSampler

from ..runlog.experiment import Experiment
from ..sync.data_share import DataShare
from ..sync.division import Division


def plan_of(args: TrainingArguments, steps: int, loader: Any, is_global: bool, settings: Any) -> Experiment:
    """Describe what this job would train alone. It binds all workers if it has a global batch or given ``settings``."""
    source, shards, dataset = batch_source(loader), args.world_size, ""
    try:
        length = len(loader)
    except TypeError:
        length = 0
    rows = length * (size := args.train_batch_size * shards)
    if source is not None and length and not isinstance(loader.dataset, IterableDataset):
        size = source.batch_size * (shards if isinstance(loader.batch_sampler, BatchSamplerShard) else 1)
        rows, dataset = min(len(source.sampler), length * size), fingerprint_of(loader.dataset)  # type: ignore[arg-type]
    elif is_global or settings is not None:
        name = "global_batch=True" if is_global else "experiment"
        raise ValueError(f"SyncCallback: {name} needs a dataset with a length, and Trainer's own sampler")
    size, is_binding = size * args.gradient_accumulation_steps, is_global or settings is not None
    if settings is None:
        settings = {name: getattr(args, name) for name in ("learning_rate", "lr_scheduler_type", "seed")}
    settings = settings | ({"global batch size": size} if is_global else {})
    return Experiment(settings, dataset, rows, size, steps, is_global or args.max_steps <= 0, is_binding)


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
        end: The position after the last planned row.
        skipped: The batches that ``Trainer`` will skip because of a checkpoint.
    """

    def __init__(self, loader: Any, source: BatchSampler, division: Division[Any], end: int, seed: int, skipped: int):
        self.batch_size, self._sampler, self._division, self._end = source.batch_size, source.sampler, division, end
        self._seed, self._length, self._skipped = seed, len(loader), skipped
        self._order = functools.lru_cache(maxsize=2)(self._shuffled)
        vars(getattr(loader, "base_dataloader", loader))["batch_sampler"] = self  # DataLoader forbids the assignment

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[list[int]]:
        skipped, self._skipped, rows = self._skipped, 0, self._division.plan.rows
        self._division.unload()  # the last epoch may have ended early
        yield from itertools.repeat([0], skipped)
        for _ in range(skipped, self._length):
            yield [int(self._order(position // rows)[position % rows]) for position in self._division.draw(self._end)]

    def _shuffled(self, epoch: int) -> np.ndarray:
        """Return the rows of an epoch, in the same order on all workers."""
        sampler: Any = self._sampler
        if hasattr(sampler, "set_epoch"):
            sampler.set_epoch(epoch)
        elif hasattr(sampler, "generator"):
            sampler.generator = torch.Generator().manual_seed(self._seed + epoch)
        return np.fromiter(sampler, np.int64)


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
