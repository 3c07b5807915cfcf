"""A frozen matrix that stays in the blocks of a GGUF file, and that looks like a floating-point tensor.

It is the weight of an ordinary ``nn.Linear`` or ``nn.Embedding``. Any other code that reads it gets decoded values.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor

from ... import ops
from ...ops.frozen import Blocks, FrozenWeight, Precision, Sizes
from ...ops.gguf_blocks import FORMATS, TORCH_FORMATS, decode, decode_by_kernel
from ..core.plan import FLOATS, compute_dtype, has_kernels
from .stored_weight import Storage, StoredWeight, is_stored

_aten = torch.ops.aten
#: The values that torch decodes at once, on the CPU and elsewhere.
_CPU_CHUNK, _DEVICE_CHUNK = 2**21, 2**26


class GgufWeight(StoredWeight):
    """``blocks`` has the bytes of each row, and ``format`` is GGUF's name of their type, such as "Q4_K"."""

    FROZEN = (
        "the weights of a GGUF model cannot be trained or changed. Train a LoRA adapter without modules_to_save, "
        "and merge it with `tsugi-kpool export ADAPTER FOLDER --mode merged`"
    )
    blocks: Tensor

    @staticmethod
    def __new__(cls: type["GgufWeight"], blocks: Tensor, format: str, columns: int, dtype: torch.dtype) -> "GgufWeight":
        # A view of an ordinary tensor must not be an inference tensor.
        with torch.inference_mode(False):
            return Tensor._make_wrapper_subclass(cls, (len(blocks), columns), dtype=dtype, device=blocks.device)

    def __init__(self, blocks: Tensor, format: str, columns: int, dtype: torch.dtype):
        self.blocks, self.format = blocks, format

    def __repr__(self) -> str:  # type: ignore[override]
        return f"GgufWeight({self.format}, size={tuple(self.shape)}, dtype={self.dtype}, device={self.device})"

    def storages(self) -> list[Storage]:
        return [Storage(self.blocks, self.format)]

    @property
    def sizes(self) -> Sizes:
        """The arguments of the operator, for a format that it has."""
        return self.shape[0], self.shape[1], FORMATS[self.format].nbytes

    def with_blocks(self, blocks: Tensor, dtype: torch.dtype | None = None) -> "GgufWeight":
        return GgufWeight(blocks, self.format, self.shape[1], dtype or self.dtype)

    def decoded_rows(self, dtype: torch.dtype) -> Iterator[tuple[slice, Tensor]]:
        """Yield consecutive ranges of rows with their values."""
        for rows in self._chunks():
            yield rows, self.with_blocks(self.blocks[rows]).dequantize(dtype)

    def dequantize(self, dtype: torch.dtype | None = None) -> Tensor:
        values = torch.empty(self.shape, dtype=dtype or self.dtype, device=self.device)
        if values.is_cuda and self.format in TORCH_FORMATS and ops.is_eager() and has_kernels("GGUF", values):
            return decode_by_kernel(self.blocks, self.format, values)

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

    def _on_storage(self, function: torch._ops.OpOverload, given: dict) -> object:
        """Copy the matrix, or select rows of it."""
        blocks, is_along_rows = self.blocks, given.get("dim", 0) in (0, -2)
        if function.overloadpacket in (_aten.detach, _aten.alias, _aten.clone):
            return self.with_blocks(blocks)
        if function is _aten._to_copy.default and given.get("dtype") in (None, *FLOATS):
            return self.with_blocks(blocks.to(given.get("device")), given.get("dtype"))

        if function is _aten.slice.Tensor and is_along_rows:
            return self.with_blocks(blocks[given.get("start") : given.get("end") : given.get("step")])
        if function is _aten.split.Tensor and is_along_rows:
            return [*map(self.with_blocks, blocks.split(given["split_size"]))]
        if function is _aten.select.int and is_along_rows:
            return self.with_blocks(blocks[given["index"]][None]).dequantize()[0]
        if function is _aten.embedding.default:
            rows = self.with_blocks(blocks.index_select(0, given["indices"].flatten()))
            return rows.dequantize().view(*given["indices"].shape, self.shape[1]).clone()
        return None


def _linear(input: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    """Unlike torch's own function, this keeps no decoded weight for the backward pass."""
    if is_stored(input) or not isinstance(weight, GgufWeight):
        return F.linear(input, weight, bias)
    if weight.requires_grad and torch.is_grad_enabled():
        raise RuntimeError(weight.FROZEN)

    x = input.to(compute_dtype(input))
    bias = None if bias is None else bias.to(x.dtype)
    if ops.available() and x.is_cpu and weight.format in FORMATS and x.dtype in FLOATS:
        return Blocks([weight.blocks], weight.sizes, weight.format).forward(x, bias)
    return _InChunks(weight).forward(x, bias)


@dataclass(slots=True)
class _InChunks(FrozenWeight):
    """Decodes some rows at a time. A CPU computes in float32, because it may only emulate 16 bits."""

    weight: GgufWeight

    def multiply(self, x: Tensor, bias: Tensor | None, is_backward: bool, precision: Precision) -> Tensor:
        with torch.autocast(x.device.type, enabled=False):
            y = self._product(x.float() if x.is_cpu else x, is_backward).to(x.dtype)
        return y if bias is None else y + bias

    def _product(self, x: Tensor, is_backward: bool) -> Tensor:
        weight = self.weight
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
