"""The cases of the LoRA operators, with one adapter and no dropout.

A peer's ``dtype`` is that of its low-rank matmuls. The adapters' dtype is tried, and float32 for CPUs that only
emulate bfloat16. No peer rounds the adapters, since the operators do not.
"""

import itertools
from collections.abc import Callable, Sequence
from functools import partial

import torch
import torch.nn.functional as F
from torch import Tensor

from ...ops.selftest import dtype_name
from .case import Case, Function, Inputs, Work, bytes_of

Factors = Sequence[Tensor]
Scaling = Sequence[float]
Linear = Callable[[Tensor, Tensor], Tensor]

_SCALING = [2.0]
_CHUNK_ROWS = 128
#: Each expert's share of the rows, in sixteenths.
_EXPERT_LOADS = (4, 1, 2, 3, 1, 2, 1, 2)


def _in_each_dtype(inputs: Inputs, peers: dict[str, Function]) -> dict[str, Function]:
    dtypes = dict.fromkeys((inputs.adapter_dtype, torch.float32))
    return {f"{name} in {dtype_name(dtype)}": partial(peer, dtype) for name, peer in peers.items() for dtype in dtypes}


def _linears(inputs: Inputs) -> dict[str, Linear]:
    """On some CPUs, oneDNN multiplies float32 twice as fast as the default BLAS does."""
    if inputs.device.type == "cpu" and torch.backends.mkldnn.is_available():
        return {"linear": F.linear, "to_mkldnn": _linear_by_onednn}
    return {"linear": F.linear}


def _linear_by_onednn(x: Tensor, weight: Tensor) -> Tensor:
    return F.linear(x.to_mkldnn(), weight).to_dense()


def _shrink(linear: Linear, dtype: torch.dtype, x: Tensor, A: Factors) -> Tensor:
    return linear(x.to(dtype), A[0].to(dtype)).to(A[0].dtype)


def _shrink_in_chunks(linear: Linear, x: Tensor, A: Factors) -> Tensor:
    """The converted copy of each chunk stays in the CPU's cache."""
    return torch.cat([linear(chunk.to(A[0].dtype), A[0]) for chunk in x.split(_CHUNK_ROWS)])


def shrink(inputs: Inputs) -> Case:
    """The adapter of an MLP's down projection."""
    tokens, width, rank = inputs.size.tokens, inputs.size.intermediate, inputs.rank
    x = inputs.values(tokens, width)
    a = inputs.factor(rank, width)

    peers = _in_each_dtype(inputs, {name: partial(_shrink, linear) for name, linear in _linears(inputs).items()})
    for_the_compiler: Function = partial(_shrink, F.linear, a.dtype)
    if x.is_cpu and tokens > _CHUNK_ROWS:
        peers |= {f"{name} in chunks": partial(_shrink_in_chunks, each) for name, each in _linears(inputs).items()}
        for_the_compiler = peers["linear in chunks"]

    return Case(
        shape=f"{tokens}x{width}, r={rank}",
        arguments=(x, [a]),
        work=Work(read=bytes_of(x, a), written=tokens * rank * a.itemsize, flops=2 * tokens * a.numel()),
        peers=peers,
        compiled=lambda compile: compile(for_the_compiler),
    )


def _expand(dtype: torch.dtype, y: Tensor, h: Tensor, B: Factors, scaling: Scaling) -> None:
    if y.dtype is dtype:
        y.addmm_(h.to(dtype), B[0].to(dtype).T, alpha=scaling[0])
    else:
        y.add_(h.to(dtype) @ B[0].to(dtype).T, alpha=scaling[0])


def expand(inputs: Inputs) -> Case:
    """The adapter of an MLP's up projection."""
    tokens, width, rank = inputs.size.tokens, inputs.size.intermediate, inputs.rank
    y = inputs.values(tokens, width)
    h = inputs.low_rank()
    b = inputs.factor(width, rank)

    return Case(
        shape=f"{tokens}x{width}, r={rank}",
        arguments=(y, h, [b], _SCALING),
        work=Work(read=bytes_of(h, b), updated=y.nbytes, flops=2 * tokens * b.numel()),
        peers=_in_each_dtype(inputs, {"addmm_": _expand}),
        compiled=lambda compile: compile(partial(_expand, inputs.adapter_dtype)),
    )


def _query_projection(inputs: Inputs, *experts: int) -> tuple[Tensor, Tensor, Tensor]:
    """Return x, A and B of a layer whose input and output have the hidden size."""
    x = inputs.values(inputs.size.tokens, inputs.size.hidden)
    a = inputs.factor(*experts, inputs.rank, inputs.size.hidden)
    b = inputs.factor(*experts, inputs.size.hidden, inputs.rank)
    return x, a, b


def _layer_shape(inputs: Inputs) -> str:
    return f"{inputs.size.tokens}x{inputs.size.hidden}, r={inputs.rank}"


def _adapter_flops(inputs: Inputs) -> int:
    return 4 * inputs.size.tokens * inputs.size.hidden * inputs.rank


def _linear(
    frozen: Linear, dtype: torch.dtype, x: Tensor, weight: Tensor, bias: None, A: Factors, B: Factors, scaling: Scaling
) -> Tensor:
    wide = x.to(dtype)
    y = frozen(wide, weight.to(dtype))
    _expand(dtype, y, F.linear(wide, A[0].to(dtype)), B, scaling)
    return y.to(x.dtype)


def linear(inputs: Inputs) -> Case:
    x, a, b = _query_projection(inputs)
    weight = inputs.factor(inputs.size.hidden, inputs.size.hidden)
    flops = 2 * len(x) * weight.numel() + _adapter_flops(inputs)

    peers: dict[str, Function] = {name: partial(_linear, frozen) for name, frozen in _linears(inputs).items()}
    return Case(
        shape=_layer_shape(inputs),
        arguments=(x, weight, None, [a], [b], _SCALING),
        work=Work(read=bytes_of(x, weight, a, b), written=x.nbytes, flops=flops),
        peers=_in_each_dtype(inputs, peers),
        compiled=lambda compile: compile(partial(_linear, F.linear, inputs.dtype)),
    )


def _delta(dtype: torch.dtype, base: Tensor, x: Tensor, A: Factors, B: Factors, scaling: Scaling) -> Tensor:
    h = F.linear(x.to(dtype), A[0].to(dtype))
    return torch.addmm(base.to(dtype), h, B[0].to(dtype).T, alpha=scaling[0]).to(base.dtype)


def delta(inputs: Inputs) -> Case:
    x, a, b = _query_projection(inputs)
    base = inputs.values(*x.shape)

    return Case(
        shape=_layer_shape(inputs),
        arguments=(base, x, [a], [b], _SCALING),
        work=Work(read=bytes_of(base, x, a, b), written=base.nbytes, flops=_adapter_flops(inputs)),
        peers=_in_each_dtype(inputs, {"addmm": _delta}),
        compiled=lambda compile: compile(partial(_delta, inputs.dtype)),
    )


def _experts_in_a_loop(
    bounds: Sequence[int], dtype: torch.dtype, base: Tensor, x: Tensor, _: Tensor, A: Factors, B: Factors, s: Scaling
) -> Tensor:
    """The host knows the experts' rows in advance, so that it does not wait for the device."""
    y = base.to(dtype, copy=True)
    for (start, end), a, b in zip(itertools.pairwise(bounds), A[0].to(dtype), B[0].to(dtype)):
        y[start:end].addmm_(F.linear(x[start:end].to(dtype), a), b.T, alpha=s[0])
    return y.to(base.dtype)


def _experts_grouped(
    dtype: torch.dtype, base: Tensor, x: Tensor, ends: Tensor, A: Factors, B: Factors, scaling: Scaling
) -> Tensor:
    h = F.grouped_mm(x.to(dtype), A[0].to(dtype).mT, offs=ends)
    term = F.grouped_mm(h, B[0].to(dtype).mT, offs=ends)
    return base.add(term, alpha=scaling[0]).to(base.dtype)


def experts(inputs: Inputs) -> Case:
    x, a, b = _query_projection(inputs, len(_EXPERT_LOADS))
    base = inputs.values(*x.shape)
    bounds = [len(x) * load // sum(_EXPERT_LOADS) for load in itertools.accumulate(_EXPERT_LOADS, initial=0)]
    ends = torch.tensor(bounds[1:], dtype=torch.int32, device=inputs.device)

    in_a_loop = partial(_experts_in_a_loop, bounds)
    return Case(
        shape=f"{_layer_shape(inputs)}, E={len(ends)}",
        arguments=(base, x, ends, [a], [b], _SCALING),
        work=Work(read=bytes_of(base, x, a, b), written=base.nbytes, flops=_adapter_flops(inputs)),
        peers=_in_each_dtype(inputs, {"addmm_ per expert": in_a_loop, "grouped_mm": _experts_grouped}),
        compiled=lambda compile: compile(partial(in_a_loop, inputs.dtype)),
    )


def _backward(
    dtype: torch.dtype, grad: Tensor, x: Tensor, h: Tensor, weight: None, A: Factors, B: Factors, scaling: Scaling
) -> tuple[Tensor, list[Tensor], list[Tensor]]:
    dy = grad.to(dtype)
    dh = (dy @ B[0].to(dtype)).mul_(scaling[0])

    dx = dh.to(x.dtype) @ A[0].to(x.dtype)
    da = dh.T @ x.to(dtype)
    db = dy.T @ (h * scaling[0]).to(dtype)
    return dx, [da.to(h.dtype)], [db.to(h.dtype)]


def backward(inputs: Inputs) -> Case:
    """Without a frozen weight, whose matmul would hide the rest."""
    x, a, b = _query_projection(inputs)
    grad = inputs.values(*x.shape)
    h = inputs.low_rank()

    return Case(
        shape=_layer_shape(inputs),
        arguments=(grad, x, h, None, [a], [b], _SCALING),
        work=Work(read=bytes_of(grad, x, h, a, b), written=bytes_of(x, a, b), flops=2 * _adapter_flops(inputs)),
        peers=_in_each_dtype(inputs, {"mm": _backward}),
        compiled=lambda compile: compile(partial(_backward, inputs.dtype)),
    )
