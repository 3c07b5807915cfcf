"""A training pass that returns only its cross entropy multiplies by the frozen weights in int8, where that pays."""

import contextlib
import re

import bitsandbytes as bnb
import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode

from gpu_steps import (
    HALF,
    IS_T4,
    LEAN,
    Step,
    batch_of,
    int8_at_any_size,
    loss_and_gradients,
    on_device_only,
    on_gpu,
    once_as,
    paths_of_a_real_model,
    worst_error,
)
from graph_steps import Pair, chat_batch, loss_of, one_step, replays
from observed import IS_STAND_IN, calls, has_called
from support.nf4 import to_nf4
from support.stand_in import int8_formulas
from tsugi_kpool import check_backend, use_backend
from tsugi_kpool.backend.frozen import base_layer, gpu_int8
from tsugi_kpool.backend.rewrites import int8_forward
from tsugi_kpool.backend.rewrites.graphs import capture, state
from tsugi_kpool.ops import autograd, int8_matmul, lora, selftest, selftest_families, selftest_int8, selftest_times
from tsugi_kpool.ops.frozen import Dense, Stored
from tsugi_kpool.ops.int8 import OnGpu
from tsugi_kpool.ops.int8_matmul import LowRank, Projection

pytestmark = once_as(75, 80)
#: For the tests that do not depend on the matmul, which is cuBLASLt's on a T4.
once = once_as(80)
GPU = torch.device("cuda", 0)
#: Every projection is a multiple of 64 wide.
SMALL = dict(num_hidden_layers=1, num_attention_heads=4, num_key_value_heads=4)


@pytest.fixture(autouse=True)
def int8_pays_at_any_size(request):
    is_of_sizes = "each_size" in request.node.name
    with paths_of_a_real_model(), contextlib.nullcontext() if is_of_sizes else int8_at_any_size():
        yield


@contextlib.contextmanager
def int8_calls():
    """Collect the input, the decision and the direction of each layer's matmul in int8."""
    found = []

    def record(op, *args, **options):
        if op in (int8_matmul.project, int8_matmul.input_gradient):
            is_backward = op is int8_matmul.input_gradient
            found.extend([(args[0].detach().flatten(0, -2), args[2], is_backward)] * (is_backward or len(args[1])))
        return op(*args, **options)

    autograd.interceptors.append(record)
    try:
        yield found
    finally:
        autograd.interceptors.remove(record)


def directions(found):
    """Return the numbers of forward and of backward matmuls."""
    return tuple(sum(is_backward == wanted for *_, is_backward in found) for wanted in (False, True))


# ---- whole steps -----------------------------------------------------------------------------------------------------

STEPS = {
    "dense": Step(fields=SMALL),
    "NF4 with checkpointing": Step(fields=SMALL, weights="nf4", checkpointing="plain"),
    "kbit with dropout": Step(fields=SMALL, weights="kbit", lora=dict(lora_dropout=0.1)),
    "reentrant with dropout": Step(fields=SMALL, checkpointing="reentrant", lora=dict(lora_dropout=0.1)),
    "reentrant in 16 bits": Step(fields=SMALL, checkpointing="reentrant", adapter_dtype=HALF, autocast=False),
    "GGUF": Step(fields=SMALL, weights=("Q8_0", "Q4_0", "MXFP4", "Q5_1")),
    "biases and prefixes": Step("qwen2", fields=SMALL, rows="prefixes"),
    "rank 64": Step(fields=SMALL, lora=dict(r=64)),
    "without autocast": Step("qwen2", fields=SMALL, autocast=False),
    "NF4 with trained biases": Step(fields=SMALL, weights="nf4", lora=dict(lora_bias=True)),
    "float16": Step("qwen3", fields=SMALL, dtype=torch.float16, autocast=torch.float16, rows="documents"),
    "padded": Step("gemma3_text", fields=SMALL, options=dict(logits=False, packing=False)),
    "joined projections": Step("phi3", fields=SMALL),
    "adapters on q and v": Step("qwen2", fields=SMALL, lora=dict(target_modules=["q_proj", "v_proj"])),
    "kbit with an adapter on o": Step(fields=SMALL, weights="kbit", lora=dict(target_modules=["o_proj"])),
    "GGUF with an adapter on up": Step(
        fields=SMALL | dict(num_hidden_layers=2), weights=("Q8_0",), lora=dict(target_modules=["up_proj"])
    ),
    "rank 6": Step(fields=SMALL, lora=dict(r=6)),
    "dropped products": Step(fields=SMALL, is_large=True, lora=dict(lora_dropout=0.1)),
    "MLP in slices": Step(fields=SMALL, checkpointing="plain", is_large=True),
}


@pytest.mark.sample(1)
@pytest.mark.parametrize("name", STEPS)
def test_a_step_in_int8_is_close_to_one_in_16_bits_and_never_waits(name):
    step = STEPS[name]
    model, batch = step.models()[0], batch_of(step.rows)
    of_peft = loss_and_gradients(model, batch, step.autocast)
    with paths_of_a_real_model(step.is_large):
        use_backend(model, **step.options, int8="off", graphs=False)
        wanted = loss_and_gradients(model, batch, step.autocast)
        waits = calls.waits_in_mid_step()
        assert not has_called("int8")

        use_backend(model, "peft")  # for new counters
        report = use_backend(model, **step.options, int8="auto", graphs=False)
        loss_and_gradients(model, batch, step.autocast)  # which runs the probe
        with int8_calls() as found:
            ours = loss_and_gradients(model, batch, step.autocast)

    ((int8, reason),) = report.precisions
    assert int8 == "all" and re.search(r"in (\d+) of \1 layers .* by \d\.\d\d millinats", reason), reason
    assert f"int8: all, because {reason} (x2)" in str(report)
    assert {route.endswith("with int8") for route in re.search("routes: (.*)", str(report))[1].split(", ")} == {True}
    assert min(directions(found)) >= 3 and calls.waits_in_mid_step() <= waits
    assert 0.005 < worst_error(ours, wanted) < 0.12
    assert "lora_dropout" in step.lora or worst_error(ours, of_peft) < 0.12  # PEFT draws other masks


@once
def test_several_adapters_with_row_weights_share_the_epilogue():
    x, weight = (torch.randn(rows, 64, dtype=HALF, device=GPU) for rows in (40, 128))
    A, B = (
        [torch.randn(shape, device=GPU) for shape in shapes] for shapes in ([(4, 64), (8, 64)], [(128, 4), (128, 8)])
    )
    row_weights, scalings = torch.rand(40, 2, device=GPU), [0.5, -0.25]
    how = OnGpu(int8_matmul.TILES[0], True, torch.ones(64, dtype=torch.bfloat16, device=GPU), torch.arange(1).cuda())

    layer = lora.Layer(A, B, scalings, row_weights=row_weights, weight=Dense(weight), on_gpu=how)
    terms = (
        own[:, None] * scaling * x.float() @ a.T @ b.T for a, b, scaling, own in zip(A, B, scalings, row_weights.T)
    )
    assert worst_error(lora.compute(x, lora.Group(lora.KERNELS, [layer])), [x @ weight.T + sum(terms)]) < 0.02


def test_the_projections_of_one_input_share_a_matmul_and_the_activation_writes_its_operands():
    model = Step(fields=SMALL).models()[0]
    use_backend(model, **LEAN, graphs=False)
    for _ in range(2):
        loss_and_gradients(model, batch_of())

    # The first layer's input needs no gradient. A column is measured and then written.
    launches = {name.split("_")[2]: count for name, count in calls.counts().items() if "tsugi_int8" in name}
    has_warpgroups = torch.cuda.get_device_capability() in selftest_int8.HOPPERS
    matmul = "scale" if IS_T4 else "hopper" if has_warpgroups else "matmul"
    assert launches == {"rows": (3 + 7) + 2, "gated": 2, "columns": 2 * 4, matmul: 4 + 4}
    assert not has_called("lora_expand")


@once
def test_a_prepared_operand_serves_only_unchanged_values():
    gate, up, weight = (torch.randn(64, 64, dtype=HALF, device=GPU) for _ in range(3))
    how = OnGpu(int8_matmul.CUBLAS, True, None, None)
    d_gate, d_up = int8_matmul.gated_backward(up, gate, up, 0)
    for grad in (d_up.T, d_gate.mul_(2), d_up):
        assert worst_error([int8_matmul.input_gradient(grad, Dense(weight), how, None)], [grad @ weight]) < 0.03


@once
@pytest.mark.sample(1)
@pytest.mark.parametrize("rows", ["right", "left", "documents"])
def test_the_first_tokens_are_exact(rows):
    model, batch = Step(fields=SMALL).models()[0], batch_of(rows)
    batch["input_ids"][batch["input_ids"] == 5] = 6
    is_first = batch["position_ids"] == 0 if rows == "documents" else batch["attention_mask"].cumsum(1) == 1
    is_first &= batch["labels"] >= 0
    batch["input_ids"][is_first], batch["labels"][is_first] = 5, -100

    use_backend(model, **LEAN)
    with int8_calls() as found:
        loss_and_gradients(model, batch)
    x, how, _ = found[0]
    (exact,) = x[how.exact_rows].unique(dim=0)
    assert (x == exact).all(1).sum() == len(how.exact_rows)

    weight, _ = gpu_int8.weight_of_layer(model.get_base_model().model.layers[0].self_attn.q_proj.base_layer)
    (y,) = int8_matmul.project(x, [Projection(weight, 64)], how)
    assert y[how.exact_rows].equal(weight.forward(x[how.exact_rows]))


@once
@pytest.mark.parametrize("weights", [pytest.param("dense", marks=pytest.mark.exhaustive), ("Q8_0",)])
def test_a_model_that_has_trained_on_the_cpu_uses_int8_after_a_move(weights):
    """``Trainer`` moves a model whose frozen layers are already accelerated for the CPU."""
    model = Step(fields=SMALL | dict(hidden_size=256, intermediate_size=256), weights=weights).models()[0].cpu()
    use_backend(model, **LEAN)
    loss_and_gradients(model, batch_of(), autocast=False)
    assert directions_of(model.cuda()) == (7, 4)


def test_an_overflow_reaches_the_gradients():
    model = Step(fields=SMALL, dtype=torch.float16).models()[0]
    use_backend(model, **LEAN)
    (loss_of(model, chat_batch(0), torch.float16) * 2.0**30).backward()
    of_query = model.get_base_model().model.layers[0].self_attn.q_proj.lora_B["default"].weight.grad
    assert has_called("int8_columns") and not of_query.isfinite().all()


# ---- decisions -------------------------------------------------------------------------------------------------------


def directions_of(model, loss=loss_of):
    with int8_calls() as found:
        loss(model, chat_batch(0)).backward()
    torch.cuda.synchronize()
    return directions(found)


@once
@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("options", "bound", "wanted"),
    [
        (LEAN | dict(int8="backward"), 5.0, (0, 4)),
        (LEAN | dict(int8="auto"), 1e-9, (0, 4)),
        (LEAN | dict(int8="all"), 1e-9, (7, 4)),
        (dict(packing=True, int8="all"), 5.0, (0, 0)),
    ],
)
def test_the_option_and_the_bound_choose_the_directions(options, bound, wanted, monkeypatch):
    monkeypatch.setattr(int8_forward, "BOUND", bound)
    model = Step(fields=SMALL).models()[0]
    use_backend(model, **options)
    assert directions_of(model) == wanted


LOSSES = {
    "the loss is not a cross entropy": lambda model, batch: -loss_of(model, batch),
    "the loss may compare several passes": lambda model, batch: loss_of(model, batch) - loss_of(model, chat_batch(1)),
}


@once
@pytest.mark.sample(1)
@pytest.mark.parametrize("reason", LOSSES)
def test_another_loss_ends_int8_from_the_next_pass_on(reason):
    model = Step(fields=SMALL).models()[0]
    report = use_backend(model, **LEAN, graphs=False)
    directions_of(model, LOSSES[reason])
    assert directions_of(model) == (0, 0) and ("off", reason) in report.precisions


@once
def test_a_model_that_cannot_be_probed_stays_in_16_bits():
    model = Step(fields=SMALL).models()[0]
    model.get_base_model().model.norm.register_forward_hook(lambda *_: None)
    report = use_backend(model, **LEAN)
    assert directions_of(model) == (0, 0)
    ((int8, reason),) = report.precisions
    assert int8 == "off" and "has a hook" in reason


@once
def test_a_dispatch_mode_keeps_16_bits():
    model = Step(fields=SMALL).models()[0]
    use_backend(model, **LEAN)
    with FlopCounterMode(display=False):
        assert directions_of(model) == (0, 0)
    assert directions_of(model) == (7, 4)


def test_the_self_test_chooses_the_method_at_each_size(monkeypatch):
    methods = selftest_int8.methods_on(GPU)

    def times(device, is_quantized, width, tokens):
        best = 0.5 if width * tokens >= (2**20 if is_quantized else 2**22) else 0.9
        return [*[1.1 * best] * (len(methods) - 1), best, 1.0]

    monkeypatch.setattr(selftest_int8, "_time", times)
    monkeypatch.setattr(selftest, "_slower", {(GPU, path): "" for path in selftest_int8.slower_paths(GPU)})
    calls_and_methods = {
        (4000, 4096, 1024, False): methods[-1],
        (2047, 4096, 1024, False): None,
        (600, 4096, 1024, True): methods[-1],
        (9000, 960, 960, True): None,
        (9000, 4096, 4100, True): None,
        (2**20, 4096, 4096, True): None,
    }
    assert {call: gpu_int8.method_for(GPU, *call) for call in calls_and_methods} == calls_and_methods


@pytest.mark.sample(1)
@pytest.mark.parametrize("is_quantized", [False, True])
def test_the_self_test_times_each_method_and_16_bits(is_quantized, monkeypatch):
    monkeypatch.setattr(selftest_times, "_ROUNDS", 1)
    seconds = selftest_int8._time(GPU, is_quantized, 256, 32)
    assert len(seconds) == len(selftest_int8.methods_on(GPU)) + 1 and all(0 < each < 1 for each in seconds)
    assert has_called("int8_rows_blocks") == is_quantized


# ---- faults ----------------------------------------------------------------------------------------------------------

FAULTS = {
    "rows": lambda name, args: name == "_int8_operand_" and not args[3] and args[1].mul_(1.1) is not None,
    "columns": lambda name, args: name == "_int8_operand_" and args[3] and args[1].mul_(1.1) is not None,
    "matmul": lambda name, args: name in ("_int8_matmul_", "_int8_scale_") and args[0][0].mul_(1.1) is not None,
    "gated": lambda name, args: name == "_int8_gated_" and args[2].mul_(1.1) is not None,
}


def with_fault(fault, monkeypatch):
    def native(op, *args):
        op(*args)
        FAULTS[fault](op._opname, args)

    monkeypatch.setattr(int8_matmul, "native", native)


@pytest.mark.sample(1)
@pytest.mark.parametrize("fault", FAULTS)
def test_the_self_test_notices_a_fault_of_a_tenth(fault, monkeypatch):
    case = [*selftest_families.CASES["int8"](GPU)][-(fault == "gated")]
    assert case.error(case.ours, GPU) < case.limit / 1.5
    with_fault(fault, monkeypatch)
    monkeypatch.setitem(selftest_families.CASES, "int8", lambda _: [case])
    assert "int8 kernels give wrong results" in selftest_families._check_results(GPU, "int8").fault


@once
@pytest.mark.sample(1, of="faults of int8 in a step")
@pytest.mark.parametrize("fault", [None, *FAULTS])
def test_check_backend_notices_a_fault_of_a_tenth(fault, monkeypatch):
    model = Step(fields=SMALL).models()[0]
    use_backend(model, **LEAN, int8="all")
    if fault:
        with_fault(fault, monkeypatch)
    with torch.autocast("cuda", HALF):
        check = check_backend(model, on_gpu(chat_batch(0)))
    (worst,) = (each for each in check.further if each.subject == "worst int8 GEMM")
    assert check.agrees == (fault is None) == (worst.difference < 0.03)


@once
@pytest.mark.sample(1, of="faults of int8 in a step")
def test_check_backend_notices_a_fault_of_a_tenth_in_the_epilogue(monkeypatch):
    def native(op, *args):
        is_matmul = op._opname == "_int8_matmul_"
        op(*args[:-2], [1.1 * each for each in args[-2]], args[-1]) if is_matmul else op(*args)

    model = Step(fields=SMALL).models()[0]
    use_backend(model, **LEAN, int8="all")
    monkeypatch.setattr(int8_matmul, "native", native)
    with torch.autocast("cuda", HALF):
        check = check_backend(model, on_gpu(chat_batch(0)))
    (worst,) = (each for each in check.further if each.subject == "worst bias and adapter of an int8 GEMM")
    assert not check.agrees and worst.difference > 0.09


# ---- operands --------------------------------------------------------------------------------------------------------


@once
@pytest.mark.sample(1)
@pytest.mark.parametrize(("kind", "is_nested", "block"), [("nf4", True, 64), ("fp4", False, 128)])
def test_the_weight_of_bitsandbytes_is_read_as_it_decodes_it(kind, is_nested, block):
    layer = torch.nn.Sequential(torch.nn.Linear(192, 128, dtype=HALF)).cuda()
    values = layer[0].weight.data
    to_nf4(layer, HALF)
    layer[0].weight.data, layer[0].weight.quant_state = bnb.functional.quantize_4bit(
        values, blocksize=block, compress_statistics=is_nested, quant_type=kind
    )

    weight = base_layer.decoded(layer[0], HALF)
    assert len(weight.stored().tensors) == (6 if is_nested else 3)
    for is_transposed in (False, True):
        sources = weight.stored(), Stored.dense(weight.decode())
        found, wanted = (int8_matmul.operand(each, is_transposed=is_transposed) for each in sources)
        assert (found.codes.view(torch.int8).int() - wanted.codes.view(torch.int8)).abs().max() <= 1
        assert torch.allclose(found.largest, wanted.largest, rtol=0.01)


@on_device_only("the executor has these cases in tests/kernels, except for the kernel of sm_90")
@once
@pytest.mark.parametrize("accumulates", [False, True])
@pytest.mark.parametrize(
    ("rows", "depth", "widths", "rank", "dtype", "adapter_dtype"),
    [
        (17, 64, [64], 4, torch.bfloat16, torch.bfloat16),
        (300, 192, [64, 320, 128], 16, torch.bfloat16, torch.float32),
        (1000, 4096, [4096], 0, torch.float16, torch.float16),
        (5000, 1088, [2048, 576], 36, torch.float16, torch.float16),
        (4300, 128, [8256], 20, torch.bfloat16, torch.float32),
    ],
)
def test_each_kernel_multiplies_any_shape(rows, depth, widths, rank, dtype, adapter_dtype, accumulates):
    x, w = (torch.randint(-127, 128, (count, depth), dtype=torch.int8, device=GPU) for count in (rows, sum(widths)))
    x_largest, w_largest = (torch.rand(len(each), device=GPU) + 1 for each in (x, w))
    bases = [torch.randn(rows if accumulates else 1, width, dtype=dtype, device=GPU) for width in widths]
    h = [torch.randn(rows, rank, dtype=adapter_dtype, device=GPU) for _ in widths]
    B = [torch.randn(width, rank, dtype=adapter_dtype, device=GPU) for width in widths]
    products = (x.double() @ w.double().T * x_largest[:, None] * w_largest / 127**2).split(widths, 1)
    wanted = [base + product + 2 * a.double() @ b.double().T for base, product, a, b in zip(bases, products, h, B)]

    operands = x_largest, w_largest, x.view(torch.uint8), w.view(torch.uint8)
    adapters = (h, B, [2.0] * len(widths)) if rank else ([], [], [])
    for method in {*selftest_int8.methods_on(GPU)} - {int8_matmul.CUBLAS}:
        out = [base.expand(rows, -1).clone() for base in bases]
        torch.ops.tsugi._int8_matmul_(out, [] if accumulates else bases, accumulates, *operands, *adapters, method)
        for found, exact in zip(out, wanted):
            assert (found - exact).abs().max() < 0.01 * exact.abs().max(), method


@once
@pytest.mark.skipif(not IS_STAND_IN, reason="the formulas read the device's memory")
def test_the_formulas_of_the_benchmark_round_as_the_kernels_do():
    x, weight, h, B = (
        torch.randn(shape, dtype=HALF, device=GPU) for shape in [(40, 128), (128, 128), (40, 8), (128, 8)]
    )
    scales = torch.rand(128, dtype=torch.bfloat16, device=GPU) + 0.5
    how = OnGpu(int8_matmul.TILES[0], True, scales, torch.tensor([0, 9], device=GPU))

    def both_passes(matmuls):
        projection = Projection(Dense(weight), 128, x[0], LowRank(h, B, 2.0))
        return [*matmuls.project(x, [projection], how), matmuls.input_gradient(x, Dense(weight), how, x.clone())]

    exact = x.float() @ weight.float().T + x[0] + 2 * h.float() @ B.float().T, x + x.float() @ weight.float()
    for by_formulas, by_kernels, wanted in zip(both_passes(int8_formulas.Formulas()), both_passes(int8_matmul), exact):
        assert worst_error([by_formulas], [by_kernels]) < worst_error([by_kernels], [wanted]) / 10


@once
@pytest.mark.parametrize(
    ("change", "words"),
    [
        (dict(rounded=torch.empty(64, 96, dtype=torch.uint8)), r"rounded is \[64, 96\]"),
        (dict(largest=torch.empty(63)), r"largest is \[63\] of float32"),
        (dict(stored=[torch.empty(64, 128)]), "stored is float32"),
        (dict(stored=[torch.empty(128, 64, dtype=HALF).T]), r"stored has strides \[1, 64\]"),
        (dict(stored=[torch.empty(8)] * 2), "stored has 2 tensors"),
        (dict(stored=[torch.empty(4096, dtype=torch.uint8), *[torch.empty(100)] * 2]), "stored.1. has 100 scales"),
        (dict(column_scales=torch.empty(128)), r"column_scales is \[128\] of float32"),
    ],
)
def test_a_wrong_argument_is_named(change, words):
    named = dict(rounded=torch.empty(64, 128, dtype=torch.uint8), largest=torch.empty(64))
    named |= dict(stored=[torch.empty(64, 128, dtype=HALF)], transposed=False, column_scales=None) | change
    given = torch.utils._pytree.tree_map_only(torch.Tensor, torch.Tensor.cuda, [*named.values()])
    with pytest.raises(RuntimeError, match=f"_int8_operand_: {words}"):
        torch.ops.tsugi._int8_operand_(*given, False, [], 0, [], [], [])


@once
@pytest.mark.parametrize(
    ("change", "words"),
    [
        (dict(out=[]), "out has 0 tensors"),
        (dict(out=[torch.empty(20, 64, dtype=HALF), torch.empty(21, 64, dtype=HALF)]), r"out is \[21, 64\]"),
        (dict(bias=[torch.empty(64, dtype=HALF)], accumulates=True), "bias has 1 tensors"),
        (dict(h=[torch.empty(20, 6)]), "h has 6 columns"),
        (dict(B=[torch.empty(64, 4, dtype=HALF)]), r"B is \[64, 4\] of bfloat16"),
        (dict(scaling=[]), r"h, B and scaling have \[1, 1, 0\] entries"),
    ],
)
def test_a_wrong_argument_of_the_matmul_is_named(change, words):
    x, w = (torch.empty(rows, 64, dtype=torch.uint8) for rows in (20, 64))
    named = dict(out=[torch.empty(20, 64, dtype=HALF)], bias=[], accumulates=False, x_largest=torch.empty(20))
    named |= dict(w_largest=torch.empty(64), x=x, w=w, h=[torch.empty(20, 4)], B=[torch.empty(64, 4)], scaling=[1.0])
    given = torch.utils._pytree.tree_map_only(torch.Tensor, torch.Tensor.cuda, [*(named | change).values()])
    with pytest.raises(RuntimeError, match=f"_int8_matmul_: {words}"):
        torch.ops.tsugi._int8_matmul_(*given, 128)


# ---- graphs ----------------------------------------------------------------------------------------------------------


@once
@pytest.mark.sample(1)
@pytest.mark.parametrize("name", ["dense", "NF4 with checkpointing", "adapters on q and v"])
def test_a_graph_replays_int8_with_the_first_tokens_of_each_batch(name):
    calls.stop()  # the profiler cannot watch a capture
    pair = Pair(STEPS[name]).captured()
    batch = chat_batch(7, lengths=(14, 23, 15))
    with int8_calls() as found:
        ours = one_step(pair.model, batch)
    assert replays(pair.report) == 2 and not found

    # Another token in 16 bits would change the later ones by int8's rounding.
    wanted = one_step(pair.eager, batch)
    use_backend(pair.eager, int8="off")
    assert worst_error(ours, wanted) < worst_error(ours, one_step(pair.eager, batch)) / 3


@once
@pytest.mark.sample(1)
@pytest.mark.parametrize("has_part", [True, False])
def test_the_end_of_int8_is_noticed_by_its_part_of_the_key(has_part, monkeypatch):
    calls.stop()
    if not has_part:
        monkeypatch.delitem(state.PARTS, "int8")
    pair = Pair(Step(fields=SMALL)).captured()
    (-loss_of(pair.model, chat_batch(7))).backward()
    torch.cuda.synchronize()

    loss_of(pair.model, chat_batch(8))
    assert replays(pair.report) == (2 if has_part else 3)


@once
def test_the_check_of_a_graph_allows_rounding_in_int8_but_no_fault_of_a_tenth():
    wanted, noise = torch.randn(2, 4096, device=GPU)
    verdicts = [
        capture.agree([each], [wanted], capture._TOLERANCE_IN_INT8) for each in (wanted + noise / 5, 1.1 * wanted)
    ]
    assert verdicts == [True, False]
