"""The matmuls with a frozen weight in int8, on a GPU. ``kernels/int8_operand.cu`` describes their arithmetic.

The int8 weight is made from the stored one for each matmul. So it takes no lasting memory, and follows any change of
the weight. Call :func:`project` and :func:`input_gradient` through ``native``, so that ``check_backend`` sees them.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.autograd.function import FunctionCtx

from .autograd import eager_apply, must_be_composed, native, overload
from .frozen import FrozenWeight, Stored, aligned
from .int8 import OnGpu

#: How the sums are computed: by this package's kernel with a tile of so many columns, by its kernel for sm_90, or by
#: cuBLASLt.
TILES, HOPPER, CUBLAS = (128, 256), 90, 0
#: The limits of ``src/cuda/int8.rs``.
_MULTIPLE, _LONGEST, _MOST_ELEMENTS, _MOST_OUTPUTS, _MULTIPLE_OF_RANK = 64, 2**15, 2**31, 3, 4
#: ``torch._int_mm`` takes no fewer rows.
_FEWEST_ROWS = 17
#: The int32 sums that cuBLASLt writes at a time.
_SUMS = 2**25
#: The attribute of a storage with the operands that :func:`gated` has written beside the values.
_PREPARED = "_tsugi_operands"


class Operand(NamedTuple):
    #: Signed bytes, as uint8.
    codes: Tensor
    #: The value of the code 127 in each row.
    largest: Tensor

    @classmethod
    def empty(cls, rows: int, columns: int, device: torch.device) -> "Operand":
        codes = torch.empty(rows, columns, dtype=torch.uint8, device=device)
        return cls(codes, torch.empty(rows, dtype=torch.float32, device=device))

    def split(self, rows: Sequence[int]) -> list["Operand"]:
        return [self] if len(rows) == 1 else [*map(Operand, *(each.split_with_sizes(rows) for each in self))]


class LowRank(NamedTuple):
    """The adapters' term ``scaling h B^T``. Both matrices are in float32, or both have the dtype of x."""

    h: Tensor
    B: Tensor
    scaling: float


class Projection(NamedTuple):
    """``x W^T + bias``, plus the adapters' term."""

    weight: FrozenWeight
    outputs: int
    bias: Tensor | None = None
    term: LowRank | None = None


def fits(tokens: int, outputs: int, inputs: int) -> bool:
    """Return whether the kernels take both matmuls of a layer."""
    widest = max(outputs, inputs)
    has_widths = outputs % _MULTIPLE == inputs % _MULTIPLE == 0 and widest <= _LONGEST
    return has_widths and tokens >= _FEWEST_ROWS and tokens * widest < _MOST_ELEMENTS


class _Context(FunctionCtx):
    saved_tensors: tuple[Tensor | None]
    needs_input_grad: tuple[bool, ...]
    restore_weight: Callable[[Tensor | None], FrozenWeight]
    how: OnGpu


class _Linear(torch.autograd.Function):
    """``x W^T + bias``, for a layer without adapters, or whose adapters torch differentiates."""

    @staticmethod
    def forward(
        ctx: _Context, x: Tensor, bias: Tensor | None, weight: FrozenWeight, how: OnGpu, outputs: int
    ) -> Tensor:
        tensor, ctx.restore_weight = weight.saved()
        ctx.save_for_backward(tensor)  # type: ignore[arg-type]
        ctx.how = how
        if how.column_scales is None:
            return weight.forward(x, bias)
        return native(project, x, [Projection(weight, outputs, bias)], how)[0]

    @staticmethod
    def backward(ctx: _Context, grad: Tensor) -> tuple[Tensor | None, ...]:
        needs_x, needs_bias, *_ = ctx.needs_input_grad
        weight, dx = ctx.restore_weight(*ctx.saved_tensors), None
        if needs_x and ctx.how.in_backward and not must_be_composed(grad, None):
            dx = native(input_gradient, grad, weight, ctx.how, None)
        elif needs_x:
            dx = weight.backward(grad)
        return dx, grad.sum_to_size(grad.shape[-1:]) if needs_bias else None, None, None, None


linear = eager_apply(_Linear)


# ---- matmuls ---------------------------------------------------------------------------------------------------------


def project(x: Tensor, projections: Sequence[Projection], how: OnGpu) -> list[Tensor]:
    """Return the results of layers with one input and the same column scales. They share a matmul."""
    scales, exact_rows = how.column_scales, how.exact_rows
    assert scales is not None and exact_rows is not None
    of_x = _operand_of(x, scales)
    of_x.largest.index_fill_(0, exact_rows, 0)

    results = [x.new_empty(*x.shape[:-1], each.outputs) for each in projections]
    matrices = [each.flatten(0, -2) for each in results]
    for start in range(0, len(projections), _MOST_OUTPUTS):
        part = slice(start, start + _MOST_OUTPUTS)
        _write_projections(matrices[part], of_x, projections[part], how)

    exact = x.flatten(0, -2).index_select(0, exact_rows)
    for y, each in zip(matrices, projections):
        y.index_add_(0, exact_rows, each.weight.multiply_few(exact))
    return results


def _write_projections(out: list[Tensor], x: Operand, projections: Sequence[Projection], how: OnGpu) -> None:
    widths = [each.outputs for each in projections]
    weights = Operand.empty(sum(widths), x.codes.shape[1], x.codes.device)
    for each, part in zip(projections, weights.split(widths)):
        _round_into(part, each.weight.stored(), False, how.column_scales, False)

    dtype, biases = out[0].dtype, []
    if any(each.bias is not None for each in projections):
        biases = [
            y.new_zeros(y.shape[1]) if bias is None else bias.to(dtype) for y, (*_, bias, _) in zip(out, projections)
        ]

    terms = [each.term for each in projections if each.term and len(each.term.B.T) % _MULTIPLE_OF_RANK == 0]
    is_fused = how.method != CUBLAS and len(terms) == len(projections)
    _multiply(_Target(out, [*map(aligned, biases)], False), x, weights, terms if is_fused else [], how.method)
    for y, (*_, term) in zip(out, projections):
        if term is not None and not is_fused:
            y.addmm_(term.h.to(dtype), term.B.to(dtype).T, alpha=term.scaling)


def input_gradient(grad: Tensor, weight: FrozenWeight, how: OnGpu, dx: Tensor | None) -> Tensor:
    """Return ``grad W``. If ``dx`` is given, add it to that in place."""
    of_grad, of_weight = _operand_of(grad, None), operand(weight.stored(), is_transposed=True)
    result = grad.new_empty(*grad.shape[:-1], len(of_weight.codes)) if dx is None else dx
    matrix = aligned(result.flatten(0, -2))
    _multiply(_Target([matrix], [], dx is not None), of_grad, of_weight, [], how.method)

    if matrix.data_ptr() != result.data_ptr():
        result.copy_(matrix.view(result.shape))
    return result


class _Target(NamedTuple):
    out: list[Tensor]
    bias: list[Tensor]
    accumulates: bool


def _multiply(target: _Target, x: Operand, w: Operand, terms: Sequence[LowRank], method: int) -> None:
    if method != CUBLAS:
        adapters = [aligned(h) for h, _, _ in terms], [aligned(B) for _, B, _ in terms], [s for _, _, s in terms]
        native(overload("_int8_matmul_"), *target, x.largest, w.largest, x.codes, w.codes, *adapters, method)
        return

    parts = len(x.codes) * len(w.codes) // _SUMS + 1
    for codes, largest, *out in zip(*(each.tensor_split(parts) for each in (*x, *target.out))):
        sums = torch._int_mm(codes.view(torch.int8), w.codes.view(torch.int8).T)
        native(overload("_int8_scale_"), *target._replace(out=out), largest, w.largest, sums)


# ---- operands --------------------------------------------------------------------------------------------------------


def operand(matrix: Stored, *, is_transposed: bool = False, divisors: Tensor | None = None) -> Operand:
    """Round the columns of a matrix, or its rows. The latter are first divided by a scale for each column."""
    rows, columns = matrix.shape[::-1] if is_transposed else matrix.shape
    result = Operand.empty(rows, columns, matrix.tensors[0].device)
    if is_transposed:
        result.largest.zero_()
    _round_into(result, matrix, is_transposed, divisors, True)
    return result


def _round_into(result: Operand, matrix: Stored, is_transposed: bool, scales: Tensor | None, divides: bool) -> None:
    native(overload("_int8_operand_"), *result, matrix.tensors, is_transposed, scales, divides, *matrix.format)


def gated(gate: Tensor, up: Tensor, kind: int, column_scales: Tensor) -> Tensor:
    """Like the operator ``_gated``. The same kernel writes the operand for a matmul with these scales."""
    result = gate.new_empty(gate.shape)
    _prepare([result], result, gate, up, None, kind, column_scales)
    return result


def gated_backward(grad: Tensor, gate: Tensor, up: Tensor, kind: int) -> tuple[Tensor, Tensor]:
    """Like the operator ``_gated_backward``, also with the operands of both gradients."""
    both = gate.new_empty(2, *gate.shape)
    d_gate, d_up = both.unbind()
    _prepare([d_gate, d_up], both, gate, up, aligned(grad), kind, None)
    return d_gate, d_up


def _prepare(
    parts: list[Tensor], out: Tensor, gate: Tensor, up: Tensor, grad: Tensor | None, kind: int, scales: Tensor | None
) -> None:
    """Write ``out``, and leave the operand of each of its parts for the matmul that reads that part."""
    rows, columns = gate.shape[:-1].numel(), gate.shape[-1]
    operands = Operand.empty(len(parts) * rows, columns, gate.device)
    native(overload("_int8_gated_"), out, *operands, aligned(gate).flatten(0, -2), aligned(up), grad, kind, scales)

    keys = [_key_of(part, scales) for part in parts]
    setattr(out.untyped_storage(), _PREPARED, dict(zip(keys, operands.split([rows] * len(parts)))))


def drop_operand(x: Tensor) -> None:
    """Free the operand of a result of :func:`gated` that no matmul has taken."""
    getattr(x.untyped_storage(), _PREPARED, {}).clear()


def _operand_of(x: Tensor, scales: Tensor | None) -> Operand:
    prepared = getattr(x.untyped_storage(), _PREPARED, None)
    found = prepared.pop(_key_of(x, scales), None) if prepared else None
    return found or operand(Stored.dense(x.flatten(0, -2)), divisors=scales)


def _key_of(x: Tensor, scales: Tensor | None) -> tuple[object, ...]:
    """Only a view with the same rows finds an operand, and only until its values are changed."""
    return x.storage_offset(), x.numel(), x.shape[-1], x.is_contiguous(), x.dtype, x._version, id(scales)
