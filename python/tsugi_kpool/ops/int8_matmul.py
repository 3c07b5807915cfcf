"""The matmuls with a frozen weight in int8, on a GPU. ``kernels/int8_operand.cu`` describes their arithmetic.

The LoRA operators first write the adapters' term in 16 bits, and the matmul adds its product to that. The int8 weight
is made from the stored one for each matmul. So it takes no lasting memory, and follows any change of the weight.
"""

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor
from torch.autograd.function import FunctionCtx

from .autograd import eager_apply, must_be_composed, native, overload
from .frozen import FrozenWeight, Stored, aligned
from .int8 import OnGpu

#: How the sums are computed: by this package's kernel with a tile of so many columns, or by cuBLASLt.
TILES, CUBLAS = (128, 256), 0
#: The limits of ``src/cuda/int8.rs``.
_MULTIPLE, _LONGEST, _MOST_ELEMENTS = 64, 2**15, 2**32
#: ``torch._int_mm`` takes no fewer rows.
_FEWEST_ROWS = 17
#: The int32 sums that cuBLASLt writes at a time.
_SUMS = 2**25


class Operand(NamedTuple):
    #: Signed bytes, as uint8.
    codes: Tensor
    #: The value of the code 127 in each row.
    largest: Tensor


class _Input(NamedTuple):
    operand: Operand
    #: The rows that are multiplied in 16 bits. They are zero in the operand.
    exact: Tensor


#: The operands of one input, by the identity of their column scales. The layers of a group share them.
Rounded = dict[int, _Input]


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
    shape: torch.Size


class _Linear(torch.autograd.Function):
    """``rows W^T + bias``, for a layer whose adapters torch differentiates."""

    @staticmethod
    def forward(
        ctx: _Context, rows: Tensor, bias: Tensor | None, weight: FrozenWeight, how: OnGpu, outputs: int
    ) -> Tensor:
        tensor, ctx.restore_weight = weight.saved()
        ctx.save_for_backward(tensor)  # type: ignore[arg-type]
        ctx.how, ctx.shape = how, rows.shape
        if how.column_scales is None:
            return weight.forward(rows, bias)

        y = rows.new_zeros(len(rows), outputs) if bias is None else bias.to(rows.dtype).repeat(len(rows), 1)
        native(add_matmul, y, rows, weight, how, False)
        return y

    @staticmethod
    def backward(ctx: _Context, grad: Tensor) -> tuple[Tensor | None, ...]:
        needs_x, needs_bias, *_ = ctx.needs_input_grad
        weight, dx = ctx.restore_weight(*ctx.saved_tensors), None
        if needs_x and ctx.how.in_backward and not must_be_composed(grad, None):
            dx = grad.new_zeros(ctx.shape)
            native(add_matmul, dx, grad, weight, ctx.how, True)
        elif needs_x:
            dx = weight.backward(grad)
        return dx, grad.sum(0) if needs_bias else None, None, None, None


linear = eager_apply(_Linear)


def add_matmul(
    out: Tensor, x: Tensor, weight: FrozenWeight, how: OnGpu, is_backward: bool, rounded: Rounded | None = None
) -> None:
    """Add ``x W^T`` to ``out``, or ``x W`` in the backward pass. Call it through ``native``, for ``check_backend``."""
    total = aligned(out.flatten(0, -2))
    rows = x.flatten(0, -2)
    if is_backward:
        _add_product(total, operand(Stored.dense(rows)), operand(weight.stored(), is_transposed=True), how.method)
    else:
        _add_forward(total, rows, weight, how, {} if rounded is None else rounded)

    if total.data_ptr() != out.data_ptr():
        out.copy_(total.view(out.shape))


def _add_forward(y: Tensor, rows: Tensor, weight: FrozenWeight, how: OnGpu, rounded: Rounded) -> None:
    scales, exact_rows = how.column_scales, how.exact_rows
    assert scales is not None and exact_rows is not None
    if id(scales) not in rounded:
        of_rows = operand(Stored.dense(rows), column_scales=scales, divides=True)
        of_rows.largest.index_fill_(0, exact_rows, 0)
        rounded[id(scales)] = _Input(of_rows, rows.index_select(0, exact_rows))

    given = rounded[id(scales)]
    _add_product(y, given.operand, operand(weight.stored(), column_scales=scales), how.method)
    y.index_add_(0, exact_rows, weight.multiply_few(given.exact))


def operand(
    matrix: Stored, *, is_transposed: bool = False, column_scales: Tensor | None = None, divides: bool = False
) -> Operand:
    """Round the rows of a matrix, or its columns. It is first multiplied by the column scales, or divided by them."""
    device = matrix.tensors[0].device
    shape = matrix.shape[::-1] if is_transposed else matrix.shape
    codes = torch.empty(shape, dtype=torch.uint8, device=device)
    largest = (torch.zeros if is_transposed else torch.empty)(shape[0], dtype=torch.float32, device=device)

    source = matrix.tensors, is_transposed, column_scales, divides
    native(overload("_int8_operand_"), codes, largest, *source, *matrix.format)
    return Operand(codes, largest)


def _add_product(out: Tensor, x: Operand, w: Operand, method: int) -> None:
    if method != CUBLAS:
        native(overload("_int8_matmul_"), out, x.codes, w.codes, x.largest, w.largest, method)
        return

    parts = out.numel() // _SUMS + 1
    for part, codes, largest in zip(*(each.tensor_split(parts) for each in (out, *x))):
        sums = torch._int_mm(codes.view(torch.int8), w.codes.view(torch.int8).T)
        native(overload("_int8_scale_"), part, sums, largest, w.largest)
