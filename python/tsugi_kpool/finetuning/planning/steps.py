"""The size and the number of a run's steps."""

import math
import os

import numpy as np

from ..config import FinetuneConfig
from .splits import Splits

_BATCH_SIZE = 8
#: A default batch grows only as long as the run keeps so many steps.
LEAST_GROWN_STEPS = 500


def batch_size(config: FinetuneConfig) -> int:
    """Return the examples of the run's steps, or of this process's if it has a size of its own."""
    size = config.global_batch_size or config.per_device_train_batch_size or _BATCH_SIZE
    return size * config.gradient_accumulation_steps


def step_tokens(config: FinetuneConfig, data: Splits) -> float:
    """Return the mean tokens of a step, counting once what all rows begin with."""
    train = data.train
    sample = [train[index].ids.tolist() for index in np.linspace(0, len(train) - 1, 16, dtype=int)]
    shared = min(len(os.path.commonprefix(sample)), int(train.lengths.min()))
    rows = min(batch_size(config), len(train)) * (1 + (config.replay or 0))
    return shared + rows * (float(train.lengths.mean()) - shared)


def steps_per_epoch(config: FinetuneConfig, examples: int) -> int:
    ranks = int(os.environ.get("WORLD_SIZE", 1)) if config.per_device_train_batch_size else 1
    return math.ceil(examples / (batch_size(config) * ranks))
