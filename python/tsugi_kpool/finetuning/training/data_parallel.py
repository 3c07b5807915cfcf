"""Exact data parallelism, as in torch's DDP: the ranks all-reduce their gradients, and take the step of one process.

Every rank builds the whole batch, and computes a part of it. The wrapper ``DistributedDataParallel`` needs a backward
pass on every rank in every step, so the gradients are reduced here instead, in one buffer.
"""

import os
import statistics
import time
from collections.abc import Callable, Sequence
from typing import TypeVar

import torch
import torch.distributed as dist
from accelerate import PartialState
from accelerate.utils import gather_object
from torch import Tensor, nn

from ...data.tokens import Tokens

T = TypeVar("T")
#: The most values of an all-reduce that times the link.
_TIMED_VALUES = 2**18


def is_on_one_host() -> bool:
    return os.environ.get("LOCAL_WORLD_SIZE") == str(dist.get_world_size())


def is_lost_connection(error: Exception) -> bool:
    """NCCL has its own exception, and Gloo names its source file."""
    return isinstance(error, dist.DistError) or (isinstance(error, RuntimeError) and "gloo/transport" in str(error))


def own_examples(examples: Sequence[Tokens]) -> list[Tokens]:
    """Return this rank's part of a batch. The parts have about the same number of tokens, and may be empty."""
    parts: list[list[Tokens]] = [[] for _ in range(dist.get_world_size())]
    tokens = [0] * len(parts)
    for example in sorted(examples, key=lambda example: -len(example.ids)):
        rank = tokens.index(min(tokens))
        parts[rank].append(example)
        tokens[rank] += len(example.ids)
    return parts[dist.get_rank()]


def map_parts(function: Callable[[range], T], count: int) -> list[T]:
    """Call ``function`` on every rank with a part of ``range(count)``, and return all results in order."""
    rank, size = PartialState().process_index, PartialState().num_processes
    return gather_object([function(range(count * rank // size, count * (rank + 1) // size))])


def trained_parameters(model: nn.Module) -> list[nn.Parameter]:
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


def broadcast_adapter(model: nn.Module) -> None:
    """Give every rank the weights of rank 0."""
    for parameter in trained_parameters(model):
        dist.broadcast(parameter.detach(), 0)


def sum_gradients(model: nn.Module, loss: Tensor) -> Tensor:
    """Sum the gradients over the ranks, and return the sum of their losses.

    A parameter that no rank has used keeps a gradient of None, so that the optimizer skips it as in one process.
    """
    parameters = trained_parameters(model)
    uses = torch.tensor([parameter.grad is not None for parameter in parameters], device=loss.device)
    gradients = [torch.zeros_like(each) if each.grad is None else each.grad for each in parameters]
    parts = [each.flatten().float() for each in (loss, uses, *gradients)]
    buffer = torch.cat(parts)
    dist.all_reduce(buffer)

    total, uses, *sums = buffer.split([len(part) for part in parts])
    for parameter, count, values in zip(parameters, uses.tolist(), sums):
        parameter.grad = values.view_as(parameter).to(parameter.dtype) if count else None
    return total[0].clone()


def all_reduce_seconds(model: nn.Module, device: torch.device) -> float:
    """Estimate the time of :func:`sum_gradients` from the link's latency and from a buffer of at most 1 MB."""
    values = sum(parameter.numel() for parameter in trained_parameters(model))
    timed = min(values, _TIMED_VALUES)

    def seconds(size: int) -> float:
        buffer = torch.zeros(size, device=device)
        return statistics.median(seconds_of(lambda: dist.all_reduce(buffer), device) for _ in range(3))

    latency = seconds(1)
    return latency + max(seconds(timed) - latency, 0.0) * values / timed


def seconds_of(function: Callable[[], object], device: torch.device) -> float:
    start = time.perf_counter()
    function()
    if device.type != "cpu":
        torch.accelerator.synchronize(device)
    return time.perf_counter() - start
