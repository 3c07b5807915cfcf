"""Matmuls of 16-bit tensors in float32, for CPUs that emulate their dtype. They save the 16-bit operands."""

import os
import threading

import torch
from torch import Tensor
from torch.autograd.function import FunctionCtx

from ...ops.autograd import eager_apply, in_dispatch_mode, must_be_composed
from ...ops.frozen import EXACT, Dense, Precision
from ...util import system
from ...util.tensors import cpu_capabilities

#: With fewer rows, converting the second operand takes longer than emulating its matmul.
MIN_ROWS = 4
#: The elements of a weight that are converted at once.
_BLOCK = 2**20


def emulated_dtypes() -> frozenset[torch.dtype]:
    """Return the dtypes whose matmul torch emulates here. With the native library, ``src/cpu/choice.rs`` decides."""
    both = frozenset({torch.bfloat16, torch.float16})
    forced, has = os.environ.get("TSUGI_CPU_PRODUCT"), cpu_capabilities().get
    if forced == "torch":
        return frozenset()
    limit = os.environ.get("ONEDNN_MAX_CPU_ISA", "").upper() if has("avx2") else ""
    if forced == "own" or limit in ("AVX2", "AVX2_VNNI", "AVX512_CORE", "AVX512_CORE_VNNI"):
        return both
    if has("amx_fp16") and limit != "AVX512_CORE_BF16":
        return frozenset()
    # Apple's bfloat16 instructions have about half the float32 rate.
    has_bfloat16 = has("avx512_bf16") or (has("bf16") and not system.is_apple())
    return both - {torch.bfloat16} if has_bfloat16 else both


def matmul(a: Tensor, b: Tensor) -> Tensor:
    """Both have one dtype, and at least 2 dimensions."""
    return _matmul(a, b, None)


def linear(x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    return _matmul(x, weight.mT, bias)


class _Scratch(threading.local):
    """Reused memory stays in the cache, whereas each new block may have to be paged in."""

    _memory: Tensor | None = None

    def copy_of(self, block: Tensor) -> Tensor:
        """Return a float32 copy, which is valid until the next call."""
        if self._memory is None or len(self._memory) < block.numel():
            with torch.inference_mode(False):
                self._memory = torch.empty(block.numel(), dtype=torch.float32, device="cpu")
        return self._memory[: block.numel()].view(block.shape).copy_(block)


_scratch = _Scratch()


def product_of(a: Tensor, b: Tensor) -> Tensor:
    """Multiply a float32 tensor by a 16-bit one, without a float32 copy of all of a large matrix."""
    if b.ndim != 2 or b.numel() <= _BLOCK // 16 or must_be_composed(a, None) or in_dispatch_mode():
        return a @ b.float()
    if b.numel() <= _BLOCK:
        return a @ (_scratch.copy_of(b.mT).mT if b.stride(0) == 1 else _scratch.copy_of(b))

    rows = a.flatten(0, -2)
    if b.stride(0) == 1:
        size = max(_BLOCK // b.shape[0], 256)
        out = rows.new_empty(len(rows), b.shape[1])
        for block, part in zip(b.split(size, 1), out.split(size, 1)):
            torch.mm(rows, _scratch.copy_of(block.mT).mT, out=part)
    else:
        size = max(_BLOCK // b.shape[1], 256)
        out = rows.new_empty(len(rows), b.shape[1])
        for index, (block, part) in enumerate(zip(b.split(size), rows.split(size, 1))):
            out.addmm_(part, _scratch.copy_of(block), beta=min(index, 1))
    return out.unflatten(0, a.shape[:-1])


class Widened(Dense):
    """A frozen weight that torch multiplies in float32, because the native library is missing."""

    __slots__ = ()
    widened_to = torch.float32

    def forward(self, x: Tensor, bias: Tensor | None = None, precision: Precision = EXACT) -> Tensor:
        y = product_of(x.flatten(0, -2).float(), self.tensor.t()).unflatten(0, x.shape[:-1])
        return y if bias is None else y.add_(bias)

    def backward(self, grad: Tensor, precision: Precision = EXACT) -> Tensor:
        return product_of(grad.float(), self.tensor)

    def add_backward(self, dx: Tensor, grad: Tensor) -> Tensor:
        return dx.add_(self.backward(grad))


class _Context(FunctionCtx):
    saved_tensors: tuple[Tensor, Tensor]
    needs_input_grad: tuple[bool, bool, bool]
    is_matrix: bool


class _Matmul(torch.autograd.Function):
    @staticmethod
    def forward(ctx: _Context, a: Tensor, b: Tensor, bias: Tensor | None) -> Tensor:
        needs_a, needs_b, _ = ctx.needs_input_grad
        ctx.save_for_backward(a if needs_b else None, b if needs_a else None)  # type: ignore[arg-type]
        ctx.is_matrix = b.ndim == 2
        with torch.autocast("cpu", enabled=False):
            product = product_of(a.float(), b)
        return (product if bias is None else product + bias).to(a.dtype)

    @staticmethod
    def backward(ctx: _Context, grad: Tensor) -> tuple[Tensor | None, ...]:
        """Autograd sums each gradient over the dimensions that were broadcast, and then rounds it."""
        (a, b), (needs_a, needs_b, needs_bias) = ctx.saved_tensors, ctx.needs_input_grad
        grad = grad.float()
        da = db = None
        with torch.autocast("cpu", enabled=False):
            if needs_a:
                da = product_of(grad, b.mT)
            if needs_b and ctx.is_matrix:
                db = (grad.reshape(-1, grad.shape[-1]).mT @ a.float().flatten(0, -2)).mT
            elif needs_b:
                db = a.float().mT @ grad
        return da, db, grad if needs_bias else None


_matmul = eager_apply(_Matmul)
