"""Times a worker's steps, and chooses its batch size so that they take as long as those of the fastest workers."""

import math
import time
from collections import deque
from collections.abc import Iterable
from statistics import median_high, median_low
from typing import Any, NamedTuple

import torch

_WINDOW = 5  # steps per decision
#: Workers within this factor of the fastest count as equal, so that noise does not change their batches.
SIMILAR = 1 / 0.85
_TOLERANCE = 1.1
_MIN_ELASTICITY = 0.25  # below this d log(time) / d log(size), a smaller batch loses data and saves no time
_PATIENCE = 1, 32  # decisions before a change that failed is tried again; doubles with each failure


class Pace(NamedTuple):
    """The samples and the duration of a step."""

    samples: float
    seconds: float

    @property
    def throughput(self) -> float:
        return self.samples / self.seconds


class BatchSizer:
    """Adjusts :attr:`size` between 1 and ``max_size``. It reads no clock: :meth:`update` receives all measurements.

    The workers with the highest throughput keep their full batch, so the target cannot drift downward. The others
    occasionally try a larger batch, and undo a change that did not have the intended effect on their step time.

    Args:
        batches_per_step: The number of batches of :attr:`size` samples in an optimizer step.
    """

    def __init__(self, max_size: int, batches_per_step: int = 1):
        self.size = self.max_size = max_size
        self._batches_per_step = batches_per_step
        self._times: list[float] = []
        self._ratios: list[float] = []  # of those times to the target; 0 while this worker is among the fastest
        self._before: tuple[int, float] | None = None  # size and time before a change that is on trial
        # Indexed by whether the change is an increase:
        self._wait, self._patience = [0, 0], [_PATIENCE[0]] * 2

    def update(self, step: Pace, peers: Iterable[Pace]) -> None:
        """Record one of this worker's steps, along with the latest pace of each other worker."""
        if step.samples != self.size * self._batches_per_step or step.seconds <= 0:
            return  # a prefetched batch of an earlier size, or the rest of an epoch
        self._times.append(step.seconds)
        seconds = median_low(self._times)
        self._ratios.append(step.seconds / _target_s(Pace(step.samples, seconds), peers))
        if len(self._times) == _WINDOW or (len(self._times) > 2 and min(self._ratios) > 2.5):
            self.size = self._decide(seconds, median_low(self._ratios), min(self._ratios) > _TOLERANCE)
            self._times, self._ratios = [], []

    def _decide(self, seconds: float, ratio: float, is_slow: bool) -> int:
        size, before, self._before = self.size, self._before, None
        self._wait = [max(wait - 1, 0) for wait in self._wait]
        if before is not None:
            grew = size > before[0]
            larger_is_free = math.log(seconds / before[1]) / math.log(size / before[0]) < _MIN_ELASTICITY
            if (larger_is_free or (grew and ratio <= _TOLERANCE)) != grew:
                self._wait[grew] = self._patience[grew] = min(2 * self._patience[grew], _PATIENCE[1])
                return before[0]
            self._patience[grew], self._wait[True] = _PATIENCE[0], 0 if grew else self._patience[True]
        fitting = min(size / max(ratio, 0.5), self.max_size)
        if int(fitting) > size:
            return int(fitting)
        if is_slow and not self._wait[False] and max(round(fitting), 1) < size:
            self._before = size, seconds
            return max(round(fitting), 1)
        if size < self.max_size and not self._wait[True]:
            self._before = size, seconds
            return min(math.ceil(1.5 * size), self.max_size)
        return size


def _target_s(own: Pace, peers: Iterable[Pace]) -> float:
    """Return the step time of the fastest workers, or infinity if this worker is one of them."""
    known = [peer for peer in peers if peer.samples > 0 and peer.seconds > 0]
    bound = max(pace.throughput for pace in (own, *known)) / SIMILAR
    return math.inf if own.throughput >= bound else median_high(p.seconds for p in known if p.throughput >= bound)


class StepTimer:
    """Times forward and backward passes without waiting for the device. On CUDA, a result arrives some steps later."""

    def __init__(self, device: torch.device):
        self._device = device
        self._steps: deque[tuple[int, float, Any, Any]] = deque()
        self.start()

    def start(self) -> None:
        self._start = self._mark()

    def stop(self, samples: int, tokens: float = 0.0) -> list[tuple[int, float, float]]:
        """Return the samples, tokens and seconds of the steps that the device has completed since the last call."""
        self._steps.append((samples, tokens, self._start, self._mark()))
        is_cuda, completed = self._device.type == "cuda", []
        while self._steps and (not is_cuda or self._steps[0][3].query()):
            samples, tokens, start, end = self._steps.popleft()
            completed.append((samples, tokens, start.elapsed_time(end) / 1e3 if is_cuda else end - start))
        return completed

    def _mark(self) -> Any:
        if self._device.type != "cuda":
            return time.perf_counter()
        return torch.cuda.current_stream(self._device).record_event(torch.cuda.Event(enable_timing=True))
