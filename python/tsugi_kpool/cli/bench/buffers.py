"""The cases of the gradient buffer and of the variance of a ring.

The peers sum in float32, where the operators sum in float64. Compiling hundreds of tensors at once takes most of a
minute, so the compiled peers handle one layer per call.
"""

import math
from collections.abc import Iterator, Sequence
from functools import partial

import torch
from torch import Tensor

from ...ops.statistics import BufferStatistics, BufferSums
from .case import Case, Function, Inputs, Work, bytes_of

_TENSORS_PER_LAYER = 6
_WINDOW = 8


def _buffer(inputs: Inputs) -> tuple[list[Tensor], Tensor, list[Tensor]]:
    """Return sums, stats and gradients. The stats are those of four independent snapshots."""
    size = inputs.size
    widths = (size.hidden, size.intermediate)
    projections = [widths, widths, widths[::-1]] * size.layers
    shapes = [shape for a, b in projections for shape in ((size.buffer_rank, a), (b, size.buffer_rank))]

    sums = [inputs.float32(*shape).mul_(2) for shape in shapes]
    grads = [inputs.values(*shape) for shape in shapes]
    numel = sum(grad.numel() for grad in grads)
    stats = torch.tensor([4, 4, 4, 4 * numel, 0, 0, 0, 0], dtype=torch.float64, device=inputs.device)
    return sums, stats, grads


def _shape(sums: Sequence[Tensor]) -> str:
    return f"{sum(each.numel() for each in sums):,} in {len(sums)}"


def _layers(tensors: list[Tensor]) -> Iterator[list[Tensor]]:
    for start in range(0, len(tensors), _TENSORS_PER_LAYER):
        yield tensors[start : start + _TENSORS_PER_LAYER]


def _square_by_foreach(tensors: list[Tensor]) -> Tensor:
    return torch.stack(torch._foreach_norm(tensors, 2, torch.float32)).square().sum()


def _square_by_dot(tensors: list[Tensor]) -> Tensor:
    vectors = (tensor.view(-1).float() for tensor in tensors)
    return torch.stack([torch.dot(vector, vector) for vector in vectors]).sum()


def _square_of_layer(tensors: list[Tensor]) -> Tensor:
    return torch.stack([tensor.float().square().sum() for tensor in tensors]).sum()


def _square_by_layers(square_of_layer: Function, tensors: list[Tensor]) -> Tensor:
    return torch.stack([torch.as_tensor(square_of_layer(layer)) for layer in _layers(tensors)]).sum()


_SQUARES = {"_foreach_norm": _square_by_foreach, "dot": _square_by_dot}


def _add_layer(sums: list[Tensor], grads: list[Tensor]) -> None:
    for total, grad in zip(sums, grads):
        total.add_(grad)


def _add_by_layers(add_layer: Function, sums: list[Tensor], grads: list[Tensor]) -> None:
    for layer in zip(_layers(sums), _layers(grads)):
        add_layer(*layer)


def _accumulate(square_of: Function, add: Function, sums: list[Tensor], stats: Tensor, grads: list[Tensor]) -> None:
    square = torch.as_tensor(square_of(grads))
    kept = BufferSums.of(stats)
    if not square.isfinite():
        kept.nonfinite.add_(1)
        return

    add(sums, grads)
    kept.q.add_(square)
    stats[:3].add_(1)


def accumulate(inputs: Inputs) -> Case:
    """No sum may change before all gradients are known to be finite, so those are read twice."""
    sums, stats, grads = _buffer(inputs)
    return Case(
        shape=_shape(sums),
        arguments=(sums, stats, grads),
        work=Work(read=bytes_of(grads), updated=bytes_of(sums), read_again=bytes_of(grads)),
        peers={name: partial(_accumulate, square_of, torch._foreach_add_) for name, square_of in _SQUARES.items()},
        compiled=lambda compile: partial(
            _accumulate,
            partial(_square_by_layers, compile(_square_of_layer)),
            partial(_add_by_layers, compile(_add_layer)),
        ),
    )


def _statistics(square_of: Function, numel: Tensor, sums: list[Tensor], stats: Tensor) -> Tensor:
    m, n, n2, q, nonfinite = BufferSums.of(stats)
    square = torch.as_tensor(square_of(sums)).double()

    variance = torch.where(m < 2, math.inf, (q - square / n) / (n - n2 / n))
    return torch.stack(BufferStatistics(m, n, q, square, variance, square / (n * n), numel, nonfinite))


def statistics(inputs: Inputs) -> Case:
    sums, stats, _ = _buffer(inputs)
    numel = stats.new_tensor(sum(each.numel() for each in sums))
    return Case(
        shape=_shape(sums),
        arguments=(sums, stats),
        work=Work(read=bytes_of(sums)),
        peers={name: partial(_statistics, square_of, numel) for name, square_of in _SQUARES.items()},
        compiled=lambda compile: partial(_statistics, partial(_square_by_layers, compile(_square_of_layer)), numel),
    )


def _drain_by_foreach(sums: list[Tensor], stats: Tensor, grads: list[Tensor], scale: float) -> None:
    torch._foreach_mul_(sums, scale)
    torch._foreach_copy_(grads, sums)
    torch._foreach_zero_(sums)
    stats.zero_()


def _drain_in_a_loop(sums: list[Tensor], stats: Tensor, grads: list[Tensor], scale: float) -> None:
    """Each sum is still in the cache when it is zeroed."""
    for total, grad in zip(sums, grads):
        torch.mul(total, scale, out=grad)
        total.zero_()
    stats.zero_()


def _drain_layer(sums: list[Tensor], grads: list[Tensor], scale: float) -> None:
    for total, grad in zip(sums, grads):
        grad.copy_(total * scale)
        total.zero_()


def _drain_by_layers(drain: Function, sums: list[Tensor], stats: Tensor, grads: list[Tensor], scale: float) -> None:
    for layer in zip(_layers(sums), _layers(grads)):
        drain(*layer, scale)
    stats.zero_()


def drain(inputs: Inputs) -> Case:
    sums, stats, grads = _buffer(inputs)
    return Case(
        shape=_shape(sums),
        arguments=(sums, stats, grads, 0.25),
        work=Work(updated=bytes_of(sums), written=bytes_of(grads)),
        peers={"_foreach_copy_": _drain_by_foreach, "mul per tensor": _drain_in_a_loop},
        compiled=lambda compile: partial(_drain_by_layers, compile(_drain_layer)),
    )


def _variance_by_var(ring: Tensor, filled: int) -> Tensor:
    return ring[:filled].var(dim=0).mean(dtype=torch.float32).double()


def _variance_by_deviations(ring: Tensor, filled: int) -> Tensor:
    rows = ring[:filled].float()
    return (rows - rows.mean(0)).square_().mean().double() * (filled / (filled - 1))


def _variance_for_the_compiler(ring: Tensor, filled: int) -> Tensor:
    """With the rows unrolled, this becomes one pass."""
    rows = ring[:filled].float().unbind()
    mean = sum(rows[1:], rows[0]) / filled
    squares = [(row - mean).square() for row in rows]
    return sum(squares[1:], squares[0]).mean().double() / (filled - 1)


def variance(inputs: Inputs) -> Case:
    ring = inputs.values(_WINDOW, inputs.size.fragment)
    return Case(
        shape=f"{_WINDOW} x {inputs.size.fragment:,}",
        arguments=(ring, _WINDOW),
        work=Work(read=ring.nbytes),
        peers={"var": _variance_by_var, "mean of squared deviations": _variance_by_deviations},
        compiled=lambda compile: compile(_variance_for_the_compiler),
    )
