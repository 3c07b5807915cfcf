"""Exact data parallelism, as in torch's DDP: the ranks all-reduce their gradients, and take the step of one process.

Every rank builds the whole batch, and computes a part of it. The wrapper ``DistributedDataParallel`` needs a backward
pass on every rank in every step, so the gradients are reduced here instead, in one buffer.
"""

import contextlib
import itertools
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import TypeVar

import torch
from peft import PeftModel
from torch import Tensor, nn

from ....comm.base_model import describe_base
from ....comm.consistency import base_model_difference, describe_values
from ....comm.frozen_weights import differing
from ....comm.job import RankGroup, all_ranks, from_all_ranks
from ....data.tokens.encoder import Tokens
from ....ops.selftest import dtype_name
from ....sync.batch_sizer import StepTimer
from ....util.rows import upload
from ....util.tensors import flatten, unflatten
from ...config import FinetuneConfig
from ...errors import FinetuneError
from .throughput import Speed, Throughput, divide

T = TypeVar("T")
#: The most values of an all-reduce that times the link.
_TIMED_VALUES = 2**18


class ExactSteps:
    """The steps of some ranks, which divide each batch by their throughput.

    Args:
        speeds: Those of all ranks of the job, for rows of ``row_tokens`` tokens.
    """

    def __init__(self, model: nn.Module, group: RankGroup, speeds: Sequence[Speed], row_tokens: float):
        self.size = group.size
        self._group = group
        self._index = group.rank
        self._row_tokens = row_tokens
        self._parameters = trained_parameters(model)
        self._throughput = Throughput([speeds[rank] for rank in group.names])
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
        self._group.sum_("sum the gradients", buffer)

        total, slowdowns, uses, *sums = buffer.split([len(part) for part in parts])
        self._slowdowns = slowdowns.clone()
        for parameter, count, values in zip(self._parameters, is_used if all(is_used) else uses.tolist(), sums):
            parameter.grad = values.view_as(parameter).to(parameter.dtype) if count else None
        return total[0].clone()

    def _own_slowdown(self) -> list[float]:
        """Return this rank's entry for :meth:`Throughput.record`, with zeros for the others."""
        slowdowns = [0.0] * self._group.size
        for _, rows, seconds in self._timer.stop(0, self._own_rows):
            slowdowns[self._index] = seconds / self._throughput.initial[self._index].seconds(rows) if rows else 0.0
        return slowdowns

    def of_first(self, value: T) -> T:
        return self._group.broadcast_object("share the rows of a step", value)

    @contextlib.contextmanager
    def with_weights_of_first(self) -> Iterator[None]:
        """Under local SGD, only the first rank steps its optimizer. The others must not sync its weights."""
        own = flatten(self._parameters)
        of_first = own if self.is_first else torch.empty_like(own)
        self._group.broadcast("share the weights", [of_first])
        if self.is_first:
            yield
            return

        _assign(self._parameters, of_first)
        try:
            yield
        finally:
            _assign(self._parameters, own)


@dataclass(frozen=True)
class SingleRank:
    """Stands in for :class:`ExactSteps` on a rank that sums its gradients with no other."""

    speed: Speed = Speed(1.0)
    size = 1

    def own_speed(self, rows: float) -> Speed:
        return self.speed

    def own_examples(self, examples: Sequence[Tokens]) -> list[Tokens]:
        return list(examples)

    def sum_gradients(self, loss: Tensor) -> Tensor:
        return loss

    def of_first(self, value: T) -> T:
        return value

    def with_weights_of_first(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()


def map_parts(function: Callable[[range], T], count: int, throughput: float = 1.0) -> list[T]:
    """Call ``function`` on every rank with its share of ``range(count)``, and return all results in order."""
    sums = [0.0, *itertools.accumulate(from_all_ranks("divide the rows", throughput))]
    rank = all_ranks().rank
    start, stop = (round(count * each / sums[-1]) for each in sums[rank : rank + 2])
    return from_all_ranks("collect the results", function(range(start, stop)))


def trained_parameters(model: nn.Module) -> list[nn.Parameter]:
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


def check_base_models(model: PeftModel, config: FinetuneConfig) -> None:
    """Raise on all ranks unless they have loaded the same checkpoint in the same precision."""
    ranks = all_ranks()
    own = "NF4 with " * config.load_in_4bit + dtype_name(model.get_input_embeddings().weight.dtype)
    precisions = ranks.gather_objects("compare the precisions", own)
    if len(set(precisions)) > 1:
        raise FinetuneError(
            f"the ranks differ in precision: {describe_values(precisions, ranks.names)}. Give every machine the same "
            "--dtype and --load-in-4bit"
        )

    base = describe_base(model, {*map(id, trained_parameters(model))})
    if difference := base_model_difference(ranks, base):
        raise FinetuneError(
            f"the ranks have different versions of {config.model}: {difference}. Give every machine the same checkpoint"
        )


def broadcast_adapter(model: nn.Module, source: int = 0) -> None:
    """Give every rank the trained weights of the rank ``source``. Only those that differ are sent."""
    trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
    shapes = from_all_ranks("compare the adapters", sum(p.numel() for p in trained.values()))
    if len(set(shapes)) > 1:
        raise FinetuneError(f"the ranks train {shapes} values. Give every machine the same options")

    if parameters := [trained[name] for name in differing(trained)]:
        values = flatten(parameters)
        all_ranks().broadcast("send the adapter", [values], source)
        _assign(parameters, values)


@torch.no_grad()
def _assign(parameters: Sequence[nn.Parameter], values: Tensor) -> None:
    torch._foreach_copy_(list(parameters), list(unflatten(values, parameters)))


def all_reduce_seconds(model: nn.Module, group: RankGroup) -> float:
    """Estimate the time of summing the gradients from the link's latency and from a buffer of at most 1 MB."""
    values = sum(parameter.numel() for parameter in trained_parameters(model))
    timed = min(values, _TIMED_VALUES)
    latency = time_all_reduce(1, group)
    return latency + max(time_all_reduce(timed, group) - latency, 0.0) * values / timed


def time_all_reduce(values: int, group: RankGroup) -> float:
    return statistics.median(group.time_all_reduce(values) for _ in range(3))


def seconds_of(function: Callable[[], object], device: torch.device) -> float:
    start = time.perf_counter()
    function()
    if device.type != "cpu":
        torch.accelerator.synchronize(device)
    return time.perf_counter() - start
