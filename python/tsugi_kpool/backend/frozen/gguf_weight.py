"""A frozen matrix that stays in the blocks of a GGUF file, and that looks like a floating-point tensor.

It is the weight of an ordinary ``nn.Linear`` or ``nn.Embedding``. Any other code that reads it gets decoded values.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.autograd.function import FunctionCtx
from torch.utils._pytree import tree_leaves, tree_map_only

from ... import ops
from ...ops.quantized import Sizes, quantized_linear
from ..core.plan import FLOATS, compute_dtype
from .gguf_blocks import FORMATS, decode

_aten = torch.ops.aten
#: The values that torch decodes at once, on the CPU and elsewhere.
_CPU_CHUNK, _DEVICE_CHUNK = 2**21, 2**26
_FROZEN = (
    "the weights of a GGUF model cannot be trained or changed. Train a LoRA adapter without modules_to_save, "
    "and merge it with `tsugi-kpool export ADAPTER FOLDER --mode merged`"
)


class GgufWeight(Tensor):
    """``blocks`` has the bytes of each row, and ``format`` is GGUF's name of their type, such as "Q4_K"."""

    blocks: Tensor
    format: str

    @staticmethod
    def __new__(cls: type["GgufWeight"], blocks: Tensor, format: str, columns: int, dtype: torch.dtype) -> "GgufWeight":
        # A view of an ordinary tensor must not be an inference tensor.
        with torch.inference_mode(False):
            return Tensor._make_wrapper_subclass(cls, (len(blocks), columns), dtype=dtype, device=blocks.device)

    def __init__(self, blocks: Tensor, format: str, columns: int, dtype: torch.dtype):
        self.blocks, self.format = blocks, format

    def __repr__(self) -> str:  # type: ignore[override]
        return f"GgufWeight({self.format}, size={tuple(self.shape)}, dtype={self.dtype}, device={self.device})"

    @property
    def nbytes(self) -> int:  # type: ignore[override]
        return self.blocks.nbytes

    @property
    def sizes(self) -> Sizes:
        """The arguments of the operator, for a format that it has."""
        return self.shape[0], self.shape[1], FORMATS[self.format].nbytes

    def with_blocks(self, blocks: Tensor, dtype: torch.dtype | None = None) -> "GgufWeight":
        return GgufWeight(blocks, self.format, self.shape[1], dtype or self.dtype)

    def decoded_rows(self, dtype: torch.dtype) -> Iterator[tuple[slice, Tensor]]:
        """Yield consecutive ranges of rows with their values."""
        for rows in self._chunks():
            yield rows, decode(self.blocks[rows], self.format, dtype)

    def dequantize(self, dtype: torch.dtype | None = None) -> Tensor:
        values = torch.empty(self.shape, dtype=dtype or self.dtype, device=self.device)
        for rows in self._chunks():
            decode(self.blocks[rows], self.format, values[rows])
        return values

    def _chunks(self) -> list[slice]:
        rows, columns = self.shape
        step = max((_CPU_CHUNK if self.is_cpu else _DEVICE_CHUNK) // columns, 1)
        return [slice(start, start + step) for start in range(0, rows, step)]

    def __tensor_flatten__(self) -> tuple[list[str], tuple[str, torch.dtype]]:
        return ["blocks"], (self.format, self.dtype)

    @staticmethod
    def __tensor_unflatten__(
        inner: Mapping[str, Tensor], context: tuple[str, torch.dtype], size: Sequence[int], stride: Sequence[int]
    ) -> "GgufWeight":
        return GgufWeight(inner["blocks"], context[0], size[1], context[1])

    @classmethod
    def __torch_function__(
        cls, function: Callable[..., object], types: object, args: tuple = (), kwargs: dict | None = None
    ) -> object:
        with torch._C.DisableTorchFunctionSubclass():
            return (_linear if function is F.linear else function)(*args, **kwargs or {})

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, function: torch._ops.OpOverload, types: object, args: tuple = (), kwargs: dict | None = None
    ) -> object:
        given = dict(zip((each.name for each in function._schema.arguments), args)) | (kwargs or {})
        written = [given.get(each.name) for each in function._schema.arguments if each.is_write]
        if any(isinstance(each, GgufWeight) for each in tree_leaves(written)):
            raise RuntimeError(_FROZEN)
        if function.overloadpacket is _aten.to:  # which arrives here only in inference mode
            return function.decompose(*args, **kwargs or {})

        with torch.inference_mode(False) if function.is_view else contextlib.nullcontext():
            if isinstance(args[0], GgufWeight) and (result := _on_blocks(function, args[0], given)) is not None:
                return result
            args, kwargs = tree_map_only(GgufWeight, GgufWeight.dequantize, (args, kwargs))
            return function(*args, **kwargs or {})


def _on_blocks(function: torch._ops.OpOverload, weight: GgufWeight, given: dict) -> Tensor | list[GgufWeight] | None:
    """Return the result of an operator that copies the matrix or selects rows of it, or None for any other."""
    blocks, is_along_rows = weight.blocks, given.get("dim", 0) in (0, -2)
    if function.overloadpacket in (_aten.detach, _aten.alias, _aten.clone):
        return weight.with_blocks(blocks)
    if function is _aten._to_copy.default and given.get("dtype") in (None, *FLOATS):
        return weight.with_blocks(blocks.to(given.get("device")), given.get("dtype"))

    if function is _aten.slice.Tensor and is_along_rows:
        return weight.with_blocks(blocks[given.get("start") : given.get("end") : given.get("step")])
    if function is _aten.split.Tensor and is_along_rows:
        return [*map(weight.with_blocks, blocks.split(given["split_size"]))]
    if function is _aten.select.int and is_along_rows:
        return weight.with_blocks(blocks[given["index"]][None]).dequantize()[0]
    if function is _aten.embedding.default:
        rows = weight.with_blocks(blocks.index_select(0, given["indices"].flatten()))
        return rows.dequantize().view(*given["indices"].shape, weight.shape[1]).clone()
    return None


def _linear(input: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    """Unlike torch's own function, this keeps no decoded weight for the backward pass."""
    if isinstance(input, GgufWeight) or not isinstance(weight, GgufWeight):
        return F.linear(input, weight, bias)
    if weight.requires_grad and torch.is_grad_enabled():
        raise RuntimeError(_FROZEN)

    x = input.to(compute_dtype(input))
    bias = None if bias is None else bias.to(x.dtype)
    if ops.available() and x.is_cpu and weight.format in FORMATS and x.dtype in FLOATS:
        return quantized_linear(x, [weight.blocks], bias, weight.sizes, (False, "off"))
    y = _DecodingMatmul.apply(x, weight, False)
    return y if bias is None else y + bias


def _product(x: Tensor, weight: GgufWeight, is_backward: bool) -> Tensor:
    shape = *x.shape[:-1], weight.shape[is_backward]
    if not x.numel():  # as in the call that precedes a chunked loss
        return x.new_zeros(shape)
    if len(weight._chunks()) == 1:
        values = weight.dequantize(x.dtype)
        return x @ (values if is_backward else values.T)

    result = x.new_zeros(shape)
    for rows, values in weight.decoded_rows(x.dtype):
        if is_backward:
            result += x[..., rows] @ values
        else:
            result[..., rows] = x @ values.T
    return result


class _DecodingMatmul(torch.autograd.Function):
    """``x W^T``, or ``x W`` in the backward pass. A CPU computes in float32, because it may only emulate 16 bits."""

    @staticmethod
    def forward(ctx: FunctionCtx, x: Tensor, weight: GgufWeight, is_backward: bool) -> Tensor:
        vars(ctx)["others"] = weight, not is_backward
        wide = x.float() if x.is_cpu else x
        with torch.autocast(x.device.type, enabled=False):
            return _product(wide, weight, is_backward).to(x.dtype)

    @staticmethod
    def backward(ctx: FunctionCtx, grad: Tensor) -> tuple[Tensor, None, None]:
        return _DecodingMatmul.apply(grad, *vars(ctx)["others"]), None, None
