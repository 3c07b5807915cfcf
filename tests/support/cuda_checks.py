"""CUDA correctness checks as plain functions, which test_cuda.py runs on a device."""

from __future__ import annotations

from collections.abc import Callable

import peft
import torch
from torch import Tensor

from support.cases import (
    CASES,
    DTYPES,
    EXPERT_CASES,
    TOLERANCE,
    Case,
    ExpertCase,
    arguments,
    expert_arguments,
    relative_error,
)
from support.good_arguments import typical
from tsugi_kpool import _native, ops, reference, use_backend
from tsugi_kpool.backend.lora import rows

#: Extra cases: large enough that every reduction uses split-K, and with an R wider than one block.
LARGE = [
    Case((2, 1025), 1032, 776, (16, 16)),
    Case((1500,), 1027, 513, (16, 3, 8), 0.1),
    Case((700,), 512, 384, (64, 128, 64)),
]


def _close(actual: Tensor, expected: Tensor, eager: Tensor, what: str) -> None:
    assert actual.dtype == eager.dtype and actual.shape == eager.shape, what
    error = relative_error(actual, expected)
    limit = max(TOLERANCE[actual.dtype], 2.0 * relative_error(eager, expected))
    assert error <= limit, f"{what}: {error:.2e} > {limit:.2e}"


def run(module, args, linear: bool) -> list[Tensor]:
    common = (args.A, args.B, args.scaling, args.dropout_p, args.rng)
    if linear:
        y = module.lora_linear(args.x, args.weight, args.bias, *common)
        leaves = [args.x, *args.A, *args.B]
    else:
        y = module.lora_delta(args.base, args.x, *common)
        leaves = [args.x, args.base, *args.A, *args.B]
    return [y, *torch.autograd.grad(y, leaves, args.grad)]


def planned_for(processors: int, call: Callable[[], list[Tensor]]) -> list[Tensor]:
    """Run ``call()`` with launches planned for the given SM count; 0 uses the device's own."""
    _native.plan_for(processors)
    try:
        with torch.autograd.set_multithreading_enabled(False):  # the SM override is thread-local
            return call()
    finally:
        _native.plan_for(0)


def check_layers_and_gradients(device: str = "cuda") -> None:
    """Also plan for two SMs: on a large GPU, these inputs are too small to cycle the copy pipeline."""
    for dtype, adapter_dtype in DTYPES:
        for case in CASES + LARGE:
            for linear in (True, False):
                args = arguments(case, dtype, adapter_dtype, device=device)
                eager, expected = run(reference, args, linear), run(reference, args.to(torch.float64), linear)
                for processors in (0, 2):
                    actual, again = (planned_for(processors, lambda: run(ops, args, linear)) for _ in range(2))
                    for i, (a, x, e, b) in enumerate(zip(actual, expected, eager, again)):
                        what = f"{case} {dtype}/{adapter_dtype} linear={linear} {processors} processors, result {i}"
                        assert a.device.type == "cuda", what
                        assert torch.equal(a.nan_to_num(), b.nan_to_num()), f"{what}: two runs differ"
                        _close(a, x, e, what)


def _run_weighted(module, args, weights: Tensor) -> list[Tensor]:
    tail = (args.scaling, args.dropout_p, args.rng, weights)
    y = module.lora_linear(args.x, args.weight, args.bias, args.A, args.B, *tail)
    return [y, *torch.autograd.grad(y, [args.x, weights, *args.A, *args.B], args.grad)]


def check_row_weights(device: str = "cuda") -> None:
    for dtype, adapter_dtype in DTYPES:
        for case in CASES + LARGE:
            args = arguments(case, dtype, adapter_dtype, device=device)
            exact = arguments(case, dtype, adapter_dtype).to(torch.float64)
            generator = torch.Generator().manual_seed(1)
            gate = torch.randn((*case.lead, len(case.ranks)), generator=generator).clamp_min(0).to(dtype)
            weights = gate.to(device).requires_grad_()
            eager = _run_weighted(reference, args, weights)
            expected = _run_weighted(reference, exact, gate.double().requires_grad_())
            for i, (a, x, e) in enumerate(zip(_run_weighted(ops, args, weights), expected, eager)):
                _close(a, x, e, f"row weights {case} {dtype}/{adapter_dtype} result {i}")


def check_samples_with_adapters_of_their_own(device: str = "cuda") -> None:
    """Per-sample adapters, as with ``adapter_rows``. A NaN adapter must affect only its own samples."""
    adapters, names = ("a", "b", "c"), ("b", "b", "a", "none", "c", "b")
    for dtype, adapter_dtype in DTYPES:
        args = arguments(Case((6, 50), 264, 136, (3, 16, 8)), dtype, adapter_dtype, device=device)
        tail = (args.scaling, args.dropout_p, args.rng)
        wanted = args.to(torch.float64)
        weights = torch.tensor([[float(name == adapter) for adapter in adapters] for name in names], device=device)
        weights = weights[:, None].expand(6, 50, 3)
        expected = reference.lora_delta(wanted.base, wanted.x, wanted.A, wanted.B, *tail, weights)
        eager = reference.lora_delta(args.base, args.x, args.A, args.B, *tail, weights)
        broken = [a if k else torch.full_like(a, torch.nan) for k, a in enumerate(args.A)]
        runs = rows._runs(adapters, names, args.x.shape[:-1], args.x.device)
        y = rows.onto_runs(args.base, args.x, broken, args.B, *tail, runs)
        others = [0, 1, 3, 4, 5]
        assert y[2].isnan().all()
        _close(y[others], expected[others], eager[others], f"samples {dtype}/{adapter_dtype}")


def run_experts(module, args) -> list[Tensor]:
    y = module.lora_experts(args.base, args.x, args.ends, args.A, args.B, args.scaling, args.dropout_p, args.rng)
    leaves = [args.base, args.x, *args.A, *args.B]
    return [y, *torch.autograd.grad(y, leaves, args.grad, allow_unused=True, materialize_grads=True)]


def check_experts(device: str = "cuda") -> None:
    large = ExpertCase((700, 0, 1, 300), 5, 1032, 776, (16, 3), 0.1)
    for dtype, adapter_dtype in DTYPES:
        for case in [*EXPERT_CASES, large]:
            args = expert_arguments(case, dtype, adapter_dtype, device=device)
            eager, expected = run_experts(reference, args), run_experts(reference, args.exact())
            torch.cuda.set_sync_debug_mode("error")  # ends must not be copied to the host
            try:
                actual, again = run_experts(ops, args), run_experts(ops, args)
            finally:
                torch.cuda.set_sync_debug_mode("default")
            for i, (a, x, e, b) in enumerate(zip(actual, expected, eager, again)):
                what = f"experts {case} {dtype}/{adapter_dtype} result {i}"
                assert torch.equal(a.nan_to_num(), b.nan_to_num()), f"{what}: two runs differ"
                _close(a, x, e, what)
                assert i < 3 or a.stride() == [*args.A, *args.B][i - 3].stride(), what


def check_ends_out_of_order_are_seen(device: str = "cuda") -> None:
    args = expert_arguments(ExpertCase((2, 1, 5), 0, 6, 5, (2,)), torch.float32, torch.float32, device=device)
    for wrong in ([5, 3, 8], [2, 3, 9], [-1, 3, 8], [2, 3, 2**31 - 1]):
        args.ends.copy_(torch.tensor(wrong))
        with torch.no_grad():
            assert _run_experts_forward(args).isnan().any(), wrong


def _run_experts_forward(args) -> Tensor:
    return ops.lora_experts(args.base, args.x, args.ends, args.A, args.B, args.scaling)


class Readers(torch.nn.Module):
    """Three layers that read one x."""

    def __init__(self, inputs: int, outputs: tuple[int, int, int]):
        super().__init__()
        self.q, self.k, self.v = (torch.nn.Linear(inputs, size, bias=size == outputs[0]) for size in outputs)

    def forward(self, x: Tensor) -> tuple[Tensor, ...]:
        return self.q(x), self.k(x), self.v(x)


def readers(adapters: int = 2, inputs: int = 2048, outputs: tuple[int, int, int] = (512, 264, 136)) -> torch.nn.Module:
    """The same layers under PEFT, with equally many adapters each."""
    torch.manual_seed(0)
    names = [str(k) for k in range(adapters)]
    config = peft.LoraConfig(r=8, target_modules=["q", "k", "v"], init_lora_weights=False)
    model = peft.get_peft_model(Readers(inputs, outputs), config, names[0])
    for name in names[1:]:
        model.add_adapter(name, config)
    model.base_model.set_adapter(names)
    return model


def check_layers_that_read_one_x(device: str = "cuda") -> None:
    """Layers that share an input accumulate into one gradient."""
    model = readers().to(device)
    x, dy = (torch.randn(8200, size, device=device) for size in (2048, 512))

    def gradients(dtype: torch.dtype) -> list[Tensor]:
        leaf = x.to(dtype).requires_grad_()
        outputs = model.to(dtype)(leaf * 1)
        trained = [p for p in model.parameters() if p.requires_grad]
        return torch.autograd.grad(outputs, [leaf, *trained], [dy[:, : y.shape[1]].to(dtype) for y in outputs])

    exact = gradients(torch.float64)
    for dtype in (torch.bfloat16, torch.float32):
        eager = gradients(dtype)
        with use_backend(model, "tsugi"):
            actual = gradients(dtype)
        for i, (a, e, x_) in enumerate(zip(actual, eager, exact)):
            _close(a, x_, e, f"{dtype} gradient {i}")


def check_strides_and_alignment(device: str = "cuda") -> None:
    case = Case((129,), 127, 130, (8, 3))
    for dtype, adapter_dtype in DTYPES:
        args = arguments(case, dtype, adapter_dtype, device=device)
        with torch.no_grad():
            want = ops.lora_shrink(args.x, args.A)

            def shifted(t: Tensor) -> Tensor:
                storage = torch.zeros(t.numel() + 1, dtype=t.dtype, device=t.device)
                storage[1:] = t.flatten()
                return storage[1:].view_as(t)

            def strided(t: Tensor) -> Tensor:
                wide = torch.full((t.shape[0], t.shape[1] + 5), float("nan"), dtype=t.dtype, device=t.device)
                wide[:, : t.shape[1]] = t
                return wide[:, : t.shape[1]]

            def turned(t: Tensor) -> Tensor:
                return t.t().contiguous().t()

            for change in (shifted, strided, turned):
                got = ops.lora_shrink(change(args.x), [change(a) for a in args.A])
                assert relative_error(got, want) <= TOLERANCE[got.dtype], (change.__name__, dtype)
                y = change(args.base)
                expected = args.base.clone()
                h = ops.lora_shrink(args.x, args.A)
                ops.lora_expand_(expected, h, args.B, args.scaling)
                ops.lora_expand_(y, change(h), [change(b) for b in args.B], args.scaling)
                assert relative_error(y, expected) <= TOLERANCE[y.dtype], (change.__name__, dtype)


def check_masks_are_those_of_the_cpu(device: str = "cuda") -> None:
    """Recover the dropout mask from H with one column of A at a time: H is 0 where X was dropped."""
    inputs, rng = 203, torch.tensor([7, (5 << 32) + 3])
    x = torch.ones(37, inputs)
    adapters = [torch.eye(inputs) for _ in range(2)]
    on_cpu = ops.lora_shrink(x, adapters, 0.3, rng)
    on_device = ops.lora_shrink(x.to(device), [a.to(device) for a in adapters], 0.3, rng.to(device)).cpu()
    assert torch.equal(on_cpu != 0, on_device != 0)
    assert torch.allclose(on_cpu, on_device, rtol=1e-6)


def check_sideband(device: str = "cuda") -> None:
    torch.manual_seed(1)
    for dtype in (torch.bfloat16, torch.float16, torch.float32, torch.float64):
        sizes = [(1,), (127, 129), (0,), (4096,), (9001,)] + [(3,)] * 600
        sums = {d: [torch.zeros(s, device=d) for s in sizes] for d in ("cpu", device)}
        stats = {d: torch.zeros(8, dtype=torch.float64, device=d) for d in ("cpu", device)}
        for step in range(4):
            grads = [torch.randn(s).to(dtype) for s in sizes]
            if step == 2:
                grads[300][1] = float("nan")
            for d in ("cpu", device):
                there = [g.to(d).clone() for g in grads]
                ops.sideband_accumulate_(sums[d], stats[d], there, 1.5, step == 1)
                assert step != 1 or not any(g.any() for g in there)
        assert stats[device][4] == 1
        for got, want in zip(sums[device], sums["cpu"]):
            assert torch.allclose(got.cpu(), want, rtol=1e-6, atol=1e-6)
        got, want = (ops.sideband_stats(sums[d], stats[d]).cpu() for d in (device, "cpu"))
        assert torch.allclose(got, want, rtol=1e-6), (got, want)
        grads = [torch.empty(s, dtype=dtype, device=device) for s in sizes]
        expected = [(0.5 * s).to(dtype) for s in sums[device]]
        ops.sideband_drain_(sums[device], stats[device], grads, 0.5)
        assert all(torch.equal(g, e) for g, e in zip(grads, expected))
        assert not stats[device].any() and not any(s.any() for s in sums[device])


def check_variance(device: str = "cuda") -> None:
    torch.manual_seed(2)
    for dtype in (torch.bfloat16, torch.float16, torch.float32, torch.float64):
        for window, filled, numel in ((4, 4, 1), (32, 20, 70_001), (3, 1, 129), (5, 0, 4)):
            ring = (torch.randn(window, numel) * 2 + 50).to(dtype)
            got, want = ops.buffer_variance(ring.to(device), filled).cpu(), ops.buffer_variance(ring, filled)
            assert torch.equal(got, want) or torch.allclose(got, want, rtol=1e-5), (
                dtype,
                window,
                filled,
                numel,
                got,
                want,
            )


def check_wire(device: str = "cuda") -> None:
    """GPU and CPU ranks produce bitwise identical messages and sums."""
    torch.manual_seed(3)
    for bits in (4, 8):
        for numel in (0, 1, 513, 70_001):
            pairs = [(1e-3 * torch.randn(numel), 1e-4 * torch.randn(numel)) for _ in range(3)]
            want = [ops.wire_pack(*pair, bits) for pair in pairs]
            got = [ops.wire_pack(*(t.to(device) for t in pair), bits) for pair in pairs]
            for ours, theirs in zip(got, want):
                assert all(torch.equal(a.cpu(), b) for a, b in zip(ours, theirs)), (bits, numel)
            codes = torch.stack([message for message, _ in want])
            on_device = ops.wire_unpack(codes.to(device), numel, bits).cpu()
            assert torch.equal(on_device, ops.wire_unpack(codes, numel, bits)), (bits, numel)
    for numel, nbytes in ((0, 16), (9, 23), (70_001, 900), (3_000_001, 200_000)):
        values = torch.randn(numel)
        want, got = ops.sparse_pack(values, nbytes)[0], ops.sparse_pack(values.to(device), nbytes)[0]
        assert torch.equal(got.cpu(), want), numel
        on_device = values.to(device, copy=True)
        ops.sparse_add_(on_device, got, -0.3)
        ops.sparse_add_(values, want, -0.3)
        assert torch.equal(on_device.cpu(), values), numel


def check_decoder_kernels_beyond_32_bit_offsets(device: str = "cuda") -> None:
    """The last rows of a tensor of over 2^31 elements give what they give alone. It needs 8.1 GiB."""
    if torch.cuda.mem_get_info(device)[0] < 9 * 2**30:
        return
    x = torch.randn(2**15 + 2, 2**16, dtype=torch.float16, device=device)
    angles = torch.randn(1, len(x), 128, dtype=torch.float16, device=device)
    targets, tsugi = torch.arange(len(x), device=device), torch.ops.tsugi

    def rope(x: Tensor) -> Tensor:
        heads, last = x.view(1, len(x), -1, 128).transpose(1, 2), angles[:, -len(x) :]
        return tsugi._rope(heads, last, last, False).transpose(1, 2)[0]

    calls = rope, lambda x: tsugi._gated(x, x, 0), lambda x: tsugi._softmax_gradient(x, targets[-len(x) :], 64.0)[0]
    for index, call in enumerate(calls):
        assert torch.equal(call(x)[-2:], call(x[-2:])), index


def moved(value, device: str):
    """Move an operator argument to the device."""
    if isinstance(value, list):
        return [moved(item, device) for item in value]
    return value.to(device) if isinstance(value, Tensor) else value


def check_every_operation(device: str = "cuda") -> None:
    """With valid arguments, every operator's results and mutated arguments match the CPU."""

    for op in ops.OPERATIONS:
        here = typical(op)
        there = {name: moved(value, device) for name, value in typical(op).items()}
        want, got = ([getattr(ops, op)(**values), *values.values()] for values in (here, there))
        torch.testing.assert_close(
            got, want, rtol=1e-5, atol=1e-5, check_device=False, msg=lambda text: f"{op}: {text}"
        )


def check_graph_capture(device: str = "cuda") -> None:
    """A captured call replays with the current values of its inputs, including the RNG state."""
    case = Case((256,), 512, 384, (16, 8), 0.25)
    args = arguments(case, torch.bfloat16, torch.float32, device=device)
    stream = torch.cuda.Stream(device)
    stream.wait_stream(torch.cuda.current_stream(device))
    sums, stats = (
        [torch.zeros_like(a, dtype=torch.float32) for a in args.A],
        torch.zeros(8, dtype=torch.float64, device=device),
    )
    with torch.cuda.stream(stream):
        run(ops, args, True)
    torch.cuda.current_stream(device).wait_stream(stream)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        captured = run(ops, args, True)
        ops.sideband_accumulate_(sums, stats, captured[2 : 2 + len(args.A)])
    with torch.no_grad():
        args.x.copy_(torch.randn_like(args.x))
        args.rng.add_(1)
    graph.replay()
    torch.cuda.synchronize(device)
    for got, want in zip(captured, run(ops, args, True)):
        assert torch.equal(got, want)
    assert stats[0] == 1


def check_streams_and_devices(device: str = "cuda") -> None:
    """Run on a non-default stream, and on every device while another one is current."""
    for index in range(torch.cuda.device_count()):
        args = arguments(Case((300,), 256, 200, (16,)), torch.bfloat16, torch.bfloat16, device=f"cuda:{index}")
        want = run(reference, args, True)
        with torch.cuda.stream(torch.cuda.Stream(index)):
            got = run(ops, args, True)
        torch.cuda.synchronize(index)
        for a, b in zip(got, want):
            assert a.device.index == index and relative_error(a, b) < 2e-2


def check_errors(device: str = "cuda") -> None:
    args = arguments(Case((4,), 8, 8, (2,)), torch.float32, torch.float32, device=device)

    def sentence(call) -> str:
        try:
            call()
        except RuntimeError as error:
            return str(error)
        raise AssertionError("no error")

    with torch.no_grad():
        text = sentence(lambda: ops.lora_shrink(args.x, [a.cpu() for a in args.A]))
        assert "A[0] is on cpu but x is on cuda:0" in text, text
        text = sentence(lambda: ops.lora_shrink(args.x, [a.double() for a in args.A]))
        assert "float64 adapters under float32" in text, text
        text = sentence(lambda: ops.lora_shrink(args.x, args.A, 0.5, torch.tensor([1, 2])))
        assert "rng is on cpu" in text, text
        # Running out of memory raises an error, and the next call succeeds.
        free, _ = torch.cuda.mem_get_info()
        huge = torch.empty(1, dtype=torch.bfloat16, device=device).expand(free // 2 + 2**30, 1)
        text = sentence(lambda: ops.lora_shrink(huge, [torch.ones(64, 1, dtype=torch.bfloat16, device=device)]))
        assert text.startswith("lora_shrink: CUDA out of memory"), text
        assert ops.lora_shrink(args.x, args.A).isfinite().all()


CHECKS = {name.removeprefix("check_"): check for name, check in dict(globals()).items() if name.startswith("check_")}
