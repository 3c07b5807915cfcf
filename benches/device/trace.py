"""Counts the launches, bytes and FLOPs of a step on the stand-in GPU, and measures its host time."""

import contextlib
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import torch
from torch._ops import OpOverload

from benches.device import roofline, workloads
from benches.device.roofline import Cost, bytes_of
from support.stand_in.values import Values, tensors_in, variable
from tsugi_kpool.ops import autograd

#: Counts are extrapolated from the first two depths, and the host's time from the first and the last.
DEPTHS = (2, 3, 8)
#: The arguments that a Triton kernel of Liger writes after reading them.
_REWRITTEN = {"_swiglu_backward_kernel": slice(1, 3), "_triton_rope": slice(2), "element_mul_kernel": slice(1)}


class Event(NamedTuple):
    #: The number of synchronizations before it.
    waits: int
    operator: str
    cost: Cost


def _launches() -> int:
    return sum(variable(name).value for name in ("kernels", "gemms", "launches"))


def host_clock() -> float:
    """Return this process's seconds, with an estimate of those that the stand-in leaves out of its launches."""
    return time.process_time() + _launches() * roofline.LAUNCH_S + variable("gemms").value * roofline.GEMM_S


def _allocated() -> int:
    """Return the bytes of all allocations so far, including those that were freed."""
    return torch.cuda.memory_stats_as_nested_dict()["requested_bytes"]["all"]["allocated"]


class Trace(Values):
    """Records the cost of each operator, and of each Triton kernel, which is skipped."""

    def __init__(self, trained_share: float):
        super().__init__()
        self.events: list[Event] = []
        self.is_recording, self.triton_calls = False, 0
        self._trained_share, self._first_wait = trained_share, 0

    def record(self, function: Callable[[], object]) -> list[Event]:
        self.events, self.is_recording, self._first_wait = [], True, variable("waits").value
        # This mode caches nothing, so it must not change the path.
        with (
            torch.autograd.set_multithreading_enabled(False),
            self,
            mock.patch.object(autograd, "in_dispatch_mode", bool),
        ):
            function()
        self.is_recording = False
        return self.events

    def host_clock(self) -> float:
        return host_clock() + self.triton_calls * roofline.TRITON_S

    def _add(self, operator: str, cost: Cost) -> None:
        self.events.append(Event(variable("waits").value - self._first_wait, operator, cost))

    def __torch_dispatch__(
        self, op: OpOverload, types: object, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        if op._opname in ("linear", "matmul", "to"):  # a call below autograd has not been decomposed yet
            with self:
                return op._op_dk(torch.DispatchKey.CompositeImplicitAutograd, *args, **kwargs or {})

        is_ours = op.namespace == "tsugi"
        before, allocated = _launches(), _allocated() if is_ours else 0
        result = super().__torch_dispatch__(op, types, args, kwargs)
        if launches := _launches() - before:
            named = dict(zip((argument.name for argument in op._schema.arguments), args)) | dict(kwargs or {})
            scratch = _allocated() - allocated - bytes_of(result) if is_ours else 0
            for cost in roofline.costs_of(op, named, result, launches, scratch):
                self._add(op._opname, cost)
        return result

    @contextlib.contextmanager
    def skipping_triton(self) -> Iterator[None]:
        def run(kernel: Any, *args: object, grid: object, warmup: bool, **kwargs: object) -> None:
            self.triton_calls += 1
            variable("kernels").value += 1
            if not self.is_recording:
                return
            name, given = kernel.fn.__name__, tensors_in([*args, *kwargs.values()])
            size: float = bytes_of(given, given[_REWRITTEN.get(name, slice(0))])
            if "cross_entropy" in name:  # two reads and a write, or only the write for an ignored row
                size = bytes_of(given[0]) * (1 + 2 * self._trained_share)
            self._add(name, Cost("plain", 1, size))

        with mock.patch("triton.runtime.jit.JITFunction.run", run):
            yield


class Estimate(NamedTuple):
    launches: int
    gb: float
    tflop: float
    #: The peak memory beyond the weights.
    gib: float
    #: The measured time of the host, with an estimate of what the stand-in leaves out.
    host_ms: float
    #: By GPU, the time of its kernels, and that of the step, in which host and device overlap.
    device_ms: dict[str, float]
    step_ms: dict[str, float]
    #: The milliseconds of each operator on the last of these GPUs.
    operators: dict[str, float]


class Contender:
    """A model with the deepest of :data:`DEPTHS`, whose steps use some of its layers."""

    def __init__(self, workload: workloads.Workload, name: str, trace: Trace):
        self.name, self._trace = name, trace
        self._model = workloads.build(workload, DEPTHS[-1])
        self._batch = {key: value.cuda() for key, value in workloads.batch_of(workload, name == "no-pad").items()}
        if name == "no-pad":
            workloads.attend_without_padding(self._model, workload)
        self._decoder = self._model.get_base_model().model
        self._layers = {depth: self._decoder.layers[:depth] for depth in DEPTHS}
        self._optimizers = {depth: workloads.optimizer_of(layers) for depth, layers in self._layers.items()}
        self._tape = variable("position").value

        report = workloads.prepare(self._model, name)
        for depth in DEPTHS:  # the first step runs the probes, and allocates the optimizer's state
            self.traced(depth)
        if report is not None:
            assert report.fast_calls and {*filter(None, report.rewrites.values())} <= {workloads.NO_KERNELS}, report

    def _step(self, depth: int) -> None:
        self._decoder.layers, variable("position").value = self._layers[depth], self._tape
        workloads.step(self._model, self._batch, self._optimizers[depth])

    def traced(self, depth: int) -> tuple[list[Event], float]:
        """Return the events of a step, and its peak in GiB."""
        torch.cuda.reset_peak_memory_stats()
        before = torch.cuda.memory_allocated()
        with workloads.running(self.name):
            events = self._trace.record(lambda: self._step(depth))
        return events, (torch.cuda.max_memory_allocated() - before) / 2**30

    def host_seconds(self, depth: int) -> float:
        variable("replays").value = 1
        with workloads.running(self.name):
            start = self._trace.host_clock()
            self._step(depth)
            seconds = self._trace.host_clock() - start
        variable("replays").value = 0
        return seconds


def estimate(
    workload: workloads.Workload, names: Sequence[str], gpus: Sequence[str], rounds: int
) -> Iterator[Estimate]:
    """Estimate the step of each contender with all layers of the workload's model."""
    depth = workloads.MODELS[workload.model]["num_hidden_layers"]
    trace = Trace((workloads.batch_of(workload)["labels"] >= 0).float().mean().item())

    def extrapolated(values: Sequence[float], depths: Sequence[int]) -> float:
        return values[0] + (values[1] - values[0]) * (depth - depths[0]) / (depths[1] - depths[0])

    with trace.skipping_triton():
        contenders = [Contender(workload, name, trace) for name in names]
        # The contenders take turns, so that a busy machine slows them alike.
        times = [[[each.host_seconds(n) for n in DEPTHS[::2]] for each in contenders] for _ in range(rounds)]
        for contender, seconds in zip(contenders, _typical(np.array(times))):
            events, peaks = zip(*map(contender.traced, DEPTHS[:2]))
            yield _summed(events, extrapolated(peaks, DEPTHS), extrapolated(seconds, DEPTHS[::2]), depth, gpus)


def _typical(rounds: np.ndarray) -> list[list[float]]:
    """Return the median share of each time in its round, multiplied by the duration of the fastest round."""
    totals = rounds.sum((1, 2), keepdims=True)
    return (np.median(rounds / totals, 0) * totals.min()).tolist()


def _summed(events: Sequence[list[Event]], gib: float, host_s: float, depth: int, gpus: Sequence[str]) -> Estimate:
    # Each row has the launches, the bytes, the FLOPs, and the seconds on each GPU.
    by_waits: dict[int, np.ndarray] = defaultdict(lambda: np.zeros(3 + len(gpus)))
    operators: dict[str, float] = defaultdict(float)
    # Waits in each layer, as with offloading, cannot be extrapolated. The step then counts as one part.
    most_waits = events[0][-1].waits if events[0][-1].waits == events[1][-1].waits else 0
    for traced, weight in zip(events, (DEPTHS[1] - depth, depth - DEPTHS[0])):
        for waits, operator, cost in traced:
            row = weight * np.array([*cost[1:], *(cost.seconds(roofline.GPUS[name]) for name in gpus)])
            by_waits[min(waits, most_waits)] += row
            operators[f"{operator}, {cost.kind}"] += row[-1] * 1e3

    # Host and device overlap between two synchronizations. The host's time is divided by launches.
    whole = np.sum([*by_waits.values()], 0)
    steps = np.sum([np.maximum(part[3:], host_s * part[0] / whole[0]) for part in by_waits.values()], 0)
    device_ms, step_ms = (dict(zip(gpus, (1e3 * seconds).tolist())) for seconds in (whole[3:], steps))
    return Estimate(round(whole[0]), whole[1] / 1e9, whole[2] / 1e12, gib, host_s * 1e3, device_ms, step_ms, operators)
