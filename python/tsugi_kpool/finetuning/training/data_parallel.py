"""Exact data parallelism, as in torch's DDP: the ranks all-reduce their gradients, and take the step of one process.

Every rank builds the whole batch, and computes a part of it. The wrapper ``DistributedDataParallel`` needs a backward
pass on every rank in every step, so the gradients are reduced here instead, in one buffer.
"""

import contextlib
import itertools
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from typing import TypeAlias, TypeVar

import torch
import torch.distributed as dist
from accelerate import PartialState
from accelerate.utils import gather_object
from torch import Tensor, nn

from ...backend.rewrites.layout import upload
from ...comm.frozen_weights import differing
from ...data.report import counted
from ...data.tokens import Tokens
from ...sync.batch_sizer import StepTimer
from ...util.tensors import flatten, unflatten
from ...util.texts import first_line
from ..errors import FinetuneError
from .sync_plan import Worker
from .throughput import Speed, Throughput, divide

T = TypeVar("T")
Group: TypeAlias = "dist.ProcessGroup | None"
#: The most values of an all-reduce that times the link.
_TIMED_VALUES = 2**18


class ExactSteps:
    """The steps of some ranks, which divide each batch by their throughput.

    Args:
        speeds: Those of all ranks of the job, for rows of ``row_tokens`` tokens.
    """

    def __init__(self, model: nn.Module, ranks: Worker, group: Group, speeds: Sequence[Speed], row_tokens: float):
        self.ranks, self._group, self._row_tokens = ranks, group, row_tokens
        self._index = ranks.index(dist.get_rank())
        self._parameters = trained_parameters(model)
        self._throughput = Throughput([speeds[rank] for rank in ranks])
        self._timer = StepTimer(self._parameters[0].device)
        self._own_rows = 0.0
        #: The timings that the last all-reduce has brought. Reading them at once would wait for a GPU.
        self._slowdowns: Tensor | None = None

    @property
    def is_first(self) -> bool:
        return self._index == 0

    def own_speed(self, rows: float) -> Speed:
        return self._throughput.speeds(rows)[self._index]

    def own_examples(self, examples: Sequence[Tokens]) -> list[Tokens]:
        """Begin a step, and return this rank's part of its batch, which may be empty."""
        if self._slowdowns is not None:
            self._throughput.record(self._slowdowns.tolist())

        sizes = [len(example.ids) / self._row_tokens for example in examples]
        own = divide(sizes, self._throughput.speeds(sum(sizes)))[self._index]
        self._own_rows = sum(sizes[index] for index in own)
        self._timer.start()
        return [examples[index] for index in own]

    def sum_gradients(self, loss: Tensor) -> Tensor:
        """Sum the gradients over the ranks, and return the sum of their losses.

        A parameter that no rank has used keeps a gradient of None, so that the optimizer skips it as in one process.
        """
        is_used = [parameter.grad is not None for parameter in self._parameters]
        counters = (upload(torch.tensor(each), loss.device) for each in (self._own_slowdown(), is_used))
        gradients = [torch.zeros_like(each) if each.grad is None else each.grad for each in self._parameters]
        parts = [each.flatten().float() for each in (loss, *counters, *gradients)]
        buffer = torch.cat(parts)
        dist.all_reduce(buffer, group=self._group)

        total, slowdowns, uses, *sums = buffer.split([len(part) for part in parts])
        self._slowdowns = slowdowns.clone()
        for parameter, count, values in zip(self._parameters, is_used if all(is_used) else uses.tolist(), sums):
            parameter.grad = values.view_as(parameter).to(parameter.dtype) if count else None
        return total[0].clone()

    def _own_slowdown(self) -> list[float]:
        """Return this rank's entry for :meth:`Throughput.record`, with zeros for the others."""
        slowdowns = [0.0] * len(self.ranks)
        for _, rows, seconds in self._timer.stop(0, self._own_rows):
            slowdowns[self._index] = seconds / self._throughput.initial[self._index].seconds(rows) if rows else 0.0
        return slowdowns

    def of_first(self, value: T) -> T:
        values = [value]
        dist.broadcast_object_list(values, self.ranks[0], self._group)
        return values[0]

    @contextlib.contextmanager
    def with_weights_of_first(self) -> Iterator[None]:
        """Under local SGD, only the first rank steps its optimizer. The others must not sync its weights."""
        own = flatten(self._parameters)
        of_first = own if self.is_first else torch.empty_like(own)
        dist.broadcast(of_first, self.ranks[0], self._group)
        if self.is_first:
            yield
            return

        _assign(self._parameters, of_first)
        try:
            yield
        finally:
            _assign(self._parameters, own)


def own_group(parts: Sequence[Worker]) -> tuple[Worker, Group] | None:
    """Return this rank's part and its process group, unless it is alone or in none. All ranks must call it."""
    if len(parts[0]) == dist.get_world_size():
        return parts[0], dist.group.WORLD
    groups = [(part, dist.new_group(list(part))) for part in parts if len(part) > 1]
    return next((each for each in groups if dist.get_rank() in each[0]), None)


def is_lost_connection(error: Exception) -> bool:
    """NCCL has its own exception, and Gloo names its source file."""
    return isinstance(error, dist.DistError) or (isinstance(error, RuntimeError) and "gloo/transport" in str(error))


def describe_lost_connection(error: Exception) -> str:
    """NCCL raises the same exception for a fault on this rank, so its own message is kept."""
    if isinstance(error, dist.DistBackendError):
        cause = first_line(error).rstrip(".")
        return f"the ranks cannot communicate: {cause}. If another rank has failed, see its output"
    return "another rank has failed, or cannot be reached. See its output"


@contextlib.contextmanager
def explaining_lost_ranks() -> Iterator[None]:
    try:
        yield
    except RuntimeError as error:
        if isinstance(error, FinetuneError) or not is_lost_connection(error):
            raise
        raise FinetuneError(describe_lost_connection(error)) from error


def map_parts(function: Callable[[range], T], count: int, throughput: float = 1.0) -> list[T]:
    """Call ``function`` on every rank with its share of ``range(count)``, and return all results in order."""
    sums, rank = [0.0, *itertools.accumulate(gather_object([throughput]))], PartialState().process_index
    start, stop = (round(count * each / sums[-1]) for each in sums[rank : rank + 2])
    return gather_object([function(range(start, stop))])


def trained_parameters(model: nn.Module) -> list[nn.Parameter]:
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


def check_base_models(model: nn.Module, name: str) -> None:
    """Raise on all ranks unless they have the same frozen weights. A classifier's original head is never used."""
    frozen = {key: p.data for key, p in model.named_parameters() if not (p.requires_grad or "original_module" in key)}
    if unequal := differing(frozen):
        raise FinetuneError(
            f"the ranks have different versions of {name}: they differ in {counted(len(unequal), 'weight')}, such as "
            f"{unequal[0].removeprefix('base_model.model.')}. Give every machine the same checkpoint, and pass the "
            "same --dtype"
        )


def broadcast_adapter(model: nn.Module) -> None:
    """Give every rank the trained weights of rank 0. Only those that differ are sent."""
    trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
    shapes = gather_object([sum(p.numel() for p in trained.values())])
    if len(set(shapes)) > 1:
        raise FinetuneError(f"the ranks train {shapes} values. Give every machine the same options")

    if parameters := [trained[name] for name in differing(trained)]:
        values = flatten(parameters)
        dist.broadcast(values, 0)
        _assign(parameters, values)


@torch.no_grad()
def _assign(parameters: Sequence[nn.Parameter], values: Tensor) -> None:
    torch._foreach_copy_(list(parameters), list(unflatten(values, parameters)))


def all_reduce_seconds(model: nn.Module, device: torch.device, group: Group = None) -> float:
    """Estimate the time of summing the gradients from the link's latency and from a buffer of at most 1 MB."""
    values = sum(parameter.numel() for parameter in trained_parameters(model))
    timed = min(values, _TIMED_VALUES)
    latency = time_all_reduce(1, device, group)
    return latency + max(time_all_reduce(timed, device, group) - latency, 0.0) * values / timed


def time_all_reduce(values: int, device: torch.device, group: Group = None) -> float:
    buffer = torch.zeros(values, device=device)
    return statistics.median(seconds_of(lambda: dist.all_reduce(buffer, group=group), device) for _ in range(3))


def seconds_of(function: Callable[[], object], device: torch.device) -> float:
    start = time.perf_counter()
    function()
    if device.type != "cpu":
        torch.accelerator.synchronize(device)
    return time.perf_counter() - start
