"""Time the kernels that compete with torch's operators on a GPU.

A path is a family of kernels in the dtypes of one call. For LoRA, that call has one adapter without dropout. A slower
path is left to torch, and every other use of its family keeps the kernels.
"""

import contextlib
import functools
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from . import selftest_passes as passes
from .selftest_cases import LORA, device_name, dtype_name
from .selftest_passes import Function

#: A path is slower only above this multiple of torch's time, because its verdict is kept and a clock is noisy.
MARGIN = 1.15
#: With tensors of this size, a fast GPU takes longer than the host does to launch a kernel.
TOKENS, WIDTH, RANK = 8192, 4096, 16
_ROUNDS = 8

Dtypes = tuple[torch.dtype, ...]
_FLOATS: list[Dtypes] = [(torch.bfloat16,), (torch.float16,), (torch.float32,)]
#: The dtypes of each family's paths. For LoRA, they are those of the input and of the adapter, after autocast.
_PATHS: dict[str, list[Dtypes]] = {
    LORA: [(torch.bfloat16, torch.float32), *(dtypes * 2 for dtypes in _FLOATS)],
    "gated": _FLOATS,
    "rope": _FLOATS,
    "loss": _FLOATS,
}


class Timing(NamedTuple):
    """The seconds of a forward and a backward pass."""

    path: str
    ours: float
    by_torch: float


def path_name(family: str, dtypes: Dtypes) -> str:
    return f"{family} in {' with '.join(map(dtype_name, dtypes))}"


def slower_paths(device: torch.device, family: str) -> dict[str, str]:
    """Return a sentence for each path of this family that torch computes faster."""
    return {
        path: f"{path} takes {ours * 1e6:.0f} us on {device_name(device)}, and torch takes {by_torch * 1e6:.0f} us"
        for path, ours, by_torch in time_family(device, family)
        if ours > MARGIN * by_torch
    }


def time_family(device: torch.device, family: str) -> Iterator[Timing]:
    """Time each path of a family. One that does not fit in memory is left out, and so keeps its kernels."""
    for dtypes in _PATHS.get(family, ()):
        with contextlib.suppress(torch.OutOfMemoryError):
            yield Timing(path_name(family, dtypes), *_fastest(*_contest(device, family, dtypes)))


def _contest(device: torch.device, family: str, dtypes: Dtypes) -> tuple[Function, Function, list[Tensor]]:
    """Return our pass, torch's pass and their inputs."""
    generator = torch.Generator(device).manual_seed(0)

    def noise(*shape: int, dtype: torch.dtype = dtypes[0]) -> Tensor:
        return torch.randn(shape, generator=generator, dtype=dtype, device=device)

    if family == "loss":
        logits = noise(512, TOKENS * WIDTH // 512)
        return passes.loss, passes.loss_by_torch, [logits, logits.argmin(1)]
    if family == "rope":
        states = [noise(1, TOKENS, WIDTH // 128, 128) for _ in range(2)]
        return passes.rope, passes.rope_by_torch, [*states, noise(1, TOKENS, 128), noise(1, TOKENS, 128)]

    activations = [noise(TOKENS, WIDTH) for _ in range(3)]
    if family == "gated":
        return functools.partial(passes.gated, 0), functools.partial(passes.gated_by_torch, 0), activations
    adapter = [noise(*shape, dtype=dtypes[1]) / 64 for shape in ((RANK, WIDTH), (WIDTH, RANK))]
    return passes.lora, passes.lora_by_torch, activations + adapter


def _fastest(ours: Function, by_torch: Function, inputs: Sequence[Tensor]) -> tuple[float, float]:
    """The two take turns, and the fastest run counts, because other processes may be using the device."""
    rounds = [(_seconds(ours, inputs), _seconds(by_torch, inputs)) for _ in range(_ROUNDS)]
    return min(first for first, _ in rounds), min(second for _, second in rounds)


def _seconds(function: Function, inputs: Sequence[Tensor]) -> float:
    begin, end = torch.cuda.Event(enable_timing=True), torch.cuda.Event(enable_timing=True)
    stream = torch.cuda.current_stream(inputs[0].device)
    begin.record(stream)
    function(*inputs)
    end.record(stream)
    end.synchronize()
    return begin.elapsed_time(end) / 1e3
