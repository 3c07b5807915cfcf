"""The size and the number of a run's steps."""

import math
import os

from ..config import FinetuneConfig

_BATCH_SIZE = 8


def batch_size(config: FinetuneConfig) -> int:
    """Return the examples of the run's steps, or of this process's if it has a size of its own."""
    size = config.global_batch_size or config.per_device_train_batch_size or _BATCH_SIZE
    return size * config.gradient_accumulation_steps


def steps_per_epoch(config: FinetuneConfig, examples: int) -> int:
    ranks = int(os.environ.get("WORLD_SIZE", 1)) if config.per_device_train_batch_size else 1
    return math.ceil(examples / (batch_size(config) * ranks))
