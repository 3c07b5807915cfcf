"""Estimate how long a run takes on this CPU, from a second of timing one layer of the model's width."""

import contextlib
import math
import os
import time
import warnings
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from torch import nn

from ...backend import use_backend
from ...backend.frozen import quantized
from ..models.model import dtype_for
from ..models.passes import CHECKPOINTING_COST
from ..models.shape import Shape
from .footprint import Passes
from .plan import Plan
from .steps import step_tokens

_CPU = torch.device("cpu")
_TIMED_S = 1.0
#: The widest layer and the most tokens that are timed. Larger ones are no faster per weight and token.
_MAX_WIDTH, _MAX_TOKENS = 2048, 256
#: With fewer tokens times weights, a run is too short to be timed, and gets the rate of a slow core.
_SHORT, _SLOW_RATE = 5e11, 1e10
#: The outputs of linear layers for which the rest of a step takes a second. Faster matmuls do not shorten it.
_OUTPUT_RATE = 2.3e8
#: How much of a file is read, and for how long, to time its disk.
_CHUNK, _MAX_CHUNKS, _MAX_S = 2**23, 32, 1.0
#: Bytes per second. Only Linux can drop a file from its cache, so a higher rate may be that of the memory.
_MAX_RATE = 2e9
#: Python's time for a layer in a step, and the tokens that take as long as loading and probing a model.
_LAYER_S, _START_TOKENS = 0.005, 2000
#: The tokens that take as long as packing an expert, and the passes that pack them as often as the probes and checks.
_PACKING_TOKENS, _START_PASSES = 70, 3
#: The seconds of the imports, and the bytes that a merge writes in a second.
_IMPORTS_S, _MERGED_RATE = 10, 2e8


def seconds_of(plan: Plan, shape: Shape, steps: int, merged_bytes: float, passes: Passes) -> float:
    """Return the time of a run that has this many steps left."""
    tokens, lengths = step_tokens(plan.config, plan.data), plan.data.train.lengths
    attention = 3 * shape.layers * plan.source.width * float((lengths**2).sum() / lengths.sum())
    recomputing = CHECKPOINTING_COST if passes.is_checkpointed else 1
    all_tokens = steps * tokens * recomputing + _START_TOKENS
    all_passes = steps * math.ceil(tokens / passes.tokens)
    packing = (all_passes * recomputing + _START_PASSES) * _PACKING_TOKENS * shape.experts
    work = all_tokens * (shape.active + shape.head / 2 + attention) + packing

    rate = _SLOW_RATE if work < _SHORT else _time_layer(plan, int(min(tokens, _MAX_TOKENS)))
    computing = work / rate + all_tokens * shape.outputs / _OUTPUT_RATE
    reading = 0.0
    if passes.read and (stored := plan.source.gguf):
        reading = (all_passes + _START_PASSES) * passes.read / disk_rate(stored.file.path)

    others = _IMPORTS_S + merged_bytes / _MERGED_RATE + steps * shape.layers * _LAYER_S
    return others + (max(computing, reading) if shape.experts else computing + reading)  # only experts are read ahead


def _time_layer(plan: Plan, tokens: int) -> float:
    """Return the tokens times weights that a forward and backward pass computes in a second."""
    width, dtype = min(plan.source.width, _MAX_WIDTH), dtype_for(plan.source, plan.config, _CPU)
    has_int8 = quantized.INT8 == "auto" and dtype is not torch.float32
    with torch.random.fork_rng([]), warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the model's own report has them
        head = nn.Linear(2 * width, 1)  # the last layer never uses int8, so it is not the one that is timed
        base = nn.Sequential(nn.Linear(width, 2 * width, bias=False), head).to(dtype)
        model = get_peft_model(base, LoraConfig(r=plan.config.lora_r, target_modules=["0"]))
        use_backend(model, int8="all" if has_int8 else None)
        x = torch.randn(tokens, width, dtype=dtype, requires_grad=True)

    layer = base[0]
    times: list[float] = []
    while sum(times) < _TIMED_S or len(times) < 2:
        start = time.perf_counter()
        output = layer(x)
        output.backward(output.detach())
        times.append(time.perf_counter() - start)
    return 2 * width**2 * tokens / min(times)  # the first second of the threads is slower than a run


def disk_rate(path: Path) -> float:
    """Return the bytes per second at which the middle of a file is read."""
    buffer, count = bytearray(_CHUNK), 0
    with path.open("rb", buffering=0) as file:
        middle = file.seek(path.stat().st_size // 2)
        with contextlib.suppress(AttributeError, OSError):
            os.posix_fadvise(file.fileno(), middle, _CHUNK * _MAX_CHUNKS, os.POSIX_FADV_DONTNEED)

        start = time.perf_counter()
        for _ in range(_MAX_CHUNKS):
            count += file.readinto(buffer)
            if (seconds := time.perf_counter() - start) > _MAX_S:
                break
    return min(count / seconds, _MAX_RATE)
