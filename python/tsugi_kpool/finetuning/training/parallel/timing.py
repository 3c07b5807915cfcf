"""Time this rank on typical rows, without changing the weights, the gradients or the random state."""

import functools
from collections.abc import Callable
from dataclasses import dataclass

import torch
from accelerate import Accelerator

from ....data.tokens.encoder import Tokens
from ....data.tokens.store import TokenStore
from ...models.batches import Collator
from ...scoring.score import sample_rows
from .data_parallel import seconds_of
from .throughput import Speed

#: The seconds of timing after which a rank does not repeat it.
_TIMING_S = 2.0
_EVALUATIONS_PER_STEP = 3


@dataclass
class PassTimer:
    rows: TokenStore
    collator: Collator
    accelerator: Accelerator
    compute_gradients: Callable[[list[Tokens]], object]

    def time_rows(self, count: int) -> float:
        """Return the seconds that a step on ``count`` rows takes."""
        examples = self._typical(count)
        return min(self._time_step(examples) for _ in range(2))  # the first has one-time costs

    def speed(self, count: int, is_relative: bool) -> Speed:
        """Time passes over one row and over ``count``, which is at least 2.

        Args:
            is_relative: Whether the result is compared only with other ranks, and not with the link. Then an
                evaluation is enough.
        """
        time_examples = self._estimate_step if is_relative else self._time_step
        examples = (self._typical(count) * 2)[:count]  # the data may have a single row
        batches = examples[:1], examples

        time_examples(batches[0] if is_relative else batches[1])  # one row may be too short to start every probe
        rounds: list[list[float]] = []
        while len(rounds) < 3 and sum(map(sum, rounds)) < _TIMING_S:
            rounds.append([time_examples(batch) for batch in batches])

        row_tokens = float(self.rows.lengths.mean())
        sizes = [sum(len(example.ids) for example in batch) / row_tokens for batch in batches]
        seconds = [min(of_batch) for of_batch in zip(*rounds)]
        return Speed.through(*zip(sizes, seconds))

    def _typical(self, count: int) -> list[Tokens]:
        return [self.rows[index] for index in sample_rows(range(len(self.rows)), count)]

    def _estimate_step(self, examples: list[Tokens]) -> float:
        with self.accelerator.autocast():
            seconds = seconds_of(functools.partial(self.collator.predict, examples), self.accelerator.device)
        return _EVALUATIONS_PER_STEP * seconds

    def _time_step(self, examples: list[Tokens]) -> float:
        model, device = self.collator.model, self.accelerator.device
        gpus = [] if device.type == "cpu" else [device]

        model.train()
        with torch.random.fork_rng(gpus, device_type=device.type), self.accelerator.autocast():
            seconds = seconds_of(functools.partial(self.compute_gradients, examples), device)
        model.zero_grad()
        return seconds
