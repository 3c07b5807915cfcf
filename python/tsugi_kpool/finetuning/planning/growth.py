"""Enlarge the default batch of a mixture of experts, because a pass has at most the tokens of a step."""

import math
import os

from ...attachment import find_coordinator
from ..config import FinetuneConfig
from ..folder import stored_settings
from ..models import passes
from ..models.shape import Shape
from .splits import Splits
from .steps import LEAST_GROWN_STEPS, batch_size, step_tokens

_WORTH_SAYING = 1.3


def batch_growth(given: FinetuneConfig, shape: Shape | None, data: Splits, epochs: float | None) -> int:
    """Return the factor for the batch. It does not depend on the machine, and a resumed run keeps its own."""
    has_size = given.global_batch_size or given.per_device_train_batch_size or given.gradient_accumulation_steps > 1
    if has_size or shape is None or shape.sparsity == 1:
        return 1
    if stored := stored_settings(given):
        return max(stored.get("batch size", 0) // batch_size(given), 1)

    # Facts need their number of steps, a given rate belongs to its batch, and several workers grow it by themselves.
    is_shared = int(os.environ.get("WORLD_SIZE", 1)) > 1 or find_coordinator(given.coordinator or None)
    if not epochs or given.max_steps or given.learning_rate or data.content.memorizes or is_shared:
        return 1

    steps = epochs * len(data.train) / batch_size(given)
    return min(_efficient_growth(given, shape, data), passes.rounded_down(steps / LEAST_GROWN_STEPS))


def larger_batch(config: FinetuneConfig, shape: Shape, data: Splits) -> tuple[int, float] | None:
    """Return a batch size that would train the same rows much faster on a CPU, and its speedup."""
    if shape.sparsity == 1 or config.memorizes or config.max_steps or stored_settings(config):
        return None

    growth, tokens = _efficient_growth(config, shape, data), step_tokens(config, data)
    now, grown = (passes.step_cost(each * tokens, passes.MAX_TOKENS, shape.sparsity) for each in (1, growth))
    speedup = growth * now / grown
    is_simple = not config.per_device_train_batch_size and config.gradient_accumulation_steps == 1
    return (growth * batch_size(config), speedup) if is_simple and speedup > _WORTH_SAYING else None


def _efficient_growth(config: FinetuneConfig, shape: Shape, data: Splits) -> int:
    """Return the power of two by which the batch must grow, so that a step pays for packing the experts."""
    shortfall = passes.least_tokens(shape.sparsity) / step_tokens(config, data)
    most = passes.rounded_down(len(data.train) / batch_size(config))
    return min(2 ** max(round(math.log2(shortfall)), 0), most)
