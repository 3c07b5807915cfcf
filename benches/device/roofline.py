"""Estimates the time of an operator on a GPU from its launches, bytes and FLOPs. Nothing here was measured on one."""

import math
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch._ops import OpOverload

from support.stand_in.values import on_host, tensors_in
from tsugi_kpool import _native


class Gpu(NamedTuple):
    capability: int  # of the stand-in that chooses its kernels
    #: Sustained TFLOP/s, by kind of kernel.
    rates: Mapping[str, float]
    peak_gb_s: float
    cache_mb: float
    pcie_gb_s: float


def _rates(*tflop_s: float, int8_gain: int = 2) -> dict[str, float]:
    """The adapters' kernels use the same instructions of the tensor cores as FlashAttention does.

    int8 is assumed to reach the same share of its peak as 16 bits do.
    """
    rates = dict(zip(("gemm", "gemm32", "flash", "efficient"), tflop_s))
    return rates | {"adapter": rates["flash"], "int8": int8_gain * rates["gemm"]}


GPUS = {
    "T4": Gpu(75, _rates(28, 4.5, 11, 11), 320, 4, 12),
    "4090": Gpu(80, _rates(160, 50, 140, 75, int8_gain=4), 1008, 72, 24),
    "A100": Gpu(80, _rates(245, 18, 175, 85), 2039, 40, 24),
    "H100": Gpu(80, _rates(680, 48, 330, 150), 3350, 50, 48),
}
#: The share of the peak bandwidth, by kind of kernel. "strided" is torch's elementwise kernel without vector accesses.
_SHARES = dict(
    plain=0.85,
    flash=0.85,
    efficient=0.85,
    strided=0.55,
    gemm=0.75,
    gemm32=0.75,
    adapter=0.75,
    dequantize=0.6,
    int8=0.75,
)
#: The seconds between two kernels on the device.
_GAP_S = 2e-6
#: The host's seconds that the stand-in leaves out: for each launch, and in addition for a GEMM and for Triton.
LAUNCH_S, GEMM_S, TRITON_S = 3e-6, 8e-6, 15e-6
#: A matmul with a size of at most this is an adapter's.
_MAX_RANK = 256
#: Operators that only write their result.
_WRITING = (
    "nll_loss_forward",
    "nll_loss_backward",
    "fill_",
    "zero_",
    "zeros_like",
    "new_zeros",
    "ones_like",
    "new_ones",
)
#: The arguments of an operator, by name.
Arguments = Mapping[str, Any]


class Cost(NamedTuple):
    kind: str
    launches: int
    size: float  # in bytes
    flops: float = 0.0

    def seconds(self, gpu: Gpu) -> float:
        if self.kind == "PCIe":
            return self.size / (gpu.pcie_gb_s * 1e9) + self.launches * _GAP_S
        is_cached = self.size < gpu.cache_mb * 5e5 and self.kind in ("plain", "strided", "adapter")
        speed = gpu.peak_gb_s * 1e9 * _SHARES[self.kind] * (2 if is_cached else 1)
        rate = gpu.rates.get(self.kind, gpu.rates["gemm"]) * 1e12
        return max(self.size / speed, self.flops / rate) + self.launches * _GAP_S


def bytes_of(*values: object) -> int:
    """Return the bytes of these tensors on the device. Broadcast elements count once."""
    tensors = [x for x in tensors_in(values) if x.is_cuda]
    return sum(math.prod(n for n, stride in zip(x.shape, x.stride()) if stride or not n) * x.itemsize for x in tensors)


def costs_of(op: OpOverload, arguments: Arguments, result: object, launches: int, scratch: int) -> Iterator[Cost]:
    """``scratch`` is the bytes that the call has allocated beside its results."""
    name = op._opname
    given, made = tensors_in(value for key, value in arguments.items() if key != "out"), tensors_in([result])
    size = bytes_of(given, made)

    if op.namespace == "tsugi" and "lora" in name:
        yield from _lora(arguments, size, launches)
        yield Cost("adapter", 0, 2 * scratch)  # which is written and read
        yield Cost("adapter", 0, _idle_bytes(arguments) if "experts_backward" in name else 0)
    elif "int8" in name or name == "_int_mm":
        yield from _int8(name, arguments, size, launches)
    elif op.namespace == "tsugi":
        yield Cost("plain", launches, size + bytes_of(arguments.get("logits")))  # which are read twice
    elif name == "gemm_4bit":
        yield from _gemm_4bit(arguments, size, launches)
    elif op.namespace == "bitsandbytes":
        yield Cost("dequantize", launches, size)
    elif name in ("mm", "addmm", "addmm_"):
        x, y = given[-2:]
        yield from _matmul(len(x), y.shape[1], len(y), x.itemsize, name != "mm" and arguments.get("beta", 1) != 0)
        copied = bytes_of(x if name == "mm" else made) * (launches > 1)  # addmm first copies its addend
        yield Cost("plain", launches - 1, 2 * copied)
    elif name in ("copy_", "_to_copy") and given[-1].device != made[0].device:
        yield Cost("PCIe", launches, made[0].nbytes)
    elif name in ("bmm", "baddbmm", "_grouped_mm"):
        x, y = [each for each in given if each.is_floating_point()][-2:]
        yield Cost(_gemm(made[0].itemsize), launches, size, 2 * x.numel() * y.shape[-1])
    elif "attention" in name:
        yield Cost("flash" if "flash" in name else "efficient", launches, size, _attention_flops(name, arguments))
    else:
        yield _other(name, arguments, given, made, launches)


def _gemm(itemsize: int) -> str:
    return "gemm32" if itemsize == 4 else "gemm"


def _matmul(m: int, n: int, k: int, itemsize: int, accumulates: bool) -> Iterator[Cost]:
    yield Cost(_gemm(itemsize), 1, itemsize * (m * k + k * n + m * n * (1 + accumulates)), 2 * m * n * k)
    if accumulates and min(m, n, k) > _MAX_RANK:  # as in tools/kernel_model.py, a third of that read is not hidden
        yield Cost("plain", 0, 0.35 * m * n * itemsize)


def _gemm_4bit(arguments: Arguments, size: int, launches: int) -> Iterator[Cost]:
    """For a few rows, one kernel of bitsandbytes reads the codes. Otherwise it decodes the weight first."""
    (outputs, inputs), x = arguments["shapeB"], arguments["A"]
    if launches == 1:
        yield Cost("dequantize", 1, size, 2 * x.numel() * outputs)
        return
    yield Cost("dequantize", launches - 1, 2.7 * outputs * inputs)
    yield from _matmul(x.numel() // inputs, outputs, inputs, x.itemsize, False)


def _int8(name: str, arguments: Arguments, size: int, launches: int) -> Iterator[Cost]:
    """A result that is added to is read too, and so is a matrix whose columns are measured first."""
    if name == "_int8_operand_":
        is_plain = not arguments["transposed"] and arguments["stored"][0].is_floating_point()
        yield Cost(
            "plain" if is_plain else "dequantize", launches, size + (launches - 1) * bytes_of(arguments["stored"])
        )
    elif name == "_int_mm":
        yield Cost("int8", launches, size, 2 * arguments["self"].numel() * arguments["mat2"].shape[1])
    elif name == "_int8_gated_":
        yield Cost("plain", launches, size)
    elif name == "_int8_scale_":
        yield Cost("plain", launches, size + bytes_of(arguments["out"]) * arguments["accumulates"])
    else:
        read = bytes_of(arguments["out"]) * arguments["accumulates"]
        yield Cost("int8", launches, size + read, 2 * arguments["x"].numel() * len(arguments["w"]))
        yield Cost("plain", 0, 0.35 * read)  # as in _matmul
        yield Cost("adapter", 0, 0, sum(2 * len(arguments["x"]) * factor.numel() for factor in arguments["B"]))


def _lora(arguments: Arguments, size: int, launches: int) -> Iterator[Cost]:
    """Every activation is read or written once, and an accumulated y or dx twice."""
    weight, rows = arguments.get("weight"), arguments.get("grad", arguments["x"])
    size += bytes_of(arguments.get("y"), arguments.get("dx")) - bytes_of(weight)
    factors = sum(factor.shape[-2:].numel() for factor in (*arguments["A"], *arguments.get("B", ())))
    flops = 2 * rows.shape[:-1].numel() * factors * (2 if "grad" in arguments else 1)
    if weight is None or not arguments.get("need_x", True):
        yield Cost("adapter", launches, size, flops)
        return

    yield Cost("adapter", launches - 1, size, flops)
    yield from _matmul(rows.shape[:-1].numel(), weight.numel() // rows.shape[-1], rows.shape[-1], weight.itemsize, True)


def _idle_bytes(arguments: Arguments) -> float:
    """Return what the other multiprocessors could have read while the blocks of the busiest expert finish."""
    (a,), grad, ends = arguments["A"], arguments["grad"], on_host(arguments["ends"])
    (experts, rank, inputs), (rows, outputs) = a.shape, grad.shape
    busiest = int(ends.diff(prepend=ends.new_zeros(1)).max())
    gpu = torch.cuda.get_device_properties(grad.device)
    of_gpu = gpu.multi_processor_count, gpu.shared_memory_per_multiprocessor

    idle = 0.0
    for name, grid, _ in _native.kernel_launches(rows, inputs, outputs, [rank], 0, a.itemsize == 4, *of_gpu, experts):
        if "_pass" in name:
            blocks = grid[0] * grid[1] * (grid[2] // experts)
            row_bytes = (outputs if "dy_pass" in name else inputs) * grad.itemsize
            idle += row_bytes * max(busiest * gpu.multi_processor_count / blocks - rows, 0)
    return idle


def _attention_flops(name: str, arguments: Arguments) -> float:
    query = arguments["query"]
    if name.startswith("_scaled"):
        flops = 4 * query.numel() * arguments["key"].shape[2] / (2 if arguments.get("is_causal") else 1)
    else:
        prefix = "cum_seq" if "flash" in name else "cu_seqlens"
        queries, keys = (on_host(arguments[f"{prefix}_{side}"]).long().diff() for side in "qk")
        flops = 2 * query.shape[-2:].numel() * int((queries * (2 * keys - queries)).sum())
    return flops * (2.5 if "backward" in name else 1)


def _other(name: str, arguments: Arguments, given: list[Tensor], made: list[Tensor], launches: int) -> Cost:
    size = bytes_of(given, made)
    if name in ("embedding", "index_select", "index", "gather"):
        size = 2 * bytes_of(made)
    elif name in _WRITING:
        size = bytes_of(made)
    elif name == "copy_":
        size = bytes_of(given)
    elif name == "index_fill_":
        size = bytes_of(made) * len(arguments["index"]) // len(made[0])
    elif name == "slice_backward":
        size += bytes_of(given)
    elif name == "index_add_":
        size = 3 * bytes_of(arguments["source"])
    elif name == "index_add":
        size += 2 * bytes_of(arguments["source"])
    elif "softmax" in name and given[0].shape[-1] > 2**14:  # such rows are read again from memory
        size += bytes_of(given[0]) * (1 if "backward" in name else 2)

    large = [x for x in given + made if x.ndim and x.is_cuda]
    layouts = {(x.shape, x.dtype, tuple(stride for stride, n in zip(x.stride(), x.shape) if n > 1)) for x in large}
    is_narrowing = name == "_to_copy" and made[0].itemsize == 2
    is_vectorized = len(layouts) <= 1 or name.startswith(("_f", "nll", "sum", "mean", "new_")) or is_narrowing
    return Cost("plain" if is_vectorized else "strided", launches, size)
