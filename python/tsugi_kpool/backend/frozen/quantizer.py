"""Lends bitsandbytes a native CPU kernel for quantizing to NF4 and FP4."""

import contextlib
from collections.abc import Iterator

import torch
from torch import Tensor

from ... import ops
from ...ops.autograd import native, overload

_OP = "bitsandbytes::quantize_4bit"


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
