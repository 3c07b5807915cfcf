"""The self-test's cases for LoRA: every kernel that a layer can launch, compared with plain torch in float64."""

import functools
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from types import ModuleType
from typing import Any

import torch
from torch import Tensor

from ..util.texts import first_line
from . import reference

#: The family of these kernels. ``selftest_families.py`` has the others.
LORA = "LoRA"
OPERATORS: ModuleType = torch.ops.tsugi


@dataclass(frozen=True)
class Verdict:
    """The outcome of a self-test."""

    fault: str | None  # None if the test passed
    lasting: bool  # False for a transient failure, such as running out of memory
    broken: bool = False  # whether the device is now unusable in this process
    #: The paths that are right but slower than torch, by their names in ``selftest_times.py``, with their times.
    slower: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Dtypes:
    """A combination of dtypes, and its error tolerance."""

    x: torch.dtype  # also of the weight and the output
    adapters: torch.dtype
    limit: float  # relative error allowed for rounding; a missing term gives more than 0.1

    def __str__(self) -> str:
        return f"{dtype_name(self.x)} with {dtype_name(self.adapters)} adapters"


DTYPES = (
    Dtypes(torch.float32, torch.float32, 5e-3),  # the frozen matmul may use TF32
    Dtypes(torch.bfloat16, torch.float32, 4e-2),
    Dtypes(torch.bfloat16, torch.bfloat16, 4e-2),
    Dtypes(torch.float16, torch.float32, 5e-3),
    Dtypes(torch.float16, torch.float16, 5e-3),
    Dtypes(torch.float64, torch.float64, 1e-9),
)
#: (rows, in_features, out_features)
SMALL, LARGE = (65, 96, 80), (1030, 1032, 776)
#: Plan for this many multiprocessors. On a large GPU each block would get too little work for its ring buffer to wrap around.
MULTIPROCESSORS = 4
#: One pair for each kernel variant, which handle a total rank of up to 16, 32, 64 and 128.
RANKS = ((8, 3), (16, 11), (40, 10), (64, 30))
SCALING, DROPOUT = (2.0, 0.5), 0.25
#: The driver's error for a GPU that is too old for a kernel.
NO_CODE = "CUDA_ERROR_NO_BINARY_FOR_GPU"


def native_library() -> ModuleType | None:
    """Return the native library, if ``ops`` could load it."""
    return sys.modules.get("tsugi_kpool._native")


def dtype_name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


class Layer:
    """Inputs and float64 results for the forward and backward pass of a linear layer and of experts, with two adapters.

    The inputs are representable in every dtype, so one set of expected results serves all of them.
    """

    def __init__(self, device: torch.device, size: tuple[int, int, int], ranks: tuple[int, ...], dropout_p: float):
        generator = torch.Generator("cpu").manual_seed(0)  # leave the global RNG untouched
        rows, inputs, outputs = size

        def draw(*shape: int, scale: float = 1.0) -> Tensor:
            drawn = torch.randn(shape, generator=generator, dtype=torch.float32, device="cpu") * scale
            return drawn.to(torch.bfloat16).to(torch.float16).to(device, torch.float64)

        self.x, self.grad = draw(rows, inputs), draw(rows, outputs)
        self.weight, self.bias = draw(outputs, inputs, scale=inputs**-0.5), draw(outputs)
        self.A = [draw(r, inputs, scale=inputs**-0.5) for r in ranks]
        self.B = [draw(outputs, r, scale=r**-0.5) for r in ranks]
        self.dropout = (dropout_p, torch.tensor([1, 2], dtype=torch.int64, device=device) if dropout_p else None)
        self.expected = self.run(reference, torch.float64, torch.float64)

    def run(self, module: ModuleType, dtype: torch.dtype, adapter_dtype: torch.dtype) -> list[Tensor]:
        """Return all results, computed by ``module`` (:data:`OPERATORS` or ``reference``), in a fixed order."""
        x, grad, weight, bias = (t.to(dtype) for t in (self.x, self.grad, self.weight, self.bias))
        A, B = ([t.to(adapter_dtype) for t in factors] for factors in (self.A, self.B))
        y = module.lora_linear(x, weight, bias, A, B, SCALING, *self.dropout)
        h = module.lora_shrink(x, A, *self.dropout)
        dx, dA, dB = module.lora_backward(grad, x, h, weight, A, B, SCALING, *self.dropout)
        weighted = self._weighted_row_results(module, grad, x, h, weight, A, B)
        return [y, dx, *dA, *dB, *weighted, *self._expert_results(module, grad, x, A, B)]

    def error(self, module: ModuleType, dtypes: Dtypes) -> float:
        """Return the largest relative error."""
        results = self.run(module, dtypes.x, dtypes.adapters)
        # Read back 1 - error, so that zeroed memory that a failing device never wrote does not pass.
        accuracy = [1 - (a.double() - b).norm() / b.norm() for a, b in zip(results, self.expected, strict=True)]
        return 1 - torch.stack(accuracy).cpu().min().item()

    def _weighted_row_results(
        self, module: ModuleType, grad: Tensor, x: Tensor, h: Tensor, *layer: Any
    ) -> list[Tensor]:
        """Return the results with per-row adapter weights (0, 1 and others). dx is accumulated onto x."""
        weight, A, B = layer
        indices = torch.arange(len(x) * len(A), device=x.device).view(len(x), -1)
        weights = indices.remainder(5).sub(1).div(2).to(x.dtype)
        y = module.lora_linear(x, weight, None, A, B, SCALING, *self.dropout, weights)
        args = (grad, x, h, weight, A, B, SCALING, *self.dropout)
        if module is reference:
            dx, dA, dB, dw = reference.weighted_backward(*args, weights)
            assert dw is not None
            return [y, x + dx, *dA, *dB, dw]
        dx = x.clone()
        dA, dB, (dw,) = torch.ops.tsugi._lora_backward_onto_.default(dx, *args, True, True, weights, True)
        return [y, dx, *dA, *dB, dw]

    def _expert_results(
        self, module: ModuleType, grad: Tensor, x: Tensor, A: list[Tensor], B: list[Tensor]
    ) -> list[Tensor]:
        """Return the results for two experts. The second has flipped factors, and ``grad`` doubles as the base output.

        The expert is the innermost dimension of B, as in PEFT.
        """
        A, B = [torch.stack([t, -t.flip(0)]) for t in A], [torch.stack([t, t.flip(0)], -1).permute(2, 0, 1) for t in B]
        rows = len(x)
        ends = torch.tensor([rows // 3, rows], device=x.device)
        first = (torch.arange(rows, device=x.device) < rows // 3)[:, None]
        h_first, h_second = (module.lora_shrink(x, [a[e] for a in A], *self.dropout) for e in (0, 1))
        h = torch.where(first, h_first, h_second)
        y = module.lora_experts(grad, x, ends, A, B, SCALING, *self.dropout)
        if module is reference:
            dx, dA, dB, _ = reference.weighted_backward(grad, x, h, None, A, B, SCALING, *self.dropout, None, ends)
        else:
            args = (grad, x, h, ends, A, B, SCALING, *self.dropout, True, True, True)
            dx, dA, dB, _ = torch.ops.tsugi._lora_experts_backward.default(*args)
        return [y, dx, *dA, *dB]


def cases(device: torch.device) -> Iterator[tuple[Layer, Dtypes]]:
    """Yield the test cases for a device."""
    planner = native_library() if device.type == "cuda" else None
    layers = [(SMALL, RANKS[0], DROPOUT), (SMALL, RANKS[0], 0.0)]
    if device.type == "cuda":
        layers += [(LARGE, ranks, dropout_p) for ranks in RANKS for dropout_p in (DROPOUT, 0.0)]
    try:
        for size, ranks, dropout_p in layers:
            if planner:
                planner.plan_for(MULTIPROCESSORS if size is LARGE else 0)
            layer = Layer(device, size, ranks, dropout_p)
            yield from ((layer, dtypes) for dtypes in DTYPES)
    finally:
        if planner:
            planner.plan_for(0)


def run_selftest(device: torch.device) -> Verdict:
    """Run all cases. A failing CUDA kernel can make the device unusable in this process."""
    for layer, dtypes in cases(device):
        errors = (functools.partial(layer.error, module, dtypes) for module in (OPERATORS, reference))
        if verdict := judge(device, "the kernels", str(dtypes), dtypes.limit, *errors):
            return verdict
    return Verdict(None, lasting=True)


def judge(
    device: torch.device,
    kernels: str,
    case: str,
    limit: float,
    our_error: Callable[[], float],
    torch_error: Callable[[], float],
) -> Verdict | None:
    """Run one case, and return the verdict if it fails."""
    name = device_name(device)
    try:
        error = our_error()
    except RuntimeError as failure:
        if _is_out_of_memory(failure):
            return inconclusive(name, describe(failure))
        fault = f"{kernels} fail on {name} ({case}): {first_line(failure)}"
        if device.type == "cuda" and _is_broken(device):
            return Verdict(fault, lasting=True, broken=True)
        if NO_CODE in str(failure):
            return Verdict(fault, lasting=True)
    else:
        if error <= limit:  # False for NaN
            return None
        fault = f"{kernels} give wrong results on {name}: {case} differ from torch's result by {error:.1e}"

    # If plain torch fails in the same way, the kernels are not to blame.
    reason = _reference_failure(case, limit, torch_error)
    return Verdict(fault, lasting=True) if reason is None else inconclusive(name, reason)


def device_name(device: torch.device) -> str:
    return torch.cuda.get_device_name(device) if device.type == "cuda" else str(device)


def inconclusive(device: torch.device | str, reason: str) -> Verdict:
    return Verdict(f"the self-test could not run on {device}: {reason}", lasting=False)


def _reference_failure(case: str, limit: float, torch_error: Callable[[], float]) -> str | None:
    try:
        error = torch_error()
    except RuntimeError as failure:
        return f"plain torch also fails ({case}): {describe(failure)}"
    return None if error <= limit else f"plain torch is also inaccurate: {case} differ by {error:.1e}"


def _is_broken(device: torch.device) -> bool:
    """Return whether the device has a sticky CUDA error, as after an illegal memory access."""
    try:
        torch.zeros((), device=device).item()
    except RuntimeError as failure:
        return not _is_out_of_memory(failure)
    return False


def _is_out_of_memory(failure: RuntimeError) -> bool:
    # torch's CPU allocator raises a plain RuntimeError.
    text = str(failure).lower()
    return isinstance(failure, torch.OutOfMemoryError) or "out of memory" in text or "defaultcpuallocator" in text


def describe(error: Exception) -> str:
    return f"{type(error).__name__}: {first_line(error)}" if str(error) else type(error).__name__
