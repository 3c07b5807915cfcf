"""Measures what a device can do at best: streaming through memory, and large matmuls."""

from functools import partial
from typing import NamedTuple

import torch
import torch.nn.functional as F

from .case import Work
from .timing import Call, seconds_per_call, time_in_turns

#: A matmul that takes this long has reached its full rate.
_MATMUL_S = 0.002
_MATMUL_SIZES = (128, 256, 512, 1024, 2048, 4096, 8192)


def streaming_calls(work: Work, device: torch.device) -> dict[str, Call]:
    """Return torch's simplest kernels on as many bytes as ``work`` touches, of which they write a similar share.

    The fastest of them is the limit of the memory, or of the cache that holds so many bytes.
    """
    values = torch.ones(max(work.footprint // 8, 1) * 2, device=device)
    first, second = values.chunk(2)
    written_share = 1 - work.read / work.footprint

    if written_share < 0.25:
        return {"amax": values.view(torch.int32).amax, "dot": partial(torch.dot, first, second)}
    if written_share < 0.75:
        return {"copy_": partial(first.copy_, second), "add_": partial(first.add_, second)}
    return {"neg_": values.neg_}


class Matmul(NamedTuple):
    call: Call
    flops: int
    #: Its FLOP/s when it was chosen.
    rate: float


def fastest_matmul(dtype: torch.dtype, device: torch.device) -> Matmul:
    """Return a square matmul at torch's full rate. On a CPU, both the default BLAS and oneDNN are tried."""
    for size in _MATMUL_SIZES:
        calls = _matmuls(size, dtype, device)
        for call in calls.values():
            call()
        if all(seconds_per_call(call, device) > _MATMUL_S for call in [*calls.values()] * 2):
            break

    times = time_in_turns(calls, device)
    fastest = min(times, key=times.__getitem__)
    return Matmul(calls[fastest], 2 * size**3, 2 * size**3 / times[fastest])


def _matmuls(size: int, dtype: torch.dtype, device: torch.device) -> dict[str, Call]:
    matrix = torch.randn(size, size, device=device).to(dtype)
    calls: dict[str, Call] = {"mm": partial(torch.mm, matrix, matrix)}

    # torch already uses oneDNN for bfloat16, where the CPU allows it.
    if device.type == "cpu" and dtype is torch.float32 and torch.backends.mkldnn.is_available():
        converted = matrix.to_mkldnn()
        calls["oneDNN"] = partial(F.linear, converted, converted)
    return calls
