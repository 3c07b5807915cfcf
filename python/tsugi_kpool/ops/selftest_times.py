"""Time the kernels that compete with torch's operators on a GPU.

A path is a family of kernels in the dtypes of one call. For LoRA, that call has one adapter without dropout. A slower
path is left to torch, and every other use of its family keeps the kernels.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from .selftest_cases import device_name, dtype_name

#: A path is slower only above this multiple of torch's time, because its verdict is kept and a clock is noisy.
MARGIN = 1.15
_ROUNDS = 8
#: The cycles for which the device waits while the host launches one function: about 1 ms.
_LEAD = 2_000_000

Dtypes = tuple[torch.dtype, ...]
#: Maps inputs on one device to results.
Function = Callable[..., Sequence[Tensor]]
#: Our pass, torch's pass and their inputs.
Contest = tuple[Function, Function, list[Tensor]]
#: Returns random values of a shape, on the device and in the first dtype of a path.
Noise = Callable[..., Tensor]


class Timing(NamedTuple):
    """The seconds of a forward and a backward pass."""

    path: str
    ours: float
    by_torch: float


def path_name(family: str, dtypes: Dtypes) -> str:
    return f"{family} in {' with '.join(map(dtype_name, dtypes))}"


def slower_paths(device: torch.device, timings: Iterable[Timing]) -> dict[str, str]:
    """Return a sentence for each path that torch computes faster."""
    return {
        path: f"{path} takes {ours * 1e6:.0f} us on {device_name(device)}, and torch takes {by_torch * 1e6:.0f} us"
        for path, ours, by_torch in timings
        if ours > MARGIN * by_torch
    }


def time_paths(
    device: torch.device, family: str, contest: Callable[[Noise, Dtypes], Contest], paths: Sequence[Dtypes]
) -> Iterator[Timing]:
    """A path that does not fit in memory is left out, and so keeps its kernels."""
    for dtypes in paths:
        generator = torch.Generator(device).manual_seed(0)

        def noise(*shape: int) -> Tensor:
            return torch.randn(shape, generator=generator, dtype=dtypes[0], device=device)

        with contextlib.suppress(torch.OutOfMemoryError):
            ours, by_torch, inputs = contest(noise, dtypes)
            yield Timing(path_name(family, dtypes), *fastest([ours, by_torch], inputs))


def fastest(functions: Sequence[Function], inputs: Sequence[Tensor], with_host: bool = True) -> list[float]:
    """The functions take turns, and the fastest run of each counts, because other processes may be using the device.

    Without the host's time, the result is that of a graph, or of a pass in which the host is ahead of the device.
    """
    rounds = [[_seconds(function, inputs, with_host) for function in functions] for _ in range(_ROUNDS)]
    return [*map(min, zip(*rounds))]


def _seconds(function: Function, inputs: Sequence[Tensor], with_host: bool) -> float:
    begin, end = torch.cuda.Event(enable_timing=True), torch.cuda.Event(enable_timing=True)
    with torch.cuda.device(inputs[0].device):
        if not with_host:
            torch.cuda._sleep(_LEAD)
        begin.record()
        function(*inputs)
        end.record()
    end.synchronize()
    return begin.elapsed_time(end) / 1e3
