"""Decides which passes are captured, and replays them as one autograd node.

A size is captured when it recurs, and only if an eager pass of as many tokens has kept the GPU waiting for the host.
Until then, the graph of a larger size serves it, or else it runs eagerly.
"""

import contextlib
import functools
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Hashable, Iterator
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd.function import FunctionCtx
from transformers.utils import ModelOutput

from ....ops import autograd
from ....util.texts import first_line
from ...core.calls import CALLS
from ...core.plan import is_capturing, original_class
from ...core.refusal import Refusal
from ...core.replay import is_recording
from ...frozen import balancing
from ..base.arguments import Inputs
from ..base.layout import Layout
from ..base.rewrite import NOT_NEEDED
from ..packing import row as packed_row
from ..packing.batch import TOKEN_TYPES
from ..probing.evidence import Evidence
from ..probing.probe import Mismatch
from .capture import Graph, Pool, capture, drawing_from
from .sizes import Row, Size
from .state import State, addresses_of, read_state, refuse_model

_VARIABLE = "TSUGI_KPOOL_GRAPHS"
MOST_GRAPHS = 24
#: A graph that has not been replayed for this many passes makes room for a new one.
_STALE_AFTER = 1000
#: If the GPU needs more than this multiple of the host's time, the host is ahead of it.
_HOST_IS_AHEAD = 1.2
#: The graphs may keep this share of the memory that the process has never needed.
_MOST_OF_SPARE_MEMORY = 0.1

NEW_SIZE = Refusal("the size of the batch has not recurred yet")
GPU_IS_BUSY = Refusal("the GPU does not wait for the host")
NO_MEMORY = Refusal("too little memory is spare")
TOO_MANY = Refusal(f"the model has {MOST_GRAPHS} graphs")
_NO_SECOND_DERIVATIVE = (
    b"use_backend: a CUDA graph has no second derivative, and neither has torch's fused attention. Load the model with "
    b'attn_implementation="eager". If the second derivative does not pass through attention, graphs=False suffices.'
)


def decline(backbone: nn.Module, inputs: Inputs, layout: Layout) -> Refusal | None:
    """Return why this pass of a causal decoder must be eager, whatever the model's state."""
    if layout.device.type != "cuda" or not torch.is_grad_enabled():
        return NOT_NEEDED
    if reason := _refuse_option(vars(backbone)[CALLS].options.graphs):
        return reason
    if (graphs := _graphs.get(backbone)) is not None and (reason := graphs.refuse_size(len(layout.kept))):
        return reason

    for name in ("inputs_embeds", *TOKEN_TYPES):
        if inputs.get(name) is not None:
            return Refusal(f"the pass has {name}")
    if layout.attended < len(layout.kept):
        return Refusal("a label reads left padding", "pad on the right")
    return _refuse_context(layout.device)


def _refuse_option(graphs: bool | None) -> Refusal | None:
    if graphs is not None:
        return None if graphs else Refusal("graphs is False")

    value = os.environ.get(_VARIABLE) or "1"
    if value not in ("0", "1"):
        raise ValueError(f"{_VARIABLE} is {value!r}, expected 0 or 1")
    return None if value == "1" else Refusal(f"{_VARIABLE} is 0")


def _refuse_context(device: torch.device) -> Refusal | None:
    if is_recording() or autograd.saved_tensors_hooks():
        return Refusal("the whole pass is checkpointed, or has hooks for saved tensors")
    if autograd.in_dispatch_mode() or torch._C._len_torch_function_stack() or torch.is_anomaly_enabled():
        return Refusal("a mode of torch watches each operator")
    if torch.are_deterministic_algorithms_enabled():
        return Refusal("deterministic algorithms are on, and which passes are replayed depends on their time")
    if torch.cuda.current_device() != device.index or torch.cuda.current_stream() != torch.cuda.default_stream():
        return Refusal("the pass is not on the default stream of the current device")
    return None


class _Timing(NamedTuple):
    """Of an eager forward pass."""

    tokens: int
    start: torch.cuda.Event
    end: torch.cuda.Event
    host_seconds: float


class Graphs:
    """The graphs of one backbone. It refers to none of the model's modules or weights, so the model can be freed."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self._pool: Pool | None = None
        self._captured: dict[Hashable, dict[Size, Graph]] = {}
        self._refusals: dict[Hashable, Refusal] = {}
        #: The hashes of the states and sizes that have occurred.
        self._seen: set[int] = set()
        #: The hashes of the states in which an eager pass has left the host's generator alone.
        self._without_draws: set[int] = set()
        self._passes = 0
        self._threads: set[int] = set()
        self._output_class: type[ModelOutput] = ModelOutput

        self._timing: _Timing | None = None
        #: The most tokens of a pass that the host has limited.
        self._most_waiting = 0
        #: The fewest tokens that get no graph, and why.
        self._limit = sys.maxsize, GPU_IS_BUSY

    def note_thread(self) -> None:
        """A capture replaces the model's parameters, so a pass of another thread would lose its gradients."""
        if torch.is_grad_enabled():
            self._threads.add(threading.get_ident())

    def refuse_size(self, tokens: int) -> Refusal | None:
        fewest, reason = self._limit
        return reason if tokens >= fewest else None

    def replay(self, state: State, inputs: Inputs, layout: Layout) -> ModelOutput | Refusal:
        """Return the output of a replayed pass, or why there is no graph for it."""
        self._passes += 1
        graph = self._find(state, inputs, layout)
        if isinstance(graph, Refusal):
            return graph

        graph.last_use = self._passes
        vars(state.modules[0])[CALLS].computed += graph.size.tokens - len(layout.kept)
        for calls, added in graph.counts:
            calls.add(added)

        call = _Call(graph, Row.of(inputs, layout, graph.size), len(layout.kept), state, self.lock)
        trained = [state.tensors[index] for index in graph.trained]
        hidden = _replay(call, *autograd.in_order(trained) if autograd.has_gradient_hook(trained[0]) else trained)
        return self._output_class(last_hidden_state=layout.unpack(hidden))

    def _find(self, state: State, inputs: Inputs, layout: Layout) -> Graph | Refusal:
        size = Size.of(layout)
        if graph := self._captured.get(state.key, {}).get(size):
            return graph

        outcome = self._refuse_capture(state, size) or self._capture(state, inputs, layout, size)
        larger = {size: graph for size, graph in self._captured.get(state.key, {}).items() if size.holds(layout)}
        return larger[min(larger)] if larger and isinstance(outcome, Refusal) else outcome

    def _all(self) -> list[Graph]:
        return [graph for graphs in self._captured.values() for graph in graphs.values()]

    def _refuse_capture(self, state: State, size: Size) -> Refusal | None:
        self._read_timing()
        if reason := self._refusals.get(state.key) or self.refuse_size(size.tokens):
            return reason
        if len(self._threads) > 1:
            return Refusal("several threads train the model")

        sighting = hash((state.key, size))
        if sighting not in self._seen or size.tokens > self._most_waiting:
            if len(self._seen) >= _STALE_AFTER:  # as when a scaling changes with each step
                self._seen.clear()
                self._without_draws.clear()
            self._seen.add(sighting)
            return NEW_SIZE
        if hash(state.key) not in self._without_draws:
            return Refusal("the pass draws random numbers on the host")

        if len(self._all()) >= MOST_GRAPHS:
            self._drop_stale()
        return TOO_MANY if len(self._all()) >= MOST_GRAPHS else None

    def _drop_stale(self) -> None:
        for key, graphs in [*self._captured.items()]:
            for size, graph in [*graphs.items()]:
                if self._passes - graph.last_use > _STALE_AFTER:
                    del graphs[size]
            if not graphs:
                del self._captured[key]
        if not self._captured:
            self._release()

    def _capture(self, state: State, inputs: Inputs, layout: Layout, size: Size) -> Graph | Refusal:
        if reason := refuse_model(state, layout.device):
            return self._refusals.setdefault(state.key, reason)

        # A pool that has seen a failure must not be used again, so the graphs are put back only after a success.
        pool, captured = self._pool or Pool(layout.device), self._captured
        self._release()
        forward = functools.partial(self._forward, state.modules[0], state.options)
        try:
            graph = capture(forward, state, Row.of(inputs, layout, size), layout, size, pool)
        except torch.OutOfMemoryError:
            return self._give_memory_back(size.tokens)
        except Mismatch as mismatch:
            return self._refusals.setdefault(state.key, mismatch.refusal)
        except Exception as error:  # which the eager pass then raises, if it is the model's own
            reason = Refusal(f"the capture failed ({type(error).__name__}: {first_line(error)[:120]})")
            return self._refusals.setdefault(state.key, reason)
        if _is_short_of_memory(pool):
            return self._give_memory_back(size.tokens)

        captured.setdefault(state.key, {})[size] = graph
        self._pool, self._captured = pool, captured
        return graph

    def _forward(self, backbone: nn.Module, options: Inputs, row: Row, layout: Layout) -> Tensor:
        inputs = options | {"input_ids": row.input_ids, "position_ids": row.position_ids}
        # Each segment's first token counts, because their number is fixed.
        balanced = balancing.running.balanced
        with balancing.inside(balanced and balanced.on_row(len(layout.kept), row.starts[0, :-1].long())):
            output = packed_row.on_row(functools.partial(original_class(backbone).forward, backbone), inputs, layout)
        self._output_class = type(output)
        return output.last_hidden_state

    @contextlib.contextmanager
    def watching_draws(self, state: State | Refusal) -> Iterator[None]:
        """A replay would not repeat a draw on the host. One of another thread only delays the capture."""
        before = torch.get_rng_state()
        yield
        if isinstance(state, State) and torch.equal(before, torch.get_rng_state()):
            self._without_draws.add(hash(state.key))

    @contextlib.contextmanager
    def timing(self, layout: Layout) -> Iterator[None]:
        """Time an eager pass without waiting for it. The first one loads kernels, so it tells nothing."""
        if self._timing is not None or self._passes < 2:
            yield
            return

        start, end = torch.cuda.Event(enable_timing=True), torch.cuda.Event(enable_timing=True)
        start.record()
        began = time.perf_counter()
        yield
        end.record()
        self._timing = _Timing(Size.of(layout).tokens, start, end, time.perf_counter() - began)

    def _read_timing(self) -> None:
        if self._timing is None or not self._timing.end.query():
            return
        (tokens, start, end, host_seconds), self._timing = self._timing, None
        if start.elapsed_time(end) / 1000 <= _HOST_IS_AHEAD * host_seconds:
            self._most_waiting = max(self._most_waiting, tokens)
        elif self._most_waiting < tokens < self._limit[0]:
            self._limit = tokens, GPU_IS_BUSY

    def make_room(self) -> None:
        """Free the graphs if memory has become short, because an eager pass cannot use their pool."""
        if self._pool is not None and _is_short_of_memory(self._pool):
            self._give_memory_back(max(graph.size.tokens for graph in self._all()))

    def _give_memory_back(self, tokens: int) -> Refusal:
        """A pool cannot shrink. Sizes below ``tokens`` are captured again in a new one."""
        self._release()
        self._limit = tokens, NO_MEMORY
        return NO_MEMORY

    def _release(self) -> None:
        self._pool, self._captured = None, {}


def _is_short_of_memory(pool: Pool) -> bool:
    free, total = torch.cuda.mem_get_info(pool.device)
    allowed = total * torch.cuda.get_per_process_memory_fraction(pool.device)
    usable = min(free + torch.cuda.memory_reserved(pool.device), allowed)
    return pool.nbytes > _MOST_OF_SPARE_MEMORY * (usable - torch.cuda.max_memory_allocated(pool.device))


_graphs: weakref.WeakKeyDictionary[nn.Module, Graphs] = weakref.WeakKeyDictionary()


def run(
    modules: list[nn.Module], evidence: Evidence, inputs: Inputs, layout: Layout, eagerly: Callable[[], ModelOutput]
) -> tuple[ModelOutput, Refusal | None]:
    """Return the output of a pass that :func:`decline` has accepted, and why it was eager, if it was."""
    graphs = _graphs_of(modules[0])
    with graphs.lock:
        graphs.note_thread()
        state = read_state(modules, evidence, inputs)
        output = state if isinstance(state, Refusal) else graphs.replay(state, inputs, layout)
        if not isinstance(output, Refusal):
            return output, None

        graphs.make_room()
        with graphs.watching_draws(state), graphs.timing(layout):
            return eagerly(), output


def before_other_pass(backbone: nn.Module, device: torch.device) -> None:
    """Call this before a pass that does not go through :func:`run`."""
    if device.type != "cuda" or is_capturing():
        return
    graphs = _graphs_of(backbone)
    with graphs.lock:
        graphs.note_thread()
        graphs.make_room()


def _graphs_of(backbone: nn.Module) -> Graphs:
    return _graphs.get(backbone) or _graphs.setdefault(backbone, Graphs())


def release(module: nn.Module) -> None:
    """Free the graphs of a backbone. A pass that awaits its backward pass keeps its own."""
    _graphs.pop(module, None)


class _Call(NamedTuple):
    graph: Graph
    row: Row
    #: Without the fillers.
    tokens: int
    state: State
    lock: threading.RLock


class _Context(FunctionCtx):
    saved_tensors: tuple[Tensor, ...]
    call: _Call
    rng_state: Tensor
    #: Stands for this pass in the pool, which must not keep its tensors alive.
    token: object


class _Replay(torch.autograd.Function):
    @staticmethod
    def forward(ctx: _Context, call: _Call, *parameters: Tensor) -> Tensor:
        ctx.save_for_backward(*parameters)
        ctx.call, ctx.token = call, object()
        ctx.rng_state = torch.cuda.get_rng_state(call.graph.pool.device)
        call.graph.replay_forward(call.row, ctx.token)
        return call.graph.hidden[:, : call.tokens].clone()

    @staticmethod
    def backward(ctx: _Context, grad: Tensor) -> tuple[Tensor | None, ...]:
        graph, row, _, state, lock = ctx.call
        parameters = ctx.saved_tensors  # torch raises here if one has changed in place
        if addresses_of(state.tensors) != state.addresses:
            raise RuntimeError("use_backend: a weight was moved or replaced between a forward and its backward pass")

        with lock, torch.no_grad():
            # Another pass has used the pool since, or this is a second backward pass.
            if graph.pool.holder is not ctx.token:
                with drawing_from(ctx.rng_state, graph.pool.device):
                    graph.replay_forward(row, ctx.token)
            graph.replay_backward(grad, ctx.rng_state)
            gradients = torch._foreach_mul(graph.gradients, 1)  # which copies them in few launches

        if torch.is_grad_enabled():
            failing = torch._C._functions.DelayedError(_NO_SECOND_DERIVATIVE, len(parameters))
            gradients = failing(*(each.requires_grad_() for each in gradients))
        return None, *gradients


_replay = autograd.eager_apply(_Replay)
