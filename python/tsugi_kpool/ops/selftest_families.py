"""The self-test of each family of GPU kernels. Each has its own verdict, so a fault in one leaves the others in use.

``python -m tsugi_kpool.ops.selftest_families DEVICE FAMILY ...`` prints one verdict per line as JSON. ``kinds.py`` uses
this to test GPUs in a subprocess. The cases of the LoRA kernels are in ``selftest_cases.py``.
"""

import functools
import itertools
import json
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from types import ModuleType

import torch
from torch import Tensor

from . import reference, varlen
from . import selftest_passes as passes
from .selftest_cases import LORA, Verdict, device_name, dtype_name, judge, run_selftest
from .selftest_passes import Function
from .selftest_times import slower_paths

#: The relative error that rounding may cause in each dtype.
_LIMITS = {torch.float32: 1e-4, torch.bfloat16: 2e-2, torch.float16: 3e-3}


@dataclass(frozen=True)
class Case:
    """Inputs on the CPU, and two ways to compute the same results on a device."""

    label: str
    inputs: Sequence[Tensor]
    ours: Function
    by_torch: Function
    #: The relative error against ``by_torch`` in float64 on the CPU. With 0, the bits must be those of the CPU.
    limit: float

    def error(self, function: Function, device: torch.device) -> float:
        exact = (x.double() if x.is_floating_point() and self.limit else x for x in self.inputs)
        expected = self.by_torch(*(x.clone() for x in exact))
        results = function(*(x.to(device, copy=True) for x in self.inputs))
        pairs = zip((result.cpu().double() for result in results), map(Tensor.double, expected), strict=True)
        return torch.stack([(found - wanted).norm() / wanted.norm() for found, wanted in pairs]).max().item()


def _noise(dtype: torch.dtype, *shapes: tuple[int, ...]) -> list[Tensor]:
    generator = torch.Generator("cpu").manual_seed(0)  # leave the global RNG untouched
    return [torch.randn(shape, generator=generator, dtype=torch.float32, device="cpu").to(dtype) for shape in shapes]


# ---- local SGD and pools ---------------------------------------------------------------------------------------------


def _on_the_cpu(function: Function) -> Function:
    return lambda *inputs: function(*(x.cpu() for x in inputs))


def _wire(bits: int, values: Tensor, rest: Tensor) -> list[Tensor]:
    message, residual = torch.ops.tsugi.wire_pack(values, rest, bits)
    return [message, residual, torch.ops.tsugi.wire_unpack(torch.stack([message] * 3), values.numel(), bits)]


def _wire_cases(device: torch.device) -> Iterator[Case]:
    for bits in (4, 8):
        function = functools.partial(_wire, bits)
        yield Case(f"{bits} bits", _noise(torch.float32, (70_001,), (70_001,)), function, _on_the_cpu(function), 0.0)


def _sparse(values: Tensor) -> list[Tensor]:
    message = torch.ops.tsugi.sparse_pack(values, 9000)[0]
    torch.ops.tsugi.sparse_add_(values, message, -0.3)
    return [message, values]


def _sparse_cases(device: torch.device) -> Iterator[Case]:
    yield Case("float32", _noise(torch.float32, (300_001,)), _sparse, _on_the_cpu(_sparse), 0.0)


def _accumulation(operators: ModuleType, *grads: Tensor) -> list[Tensor]:
    sums = [torch.zeros_like(grad, dtype=torch.float32) for grad in grads]
    stats = grads[0].new_zeros(8, dtype=torch.float64)
    operators.sideband_accumulate_(sums, stats, grads, 1.5, False)
    operators.sideband_accumulate_(sums, stats, [grad.flip(0) for grad in grads], 2.0, False)
    statistics = operators.sideband_stats(sums, stats)
    operators.sideband_drain_(sums, stats, grads, 0.25)
    return [*statistics[:7], *grads, 1 + stats, 1 + sums[0]]


def _accumulation_cases(device: torch.device) -> Iterator[Case]:
    ours, by_torch = (functools.partial(_accumulation, module) for module in (torch.ops.tsugi, reference))
    for dtype, limit in (*_LIMITS.items(), (torch.float64, 1e-4)):
        yield Case(dtype_name(dtype), _noise(dtype, (127, 129), (3,), (90_001,)), ours, by_torch, limit)


def _variance(operators: ModuleType, ring: Tensor) -> list[Tensor]:
    return [operators.buffer_variance(ring, 5)]


def _variance_cases(device: torch.device) -> Iterator[Case]:
    ours, by_torch = (functools.partial(_variance, module) for module in (torch.ops.tsugi, reference))
    for dtype in (*_LIMITS, torch.float64):
        yield Case(dtype_name(dtype), _noise(dtype, (6, 70_001)), ours, by_torch, 1e-4)


# ---- the layers of a decoder -----------------------------------------------------------------------------------------


def _gated_cases(device: torch.device) -> Iterator[Case]:
    for dtype, limit in _LIMITS.items():
        for kind, shape in enumerate([(64, 1024), (33, 1027)]):
            ours, by_torch = functools.partial(passes.gated, kind), functools.partial(passes.gated_by_torch, kind)
            yield Case(dtype_name(dtype), _noise(dtype, shape, shape, shape), ours, by_torch, limit)


def _rope_cases(device: torch.device) -> Iterator[Case]:
    for dtype, limit in _LIMITS.items():
        for rows, width in ((1, 128), (2, 22)):
            states, angles = (2, 33, 12, width), (rows, 33, width)
            yield Case(
                dtype_name(dtype),
                _noise(dtype, states, states, angles, angles),
                passes.rope,
                passes.rope_by_torch,
                limit,
            )


def _loss_cases(device: torch.device) -> Iterator[Case]:
    for dtype, limit in _LIMITS.items():
        for classes in (8192, 5027):
            inputs = 4 * _noise(dtype, (9, classes))[0], torch.arange(9, device="cpu") * 600
            yield Case(dtype_name(dtype), inputs, passes.loss, passes.loss_by_torch, limit)


#: The ends and the parents of segments: unrelated sequences, and a tree of shared prefixes.
_FORESTS = (([150, 151, 153, 156, 160, 165, 300], [-1] * 7), ([70, 140, 143, 200, 300], [-1, 0, 1, 1, 0]))
Forest = tuple[list[int], list[int]]


def _attention(forest: Forest, options: varlen.Options, grad: Tensor, *states: Tensor) -> list[Tensor]:
    def attend(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        kernel = varlen.find_kernel(query, key, value, options)
        assert kernel is not None
        return varlen.attend(kernel, (query, key, value), varlen.Segments.of(*forest, query.device), options)

    return passes.with_gradients(attend, grad, *states)


def _attention_by_torch(forest: Forest, options: varlen.Options, grad: Tensor, *states: Tensor) -> list[Tensor]:
    ends, parents = forest
    seen = torch.zeros(ends[-1], ends[-1], dtype=torch.bool, device="cpu")
    for start, end, parent in zip((0, *ends), ends, parents):
        seen[start:end] = seen[ends[parent] - 1] if parent >= 0 else False
        seen[start:end, start:end] = torch.ones_like(seen[start:end, start:end]).tril()
    if options.window:
        seen &= seen.flip(1).cumsum(1).flip(1) <= options.window

    def attend(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        key, value = (each.repeat_interleave(query.shape[1] // each.shape[1], 1) for each in (key, value))
        scores = (query @ key.mT * options.scale).masked_fill(~seen.to(query.device), -torch.inf)
        return (scores.softmax(-1) @ value).transpose(1, 2)

    return passes.with_gradients(attend, grad, *states)


def _attention_cases(device: torch.device) -> Iterator[Case]:
    """Yield every kind of call that ``varlen.find_kernel`` accepts. One forest has grouped queries."""
    for dtype, width, (forest, heads) in itertools.product(varlen.DTYPES, varlen.WIDTHS, zip(_FORESTS, (2, 4))):
        inputs = _noise(dtype, (1, 300, heads, width), (1, heads, 300, width), (1, 2, 300, width), (1, 2, 300, width))
        query, key, value = (each.to(device) for each in inputs[1:])
        limit = max(_LIMITS[dtype], 5e-3)  # float32 may use TF32

        for options in (varlen.Options(0.1), varlen.Options(0.1, window=40)):
            if varlen.find_kernel(query, key, value, options):
                ours = functools.partial(_attention, forest, options)
                by_torch = functools.partial(_attention_by_torch, forest, options)
                yield Case(dtype_name(dtype), inputs, ours, by_torch, limit)


# ---- verdicts --------------------------------------------------------------------------------------------------------

CASES: dict[str, Callable[[torch.device], Iterator[Case]]] = {
    "wire": _wire_cases,
    "sparse": _sparse_cases,
    "accumulation": _accumulation_cases,
    "variance": _variance_cases,
    "gated": _gated_cases,
    "rope": _rope_cases,
    "loss": _loss_cases,
    "attention": _attention_cases,
}
FAMILIES = (LORA, *CASES)


def run_family(device: torch.device, family: str) -> Verdict:
    """Test one family. A failing CUDA kernel can make the device unusable in this process."""
    verdict = _check_results(device, family)
    if verdict.fault or device.type != "cuda":
        return verdict
    return replace(verdict, slower=slower_paths(device, family))


def _check_results(device: torch.device, family: str) -> Verdict:
    if family == LORA:
        return run_selftest(device)
    for case in CASES[family](device):
        errors = (functools.partial(case.error, function, device) for function in (case.ours, case.by_torch))
        if verdict := judge(device, f"the {family} kernels", case.label, case.limit, *errors):
            return verdict
    return Verdict(None, lasting=True)


def main(device: torch.device, families: Sequence[str]) -> None:
    name = device_name(device)
    for family in families:
        verdict = run_family(device, family)
        print(json.dumps({"name": name, "family": family, **asdict(verdict)}), flush=True)
        if verdict.broken:
            return


if __name__ == "__main__":
    main(torch.device(sys.argv[1]), sys.argv[2:])
