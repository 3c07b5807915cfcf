"""Quantizes to NF4 and FP4 with a native CPU kernel: for bitsandbytes, and into blocks of NF4."""

import contextlib
from collections.abc import Iterator

import torch
from torch import Tensor

from ... import ops
from ...ops.autograd import native, overload
from ...ops.gguf_blocks import FORMATS

_OP = "bitsandbytes::quantize_4bit"
#: The values in a block of NF4.
NF4_BLOCK = 64
#: The values that are quantized at once, so that the intermediate results stay small.
_CHUNK = 2**20
#: Keeps a block of zeros from a division by zero.
_SMALLEST_SCALE = 1e-38


@contextlib.contextmanager
def fast_quantization() -> Iterator[None]:
    """Quantize to NF4 and FP4 with a native kernel in this context, on the CPU. The result is that of bitsandbytes.

    It has no effect in the pure Python build, or if bitsandbytes has a CPU kernel of its own.

    Examples:
        >>> with tsugi_kpool.fast_quantization():
        ...     base = AutoModelForCausalLM.from_pretrained(name, quantization_config=config)
    """
    import bitsandbytes  # noqa: F401  registers the operator

    if not (ops.available() and _has_only_a_fallback()):
        yield
        return

    library = torch.library.Library("bitsandbytes", "IMPL")
    try:
        library.impl(_OP, _quantize, "CPU")
        yield
    finally:
        library._destroy()


def _has_only_a_fallback() -> bool:
    if not hasattr(torch.ops.bitsandbytes, "quantize_4bit"):
        return False

    names = [argument.name for argument in torch.ops.bitsandbytes.quantize_4bit.default._schema.arguments]
    is_known = names == ["A", "blocksize", "quant_type", "quant_storage"]
    return is_known and not torch._C._dispatch_has_kernel_for_dispatch_key(_OP, "CPU")


def _quantize(weight: Tensor, block_size: int, quant_type: str, storage: torch.dtype) -> tuple[Tensor, Tensor]:
    from bitsandbytes.functional import get_4bit_type

    if weight.numel() % block_size:  # bitsandbytes rounds a partial block differently
        fallback = torch._C.DispatchKey.CompositeExplicitAutograd
        return torch.ops.bitsandbytes.quantize_4bit.default._op_dk(fallback, weight, block_size, quant_type, storage)

    table = get_4bit_type(quant_type, device="cpu").tolist()
    codes, scales = native(overload("_quantize_4bit"), weight.flatten(), table, block_size)
    return codes.view(storage)[:, None], scales


def nf4_blocks(matrix: Tensor) -> Tensor:
    """Return the bytes of each row of a matrix on the CPU in the format "NF4". Its values are those of bitsandbytes."""
    rows, columns = matrix.shape
    if columns % NF4_BLOCK:
        raise ValueError(f"nf4_blocks: matrix has {columns} columns, expected a multiple of {NF4_BLOCK}")

    blocks = torch.empty(rows, columns // NF4_BLOCK, FORMATS["NF4"].nbytes, dtype=torch.uint8, device="cpu")
    step = max(_CHUNK // columns, 1)
    for values, target in zip(matrix.detach().split(step), blocks.split(step)):
        # Value 16 + i of a group belongs in the high half of its byte i, which the kernel fills first.
        low, high = values.unflatten(1, (-1, 2, 16)).unbind(2)
        codes, scales = _nf4_codes(torch.stack([high, low], -1).flatten())
        target[..., :4] = scales.view(torch.uint8).view(len(target), -1, 4)
        target[..., 4:] = codes.view(len(target), -1, NF4_BLOCK // 2)
    return blocks.flatten(1)


def _nf4_codes(values: Tensor) -> tuple[Tensor, Tensor]:
    """Return two codes in each byte, the first one in its high half, and the scale of each block."""
    table = torch.tensor(FORMATS["NF4"].table, dtype=torch.float32, device="cpu")
    if ops.available():
        codes, scales = native(overload("_quantize_4bit"), values, table.tolist(), NF4_BLOCK)
        return codes, scales

    blocks = values.float().view(-1, NF4_BLOCK)
    scales = blocks.abs().amax(1)
    scaled = blocks * scales.clamp(min=_SMALLEST_SCALE).reciprocal()[:, None]
    codes = torch.bucketize(scaled.flatten(), (table[1:] + table[:-1]) / 2, out_int32=True).to(torch.uint8)
    return codes[::2] << 4 | codes[1::2], scales
