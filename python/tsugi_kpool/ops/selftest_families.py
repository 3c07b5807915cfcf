"""The families of GPU kernels. Each is one :class:`Family`, with its reference, its self-test and its timing.

Each has its own verdict, so a fault in one leaves the others in use.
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
import torch.nn.functional as F
from torch import Tensor

from . import gguf_blocks, int8_matmul, reference, selftest_int8, varlen
from .frozen import Decoded, Dense, FrozenWeight, Gguf, Stored
from .int8 import OnGpu
from .int8_matmul import LowRank, Projection
from .selftest_cases import LORA, Verdict, device_name, dtype_name, judge, run_selftest
from .selftest_times import Contest, Dtypes, Function, Noise, Timing, slower_paths, time_paths

#: The relative error that rounding may cause in each dtype.
_LIMITS = {torch.float32: 1e-4, torch.bfloat16: 2e-2, torch.float16: 3e-3}
#: With tensors of this size, a fast GPU takes longer than the host does to launch a kernel.
TOKENS, WIDTH, RANK = 8192, 4096, 16
_FLOATS: list[Dtypes] = [(torch.bfloat16,), (torch.float16,), (torch.float32,)]
_LOSS_SCALE = 1024.0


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


@dataclass(frozen=True)
class Family:
    """Kernels that are trusted or left out together.

    Attributes:
        cases: The self-test, from which the tests and the sanitizers also take their calls.
        operators: The public operators, which ``tsugi-kpool bench`` times.
        contest: A large forward and backward pass, if torch's operators could replace the kernels.
        paths: The dtypes in which the contest is timed.
        slower: Finds the slower paths, in place of a contest.
    """

    cases: Callable[[torch.device], Iterator[Case]] | None
    operators: Sequence[str] = ()
    contest: Callable[[Noise, Dtypes], Contest] | None = None
    paths: Sequence[Dtypes] = ()
    slower: Callable[[torch.device], dict[str, str]] | None = None


def with_gradients(function: Callable[..., Tensor], grad: Tensor, *inputs: Tensor) -> list[Tensor]:
    with torch.enable_grad(), torch.autograd.set_multithreading_enabled(False):
        leaves = [x.detach().requires_grad_() for x in inputs]
        result = function(*leaves)
        return [result.detach(), *torch.autograd.grad(result, leaves, grad)]


def _noise(dtype: torch.dtype, *shapes: tuple[int, ...]) -> list[Tensor]:
    generator = torch.Generator("cpu").manual_seed(0)  # leave the global RNG untouched
    return [torch.randn(shape, generator=generator, dtype=torch.float32, device="cpu").to(dtype) for shape in shapes]


# ---- LoRA ------------------------------------------------------------------------------------------------------------


def lora(grad: Tensor, x: Tensor, y: Tensor, a: Tensor, b: Tensor) -> list[Tensor]:
    """The frozen matmuls are left out. They are the same in both ways, and their noise would exceed the difference."""
    adapter = [a], [b], [1.0], 0.0, None
    y, h = torch.ops.tsugi._lora_apply(y, x, None, None, *adapter)
    dx, (da,), (db,) = torch.ops.tsugi.lora_backward(grad, x, h, None, *adapter)
    return [y, dx, da, db]


def lora_by_torch(grad: Tensor, x: Tensor, y: Tensor, a: Tensor, b: Tensor) -> list[Tensor]:
    """These are the matmuls of the fallback, which is faster than PEFT. They overwrite y."""
    dtype, a, b = a.dtype, a.to(x.dtype), b.to(x.dtype)
    h, dh = x @ a.T, grad @ b
    return [y.addmm_(h, b.T), dh @ a, (dh.T @ x).to(dtype), (grad.T @ h).to(dtype)]


def _lora_contest(noise: Noise, dtypes: Dtypes) -> Contest:
    """The dtypes are those of the input and of the adapter, after autocast."""
    activations = [noise(TOKENS, WIDTH) for _ in range(3)]
    adapter = [noise(*shape).to(dtypes[1]) / 64 for shape in ((RANK, WIDTH), (WIDTH, RANK))]
    return lora, lora_by_torch, activations + adapter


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


def gated(kind: int, grad: Tensor, gate: Tensor, up: Tensor) -> list[Tensor]:
    return [torch.ops.tsugi._gated(gate, up, kind), *torch.ops.tsugi._gated_backward(grad, gate, up, kind)]


def gated_by_torch(kind: int, *inputs: Tensor) -> list[Tensor]:
    activation = (F.silu, functools.partial(F.gelu, approximate="tanh"))[kind]
    return with_gradients(lambda gate, up: activation(gate) * up, *inputs)


def _gated_contest(noise: Noise, dtypes: Dtypes) -> Contest:
    return functools.partial(gated, 0), functools.partial(gated_by_torch, 0), [noise(TOKENS, WIDTH) for _ in range(3)]


def _gated_cases(device: torch.device) -> Iterator[Case]:
    for dtype, limit in _LIMITS.items():
        for kind, shape in enumerate([(64, 1024), (33, 1027)]):
            ours, by_torch = functools.partial(gated, kind), functools.partial(gated_by_torch, kind)
            yield Case(dtype_name(dtype), _noise(dtype, shape, shape, shape), ours, by_torch, limit)


def rope(grad: Tensor, x: Tensor, cos: Tensor, sin: Tensor) -> list[Tensor]:
    """The first two are [batch, length, heads, width], as a projection gives them."""
    return [torch.ops.tsugi._rope(each.transpose(1, 2), cos, sin, each is grad) for each in (x, grad)]


def rope_by_torch(grad: Tensor, x: Tensor, cos: Tensor, sin: Tensor) -> list[Tensor]:
    def rotate(x: Tensor) -> Tensor:
        half = x.shape[-1] // 2
        return x * cos[:, None] + torch.cat((-x[..., half:], x[..., :half]), -1) * sin[:, None]

    return with_gradients(rotate, grad.transpose(1, 2), x.transpose(1, 2))


def _rope_contest(noise: Noise, dtypes: Dtypes) -> Contest:
    states = [noise(1, TOKENS, WIDTH // 128, 128) for _ in range(2)]
    return rope, rope_by_torch, [*states, noise(1, TOKENS, 128), noise(1, TOKENS, 128)]


def _rope_cases(device: torch.device) -> Iterator[Case]:
    for dtype, limit in _LIMITS.items():
        for rows, width in ((1, 128), (2, 22)):
            states, angles = (2, 33, 12, width), (rows, 33, width)
            yield Case(dtype_name(dtype), _noise(dtype, states, states, angles, angles), rope, rope_by_torch, limit)


def loss(logits: Tensor, targets: Tensor) -> list[Tensor]:
    gradient, statistics = torch.ops.tsugi._softmax_gradient(logits, targets, _LOSS_SCALE)
    return [statistics[:, 0], gradient]


def loss_by_torch(logits: Tensor, targets: Tensor) -> list[Tensor]:
    wide = torch.promote_types(logits.dtype, torch.float32)
    grad = logits.new_full(targets.shape, _LOSS_SCALE, dtype=wide)
    return with_gradients(lambda logits: F.cross_entropy(logits.to(wide), targets, reduction="none"), grad, logits)


def _loss_contest(noise: Noise, dtypes: Dtypes) -> Contest:
    logits = noise(512, TOKENS * WIDTH // 512)
    return loss, loss_by_torch, [logits, logits.argmin(1)]


def _loss_cases(device: torch.device) -> Iterator[Case]:
    for dtype, limit in _LIMITS.items():
        for classes in (8192, 5027):
            inputs = 4 * _noise(dtype, (9, classes))[0], torch.arange(9, device="cpu") * 600
            yield Case(dtype_name(dtype), inputs, loss, loss_by_torch, limit)


def _decoded(format: str, dtype: torch.dtype, blocks: Tensor) -> list[Tensor]:
    values = blocks.new_empty(len(blocks), gguf_blocks.TORCH_FORMATS[format].size, dtype=dtype)
    return [gguf_blocks.decode_by_kernel(blocks, format, values)]


def _decoded_by_torch(format: str, dtype: torch.dtype, blocks: Tensor) -> list[Tensor]:
    return [gguf_blocks.decode(blocks, format, dtype)]


def _gguf_cases(device: torch.device) -> Iterator[Case]:
    for format, dtype in zip(gguf_blocks.TORCH_FORMATS, itertools.cycle(_LIMITS)):
        blocks = gguf_blocks.random_blocks(format, 20_000)
        ours, by_torch = (functools.partial(each, format, dtype) for each in (_decoded, _decoded_by_torch))
        yield Case(f"{format} in {dtype_name(dtype)}", [blocks], ours, by_torch, 0.0)


@dataclass(slots=True)
class _NestedWeight(Decoded):
    """A weight as bitsandbytes stores it, with nested scales."""

    given: Stored

    @classmethod
    def of(cls, shape: tuple[int, int], dtype: torch.dtype, *tensors: Tensor) -> "_NestedWeight":
        codes, indexes, table, of_scales, nested, offset = tensors
        scales = of_scales[indexes.long()] * nested.repeat_interleave(256)[: len(indexes)] + offset
        levels = table[torch.stack([codes >> 4, codes & 15], 1).long()].view(len(scales), -1)
        return cls(lambda: (levels * scales[:, None]).view(shape).to(dtype), Stored([*tensors], shape))

    def stored(self) -> Stored:
        return self.given


def _weight_of(outputs: int, x: Tensor, stored: Sequence[Tensor]) -> FrozenWeight:
    if len(stored) > 1:
        return _NestedWeight.of((outputs, x.shape[1]), x.dtype, *stored)
    if stored[0].is_floating_point():
        return Dense(stored[0])
    return Gguf(lambda: gguf_blocks.decode(stored[0], "Q6_K", x.dtype), stored[0], "Q6_K", x.shape[1])


def _projections(x: Tensor, bias: Tensor, h: Tensor, B: Tensor, *stored: Tensor) -> list[Projection]:
    """Two layers share the matmul. They have one weight, and differ in all else."""
    weight = _weight_of(len(B), x, stored)
    return [Projection(weight, len(B), own, LowRank(h, B, scaling)) for own, scaling in ((bias, 2.0), (None, -1.0))]


def _int8(method: int, scales: Tensor, dx: Tensor, grad: Tensor, x: Tensor, *layer: Tensor) -> list[Tensor]:
    return selftest_int8.both_passes(method, _projections(x, *layer), scales, dx, x, grad)


def _int8_by_torch(scales: Tensor, dx: Tensor, grad: Tensor, x: Tensor, *layer: Tensor) -> list[Tensor]:
    bias, h, B, *stored = layer
    values, term = _weight_of(len(B), x, stored).dense(), (h @ B.T).to(x.dtype)
    return [x @ values.T + bias + 2 * term, x @ values.T - term, dx + grad @ values]


def _int8_gated(method: int, scales: Tensor, gate: Tensor, up: Tensor, grad: Tensor, weight: Tensor) -> list[Tensor]:
    """The matmuls take the operands that the activation has written."""
    how = OnGpu(method, True, scales, torch.arange(2, device=gate.device))
    product, gradients = int8_matmul.gated(gate, up, 0, scales), int8_matmul.gated_backward(grad, gate, up, 0)
    outputs = int8_matmul.project(product, [Projection(Dense(weight), len(weight))], how)
    outputs += [int8_matmul.input_gradient(each, Dense(weight), how, None) for each in gradients]
    return [product, *gradients, *outputs]


def _int8_gated_by_torch(scales: Tensor, gate: Tensor, up: Tensor, grad: Tensor, weight: Tensor) -> list[Tensor]:
    product, gradients = F.silu(gate) * up, [torch.ops.aten.silu_backward(grad * up, gate), grad * F.silu(gate)]
    return [product, *gradients, product @ weight.T, *(each @ weight for each in gradients)]


def _int8_cases(device: torch.device) -> Iterator[Case]:
    """The tiles are partial."""
    tokens, outputs, inputs, rank = 139, 192, 256, 20
    count = outputs * inputs
    noise = gguf_blocks.random_blocks("Q8_0", count)[:, 2:].flatten()
    four_bits = [noise[: count // 2], noise[-count // 64 :], *_noise(torch.float32, (16,), (256,), (3,), (1,))]
    blocks = gguf_blocks.random_blocks("Q6_K", count).view(outputs, -1)

    weights = itertools.cycle([None, None, four_bits, [blocks]])
    methods, halves = selftest_int8.methods_on(device), (torch.bfloat16, torch.float16)
    scales = torch.linspace(0.7, 1.4, inputs, dtype=torch.bfloat16, device="cpu")
    enough = methods if len(methods) > 1 else methods * 2  # for each kind of weight
    for (method, dtype), stored in zip(itertools.product(enough, halves), weights):
        dx, x, grad, bias = _noise(dtype, (tokens, inputs), (tokens, inputs), (tokens, outputs), (outputs,))
        (weight,) = _noise(dtype, (outputs, inputs))
        h, B = _noise(torch.float32 if dtype is torch.bfloat16 else dtype, (tokens, rank), (outputs, rank))
        given = [scales, dx, grad, x, bias, h, B / 4, *(stored or [weight / 8])]
        yield Case(dtype_name(dtype), given, functools.partial(_int8, method), _int8_by_torch, 0.025)

    for dtype in halves:
        given = [scales, *_noise(dtype, *[(19, inputs)] * 3, (inputs, inputs))]
        ours = functools.partial(_int8_gated, methods[0])
        yield Case(f"gated activation in {dtype_name(dtype)}", given, ours, _int8_gated_by_torch, 0.025)


#: The ends and the parents of segments: unrelated sequences, and a tree of shared prefixes.
_FORESTS = (([150, 151, 153, 156, 160, 165, 300], [-1] * 7), ([70, 140, 143, 200, 300], [-1, 0, 1, 1, 0]))
Forest = tuple[list[int], list[int]]


def _attention(forest: Forest, options: varlen.Options, grad: Tensor, *states: Tensor) -> list[Tensor]:
    def attend(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        kernel = varlen.find_kernel(query, key, value, options)
        assert kernel is not None
        return varlen.attend(kernel, (query, key, value), varlen.Segments.of(*forest, query.device), options)

    return with_gradients(attend, grad, *states)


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

    return with_gradients(attend, grad, *states)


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

FAMILIES = {
    LORA: Family(
        cases=None,  # selftest_cases.py has them
        operators=("lora_shrink", "lora_expand_", "lora_linear", "lora_delta", "lora_experts", "lora_backward"),
        contest=_lora_contest,
        paths=[(torch.bfloat16, torch.float32), *(dtypes * 2 for dtypes in _FLOATS)],
    ),
    "wire": Family(_wire_cases, operators=("wire_pack", "wire_unpack")),
    "sparse": Family(_sparse_cases, operators=("sparse_pack", "sparse_add_")),
    "accumulation": Family(_accumulation_cases, ("sideband_accumulate_", "sideband_stats", "sideband_drain_")),
    "variance": Family(_variance_cases, operators=("buffer_variance",)),
    "gated": Family(_gated_cases, contest=_gated_contest, paths=_FLOATS),
    "rope": Family(_rope_cases, contest=_rope_contest, paths=_FLOATS),
    "loss": Family(_loss_cases, contest=_loss_contest, paths=_FLOATS),
    "GGUF": Family(_gguf_cases),
    selftest_int8.INT8: Family(_int8_cases, slower=selftest_int8.slower_paths),
    "attention": Family(_attention_cases),
}
CASES = {name: family.cases for name, family in FAMILIES.items() if family.cases is not None}
FAMILY_OF = {operator: name for name, family in FAMILIES.items() for operator in family.operators}


def time_family(device: torch.device, name: str) -> Iterator[Timing]:
    family = FAMILIES[name]
    if family.contest is not None:
        yield from time_paths(device, name, family.contest, family.paths)


def run_family(device: torch.device, family: str) -> Verdict:
    """Test one family. A failing CUDA kernel can make the device unusable in this process."""
    verdict = _check_results(device, family)
    if verdict.fault or device.type != "cuda":
        return verdict
    if own := FAMILIES[family].slower:
        return replace(verdict, slower=own(device))
    return replace(verdict, slower=slower_paths(device, time_family(device, family)))


def _check_results(device: torch.device, family: str) -> Verdict:
    if family not in CASES:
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
