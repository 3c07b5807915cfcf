"""The frozen weight W of a linear layer, however it is stored, and the autograd function that multiplies by it.

A layer has two matmuls with W, ``x W^T`` in the forward pass and ``grad W`` in the backward pass. Neither needs x, so a
weight that is stored in few bits can stay so between them. A subclass says how to multiply, and what the LoRA operators
take in order to multiply themselves. The dtype is that of x, and the :class:`Precision` is an argument of each matmul.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.autograd.function import FunctionCtx

from . import gguf_blocks
from .autograd import native, overload, wants_grad
from .int8 import Passes, forward_options, in_backward

#: (out_features, in_features, block_size)
Sizes = tuple[int, int, int]
#: An operator's argument ``weight``, and its named arguments for a weight that it must decode.
Operands: TypeAlias = tuple[Tensor | None, Mapping[str, object]]
#: What ``save_for_backward`` keeps of a weight, and the function that makes the weight from that again.
Saved: TypeAlias = tuple[Tensor | None, Callable[..., "FrozenWeight"]]


class Precision(NamedTuple):
    """How the CPU's operators may round a matmul. By default, they keep the precision of the dtype."""

    int8: Passes = "off"
    #: Whether float32 may be multiplied with the precision of TF32.
    allows_int16: bool = False


EXACT = Precision()


def aligned(matrix: Tensor) -> Tensor:
    """Return the matrix if it is contiguous and begins at a multiple of 16 bytes, or else such a copy."""
    is_aligned = matrix.is_contiguous() and matrix.data_ptr() % 16 == 0
    return matrix if is_aligned else matrix.clone(memory_format=torch.contiguous_format)


class Stored(NamedTuple):
    """A matrix as the operator ``_int8_operand_`` reads it. ``src/cuda/int8.rs`` describes the tensors."""

    tensors: list[Tensor]
    shape: tuple[int, ...]
    #: The arguments that describe blocks of GGUF.
    format: tuple[object, ...] = ([], 0, [], [], [])

    @classmethod
    def dense(cls, matrix: Tensor) -> "Stored":
        return cls([aligned(matrix)], matrix.shape)


class FrozenWeight:
    """A subclass implements :meth:`multiply`, and :meth:`operands` if the LoRA operators can take it."""

    __slots__ = ()
    #: The dtype of torch's matmuls with this weight, if it is not that of x.
    widened_to: torch.dtype | None = None

    def multiply(self, x: Tensor, bias: Tensor | None, is_backward: bool, precision: Precision) -> Tensor:
        """Return ``x W^T + bias``, or ``x W`` in the backward pass, without regard to autograd."""
        raise NotImplementedError

    def operands(self) -> Operands:
        raise NotImplementedError

    def forward(self, x: Tensor, bias: Tensor | None = None, precision: Precision = EXACT) -> Tensor:
        """Return ``x W^T + bias``, which is differentiable any number of times in x and the bias."""
        return _multiply(x, bias, self, False, precision)

    def backward(self, grad: Tensor, precision: Precision = EXACT) -> Tensor:
        """Return ``grad W``, which is differentiable too."""
        return _multiply(grad, None, self, True, precision)

    def add_backward(self, dx: Tensor, grad: Tensor) -> Tensor:
        """Add ``grad W`` to the matrix dx in place."""
        return dx.add_(self.backward(grad))

    def dense(self) -> Tensor:
        """Return the values, on a GPU."""
        tensor, _ = self.operands()
        assert tensor is not None
        return tensor

    def stored(self) -> Stored:
        """Return what the int8 weight is made from, on a GPU."""
        return Stored.dense(self.dense())

    def multiply_few(self, rows: Tensor) -> Tensor:
        """Return ``rows W^T`` for a few rows, in their dtype and without regard to autograd."""
        return F.linear(rows, self.dense())

    def to(self, dtype: torch.dtype) -> "FrozenWeight":
        """Cast the weight as autocast does. One that is decoded for each matmul needs no cast."""
        return self

    def saved(self) -> Saved:
        """By default nothing is saved, because hooks that offload saved tensors would copy blocks that never change."""
        return None, lambda _: self


class Dense(FrozenWeight):
    """A plain [O, I] tensor. torch differentiates its matmuls, and notices if it changes before the backward pass."""

    __slots__ = ("tensor",)

    def __init__(self, tensor: Tensor):
        self.tensor = tensor

    def operands(self) -> Operands:
        return self.tensor, {}

    def forward(self, x: Tensor, bias: Tensor | None = None, precision: Precision = EXACT) -> Tensor:
        return F.linear(x, self.tensor, bias)

    def backward(self, grad: Tensor, precision: Precision = EXACT) -> Tensor:
        return grad @ self.tensor

    def add_backward(self, dx: Tensor, grad: Tensor) -> Tensor:
        return dx.addmm_(grad, self.tensor)

    def to(self, dtype: torch.dtype) -> FrozenWeight:
        return self if self.tensor.dtype is dtype else type(self)(self.tensor.to(dtype))

    def saved(self) -> Saved:
        return self.tensor, type(self)


@dataclass(slots=True)
class Decoded(FrozenWeight):
    """A quantized weight on a GPU, which is a dense one for the duration of each matmul."""

    decode: Callable[[], Tensor]

    def multiply(self, x: Tensor, bias: Tensor | None, is_backward: bool, precision: Precision) -> Tensor:
        return x @ self.decode() if is_backward else F.linear(x, self.decode(), bias)

    def operands(self) -> Operands:
        return self.decode(), {}

    def add_backward(self, dx: Tensor, grad: Tensor) -> Tensor:
        return dx.addmm_(grad, self.decode())


@dataclass(slots=True)
class Gguf(Decoded):
    """A weight on a GPU in one of ``gguf_blocks.TORCH_FORMATS``. The int8 weight is made from its blocks."""

    #: The bytes of each row.
    blocks: Tensor
    format: str
    columns: int

    def stored(self) -> Stored:
        blocks = self.blocks.contiguous().view(-1, gguf_blocks.TORCH_FORMATS[self.format].nbytes)
        return Stored([blocks], (len(self.blocks), self.columns), gguf_blocks.description(self.format))


@dataclass(slots=True)
class Blocks(FrozenWeight):
    """A weight of bitsandbytes or GGUF on the CPU, which the operators decode inside their matmuls.

    ``src/ops/lora/quantized_linear.rs`` describes the tensors.
    """

    tensors: list[Tensor]
    sizes: Sizes
    #: Such as "NF4" or "Q4_K".
    format: str

    def multiply(self, x: Tensor, bias: Tensor | None, is_backward: bool, precision: Precision) -> Tensor:
        return self.multiply_adapted(x, bias, ([], [], []), precision, is_backward)

    def multiply_adapted(
        self,
        x: Tensor,
        bias: Tensor | None,
        adapters: tuple[list[Tensor], list[Tensor], list[float]],
        precision: Precision,
        is_backward: bool = False,
    ) -> Tensor:
        """Like :meth:`multiply`. The forward pass also adds the adapters, which are A, B and their scalings."""
        int8 = {"allow_int8": in_backward(precision.int8)} if is_backward else forward_options(precision.int8)
        matmul = x, self.tensors, bias, *self.sizes, is_backward, precision.allows_int16
        return native(overload("_quantized_linear"), *matmul, *adapters, **int8)

    def operands(self) -> Operands:
        return None, {"quantized": self.tensors, "sizes": self.sizes}


def _multiply(x: Tensor, bias: Tensor | None, weight: FrozenWeight, is_backward: bool, precision: Precision) -> Tensor:
    if wants_grad(x, bias):
        return _Matmul.apply(x, bias, weight, is_backward, precision)
    return weight.multiply(x, bias, is_backward, precision)


class _Context(FunctionCtx):
    needs_input_grad: tuple[bool, ...]
    #: The arguments that multiply the gradient. Each of the two matmuls is the derivative of the other.
    transposed: tuple[FrozenWeight, bool, Precision]


class _Matmul(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: _Context, x: Tensor, bias: Tensor | None, weight: FrozenWeight, is_backward: bool, precision: Precision
    ) -> Tensor:
        ctx.transposed = weight, not is_backward, precision
        return weight.multiply(x, bias, is_backward, precision)

    @staticmethod
    def backward(ctx: _Context, grad: Tensor) -> tuple[Tensor | None, ...]:
        needs_x, needs_bias, *_ = ctx.needs_input_grad
        dx = _multiply(grad, None, *ctx.transposed) if needs_x else None
        dbias = grad.sum_to_size(grad.shape[-1:]) if needs_bias else None
        return dx, dbias, None, None, None
