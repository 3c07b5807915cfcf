"""Captures one size of a decoder's pass as a forward and a backward graph, and compares them with an eager pass.

The graphs of a model share one pool of memory, in which each overwrites the activations of the others. Everything that
must outlast a replay lies outside of it: the batch, the hidden states and the gradients.
"""

import contextlib
import functools
import gc
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn

from ...core.calls import CALLS, Calls
from ...frozen import balancing
from ..base.layout import Layout
from ..layers import cudnn
from ..probing.probe import Mismatch
from .sizes import Row, Size, layout_of_batch, layout_of_buffers
from .state import State

#: Computes the hidden states of a filled row.
Forward = Callable[[Row, Layout], Tensor]
#: The relative error of any one tensor. Attention sums its gradient in no fixed order, so two eager passes differ too.
_TOLERANCE = 0.05
#: In int8, the least difference changes some codes, and a few layers later the two passes round independently.
#: That turns a gradient, and hardly changes its norm.
_TOLERANCE_IN_INT8 = 0.25


class Pool:
    """The memory that the graphs of one model share.

    Attributes:
        nbytes: How much the graphs and their buffers have reserved.
        holder: The pass whose activations are in the pool, if its backward pass has not overwritten them.
    """

    def __init__(self, device: torch.device):
        self.device = device
        self.handle = torch.cuda.graph_pool_handle()
        self.nbytes = 0
        self.holder: object = None
        self._shared: dict[tuple[object, ...], Tensor] = {}

    def for_hidden(self, hidden: Tensor) -> Tensor:
        """Graphs get the same memory if their sizes are within a factor of two."""
        return self._buffer(None, 1 << (hidden.numel() - 1).bit_length(), hidden)

    def for_gradient(self, index: int, gradient: Tensor) -> Tensor:
        return self._buffer(index, gradient.numel(), gradient)

    def _buffer(self, index: int | None, capacity: int, like: Tensor) -> Tensor:
        key = index, capacity, like.dtype
        if key not in self._shared:
            self._shared[key] = like.new_empty(capacity)
            self.nbytes += self._shared[key].nbytes
        return self._shared[key][: like.numel()].view(like.shape)


@dataclass
class Graph:
    """A captured pass.

    Attributes:
        row: What the forward graph reads.
        layout: Describes that row. The graphs may read tensors that it holds.
        hidden: What the forward graph writes. The backward graph reads its gradient from there.
        trained: The indexes, among the state's tensors, of the parameters that get a gradient.
        gradients: What the backward graph writes for them.
        counts: Each layer's counters, and what one pass adds to them.
        last_use: The number of the latest pass that it has served.
    """

    size: Size
    pool: Pool
    forward: torch.cuda.CUDAGraph
    backward: torch.cuda.CUDAGraph
    row: Row
    layout: Layout
    hidden: Tensor
    trained: list[int]
    gradients: list[Tensor]
    counts: list[tuple[Calls, Calls]] = field(default_factory=list)
    last_use: int = 0

    def replay_forward(self, row: Row, holder: object) -> None:
        self.row.copy_(row)
        self.pool.holder = holder
        self.forward.replay()

    def replay_backward(self, grad: Tensor, rng_state: Tensor) -> None:
        """Checkpointing draws the masks of the forward pass again, so ``rng_state`` is the one before that pass."""
        tokens = grad.shape[1]
        self.hidden[:, :tokens] = grad
        self.hidden[:, tokens:] = 0

        self.pool.holder = None
        with drawing_from(rng_state, self.pool.device):
            self.backward.replay()


@contextlib.contextmanager
def drawing_from(rng_state: Tensor, device: torch.device) -> Iterator[None]:
    generator = torch.cuda.default_generators[device.index]
    before = generator.get_state()
    generator.set_state(rng_state)
    try:
        yield
    finally:
        generator.set_state(before)


def capture(forward: Forward, state: State, row: Row, layout: Layout, size: Size, pool: Pool) -> Graph:
    """Return a graph that has computed this batch as an eager pass does. The generators and counters are unchanged.

    Raises:
        Mismatch: If the pass cannot be captured. After that and any other error, the pool must not be used again.
    """
    if size.is_rectangular:
        cudnn.expect_recurrence(layout)
    rng_state = torch.cuda.get_rng_state(pool.device)
    with drawing_from(rng_state, pool.device):
        hidden, grad, gradients = _eager_pass(forward, state, row, layout_of_batch(layout, size))

    forward_graph, backward_graph = torch.cuda.CUDAGraph(), torch.cuda.CUDAGraph()
    own_row = Row(*map(torch.clone, row))
    buffers = own_row, layout_of_buffers(own_row, layout, size), pool.for_hidden(hidden)
    results = [pool.for_gradient(index, gradient) for index, gradient in gradients.items()]
    graph = Graph(size, pool, forward_graph, backward_graph, *buffers, [*gradients], results)
    _record(graph, forward, state)

    with drawing_from(rng_state, pool.device):
        graph.replay_forward(row, None)
    tokens = len(layout.kept)
    is_equal = agree([graph.hidden[:, :tokens]], [hidden[:, :tokens]])
    graph.replay_backward(grad, rng_state)
    tolerance = _TOLERANCE if balancing.running.balanced is None else _TOLERANCE_IN_INT8
    if not (is_equal and agree(graph.gradients, [*gradients.values()], tolerance)):
        raise Mismatch("a replay differs from an eager pass")
    return graph


def _eager_pass(forward: Forward, state: State, row: Row, layout: Layout) -> tuple[Tensor, Tensor, dict[int, Tensor]]:
    """Return the hidden states, a gradient for them, and the resulting gradients by their parameters' indexes.

    The gradient that has arrived last comes first.
    """
    arrivals: list[int] = []
    with _on_aliases(state) as aliases, _counting_apart(state):
        for index, alias in aliases.items():
            alias.register_post_accumulate_grad_hook(lambda _, index=index: arrivals.append(index))
        hidden = forward(row, layout)
        if not hidden.requires_grad:
            raise Mismatch("the decoder has no trained parameter")

        # These values are small enough for float16, and need no generator.
        grad = hidden.detach().flip(-1).sign() / 256
        _backward(hidden, grad)

    gradients = {index: aliases[index].grad for index in reversed(arrivals)}
    return hidden.detach(), grad, {index: each for index, each in gradients.items() if each is not None}


def _record(graph: Graph, forward: Forward, state: State) -> None:
    pool = graph.pool
    torch.cuda.empty_cache()  # the pool cannot take memory that the eager pass has left in the cache
    reserved = torch.cuda.memory_reserved(pool.device)

    with _on_aliases(state) as aliases, _counting_apart(state) as counts:
        with _capturing(graph.forward, pool):
            hidden = forward(graph.row, graph.layout)
            graph.hidden.copy_(hidden.detach())

        with _capturing(graph.backward, pool):
            _backward(hidden, graph.hidden)
            torch._foreach_copy_(graph.gradients, [aliases[index].grad for index in graph.trained])  # type: ignore[misc]
            # torch gives a graph the generator's state only if it advances that, and a recomputation does not.
            torch.rand((), device=pool.device)

    graph.counts = counts
    pool.nbytes += torch.cuda.memory_reserved(pool.device) - reserved


def _backward(hidden: Tensor, grad: Tensor) -> None:
    """A capture watches only its own thread, so that those of data loaders and of local SGD may use the GPU."""
    with torch.autocast("cuda", enabled=False), torch.autograd.set_multithreading_enabled(False):
        hidden.backward(grad)


def agree(found: Sequence[Tensor], wanted: Sequence[Tensor], tolerance: float = _TOLERANCE) -> bool:
    """Whatever the tolerance of the error, the norms must agree within the usual one."""
    differences = torch._foreach_sub([*found], [*wanted])
    errors, own, norms = (
        torch.stack(torch._foreach_norm([*each], 2, torch.float32)) for each in (differences, found, wanted)
    )
    return bool(((errors <= tolerance * norms) & ((own - norms).abs() <= _TOLERANCE * norms)).all())


@contextlib.contextmanager
def _on_aliases(state: State) -> Iterator[dict[int, nn.Parameter]]:
    """Replace each trained parameter by another on the same memory. Yield those by the indexes of the originals.

    So the pass runs none of the hooks of DDP or an optimizer, and leaves ``.grad`` alone. The node that accumulates an
    original's gradient also belongs to the default stream, which a capture must not touch.
    """
    indexes = {id(tensor): index for index, tensor in enumerate(state.tensors) if tensor.requires_grad}
    aliases = {index: nn.Parameter(state.tensors[index].detach()) for index in indexes.values()}
    places = [
        (module._parameters, name, parameter)
        for module in state.modules
        for name, parameter in module._parameters.items()
        if id(parameter) in indexes
    ]
    if len({id(parameter) for *_, parameter in places}) < len(aliases):
        raise Mismatch("a buffer or an attribute requires a gradient")

    is_cached = torch.is_autocast_cache_enabled()
    try:
        torch.set_autocast_cache_enabled(False)  # a cached cast would not be part of the graph
        for parameters, name, parameter in places:
            parameters[name] = aliases[indexes[id(parameter)]]
        yield aliases
    finally:
        torch.set_autocast_cache_enabled(is_cached)
        for parameters, name, parameter in places:
            parameters[name] = parameter


@contextlib.contextmanager
def _counting_apart(state: State) -> Iterator[list[tuple[Calls, Calls]]]:
    """Give the layers new counters. Yield each layer's own with its new one."""
    layers = [vars(module) for module in state.modules[1:] if CALLS in vars(module)]
    counts = [(own[CALLS], own[CALLS].from_zero()) for own in layers]
    try:
        for own, (_, new) in zip(layers, counts):
            own[CALLS] = new
        yield counts
    finally:
        for own, (old, _) in zip(layers, counts):
            own[CALLS] = old


@functools.cache
def _side_stream(device: torch.device) -> torch.cuda.Stream:
    """cuBLAS keeps a workspace for each stream."""
    return torch.cuda.Stream(device)


@contextlib.contextmanager
def _capturing(graph: torch.cuda.CUDAGraph, pool: Pool) -> Iterator[None]:
    """Unlike ``torch.cuda.graph``, this waits for no collective on another stream, and recovers from a failure."""
    stream, collects = _side_stream(pool.device), gc.isenabled()
    torch.cuda.current_stream(pool.device).synchronize()
    gc.disable()  # destroying an old graph would invalidate the capture
    try:
        with torch.cuda.stream(stream):
            graph.capture_begin(pool.handle, "thread_local")
            try:
                yield
            finally:
                _end_capture(graph, pool)
    finally:
        if collects:
            gc.enable()
    stream.synchronize()


def _end_capture(graph: torch.cuda.CUDAGraph, pool: Pool) -> None:
    try:
        graph.capture_end()
    except RuntimeError as error:
        # torch leaves its allocator and its generator in the capture, and every later random operator would fail.
        with contextlib.suppress(RuntimeError):  # from a version that has ended the allocation itself
            torch._C._cuda_endAllocateToPool(pool.device.index, pool.handle)
            torch._C._cuda_releasePool(pool.device.index, pool.handle)
        valid = torch.cuda.CUDAGraph()
        valid.capture_begin(capture_error_mode="thread_local")
        torch.zeros((), device=pool.device)
        valid.capture_end()
        raise Mismatch("the pass waits for the GPU, or does something else that a capture forbids") from error
