"""Measures on a GPU from which width and number of tokens on int8 pays, and which matmul is the fastest there.

The contest is a forward and a backward pass of a square layer with an adapter. The host's time does not count,
because a pass that it limits is replayed as a graph.

The verdict has a sentence for each method that loses at a size, so a layer uses the first method that has none.
"""

import bisect
import functools
import itertools
import math
from collections.abc import Callable, Iterator, Sequence

import torch
from torch import Tensor

from . import gguf_blocks, int8_matmul
from .frozen import Dense, FrozenWeight, Gguf
from .int8 import OnGpu
from .int8_matmul import LowRank, Projection
from .selftest_cases import device_name
from .selftest_times import fastest

INT8 = "int8"
WIDTHS = (1024, 2048, 4096, 7168)
TOKENS = (256, 512, 1024, 2048, 4096, 8192)
#: The compute capabilities that run ``int8_matmul.HOPPER``.
HOPPERS = [(9, 0)]
#: int8 rounds more, so it must be this many times as fast as 16 bits.
_LEAST_GAIN = 1.15
#: A later method must be this many times as fast as an earlier one. A smaller lead may be noise.
_LEAST_LEAD = 1.05
#: Stands for every quantized weight. Its first tokens take longer than bitsandbytes', which favors 16 bits.
_FORMAT = "Q4_K"
_RANK = 16


@functools.cache
def methods_on(device: torch.device) -> tuple[int, ...]:
    """The first is expected to be the fastest."""
    capability = torch.cuda.get_device_capability(device)
    of_hopper = [int8_matmul.HOPPER] * (capability in HOPPERS)
    return *of_hopper, *int8_matmul.TILES * (capability >= (8,)), int8_matmul.CUBLAS


def path_name(method: int, is_quantized: bool, width: int, tokens: int) -> str:
    by = {int8_matmul.CUBLAS: "cuBLASLt", int8_matmul.HOPPER: "warpgroups"}.get(method, f"tiles of {method}")
    return f"int8 by {by} from {4 if is_quantized else 16} bits, for a width of {width} and {tokens} tokens"


def paths_for(device: torch.device, is_quantized: bool, width: float, tokens: int) -> Iterator[tuple[int, str]]:
    """Yield each method with its path at the largest size that was timed and that this call reaches."""
    of_width, of_tokens = bisect.bisect(WIDTHS, width), bisect.bisect(TOKENS, tokens)
    if of_width and of_tokens:
        for method in methods_on(device):
            yield method, path_name(method, is_quantized, WIDTHS[of_width - 1], TOKENS[of_tokens - 1])


def both_passes(
    method: int, projections: Sequence[Projection], scales: Tensor, dx: Tensor, x: Tensor, grad: Tensor
) -> list[Tensor]:
    """Return the projections of x in int8, and add the first one's gradient to dx. The first two tokens are exact."""
    how = OnGpu(method, True, scales, torch.arange(2, device=x.device))
    return [*int8_matmul.project(x, projections, how), int8_matmul.input_gradient(grad, projections[0].weight, how, dx)]


def _in_16_bits(projections: Sequence[Projection], scales: Tensor, dx: Tensor, x: Tensor, grad: Tensor) -> list[Tensor]:
    ((weight, _, _, term),) = projections
    assert term is not None
    return [(term.h @ term.B.T).addmm_(x, weight.dense().T), weight.add_backward(dx, grad)]


def slower_paths(device: torch.device) -> dict[str, str]:
    """A size that does not fit in memory gets the times of the one before it, which has fewer tokens."""
    slower, unknown = {}, [math.inf] * (len(methods_on(device)) + 1)
    latest = unknown
    for size in itertools.product((False, True), WIDTHS, TOKENS):
        latest = _time(device, *size) or (unknown if size[2] == TOKENS[0] else latest)
        *of_methods, of_16_bits = latest
        best = next(each for each in of_methods if each <= _LEAST_LEAD * min(of_methods))
        for method, seconds in zip(methods_on(device), of_methods):
            if seconds != best or not _LEAST_GAIN * seconds < of_16_bits:
                path = path_name(method, *size)
                times = f"{seconds * 1e6:.0f} us on {device_name(device)}, and 16 bits take {of_16_bits * 1e6:.0f} us"
                slower[path] = f"{path} takes {times}"
    return slower


def _time(device: torch.device, is_quantized: bool, width: int, tokens: int) -> list[float] | None:
    """Return the seconds of each method, and then those of 16 bits. Return None without the memory for it."""
    dtype = torch.bfloat16 if torch.cuda.get_device_capability(device) >= (8,) else torch.float16
    generator = torch.Generator(device).manual_seed(0)

    def noise(*shape: int) -> Tensor:
        return torch.randn(shape, generator=generator, dtype=dtype, device=device)

    try:
        weight: FrozenWeight = Dense(noise(width, width) / width)
        if is_quantized:
            blocks = gguf_blocks.random_blocks(_FORMAT, width * width).to(device).view(width, -1)
            decode = functools.partial(gguf_blocks.decode_by_kernel, blocks, _FORMAT, weight.dense())
            weight = Gguf(decode, blocks, _FORMAT, width)

        ways: list[Callable[..., list[Tensor]]] = [functools.partial(both_passes, each) for each in methods_on(device)]
        projection = Projection(weight, width, None, LowRank(noise(tokens, _RANK), noise(width, _RANK), 1.0))
        functions = [functools.partial(way, [projection]) for way in (*ways, _in_16_bits)]
        scales = torch.ones(width, dtype=torch.bfloat16, device=device)
        return fastest(functions, [scales, *(noise(tokens, width) for _ in range(3))], with_host=False)
    except torch.OutOfMemoryError:
        return None
