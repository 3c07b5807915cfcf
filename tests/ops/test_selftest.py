"""The kernel self-test detects faults, falls back to PEFT, and has no side effects in any mode."""

from __future__ import annotations

import _thread
import contextlib
import math
import multiprocessing
import os
import threading
import time
import types
import warnings

import pytest
import torch
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.fx.experimental.proxy_tensor import make_fx
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

from support import fork_worker
from support.peft_models import lora_model
from tsugi_kpool import ops, reference, use_backend
from tsugi_kpool.backend.core import calls
from tsugi_kpool.ops import selftest, selftest_cases, selftest_families
from tsugi_kpool.ops.selftest_cases import Verdict

pytestmark = pytest.mark.long("runs the self-test many times")

CPU = torch.device("cpu")


@pytest.fixture(autouse=True)
def fresh_state(monkeypatch):
    monkeypatch.setattr(selftest, "_faults", {})
    monkeypatch.setattr(selftest, "_backoffs", {})
    calls.warned.clear()


@pytest.fixture(autouse=True)
def replaceable_operators(monkeypatch):
    """Make the self-test call the functions that the layers call, so that one patch breaks both."""
    monkeypatch.setattr(selftest_cases, "OPERATORS", ops)


def patch(monkeypatch, name, wrong, module=ops):
    """Make an operator return ``wrong(result)``."""
    right = getattr(module, name)
    monkeypatch.setattr(module, name, lambda *args: wrong(right(*args)))


def failing(error):
    def fail(*args):
        raise error

    return fail


# ---- kernel faults ---------------------------------------------------------------------------------------------------


def test_passes_on_this_cpu():
    assert selftest.fault("cpu") is None
    assert selftest._faults == {"cpu": None}
    exact = selftest_cases.Dtypes(torch.float64, torch.float64, 1e-12)
    for size, ranks in (
        (selftest_cases.SMALL, selftest_cases.RANKS[0]),
        (selftest_cases.LARGE, selftest_cases.RANKS[-1]),
    ):
        for dropout_p in (selftest_cases.DROPOUT, 0.0):
            assert selftest_cases.Layer(CPU, size, ranks, dropout_p).error(ops, exact) < exact.limit


def first_of(change):
    return lambda gradients: ([change(gradients[0][0]), *gradients[0][1:]], *gradients[1:])


WRONG = {
    "y": ("lora_linear", lambda y: y * 1.01, "float32 with float32 adapters differ from torch's result by 1.0e-02"),
    "y of experts": (
        "lora_experts",
        lambda y: y * 1.01,
        "float32 with float32 adapters differ from torch's result by 1.0e-02",
    ),
    "NaN": ("lora_linear", lambda y: y * float("nan"), "differ from torch's result by nan"),
    "dx": ("lora_backward", lambda g: (g[0] * 1.1, *g[1:]), "by 1.0e-01"),
    "dA": ("lora_backward", lambda g: (g[0], [g[1][0] * 1.1, *g[1][1:]], g[2]), "by 1.0e-01"),
    "dB": ("lora_backward", lambda g: (g[0], g[1], [*g[2][:-1], g[2][-1].roll(1, 0)]), "by 1"),
}


@pytest.mark.parametrize("what", WRONG)
def test_wrong_result_falls_back_to_peft(monkeypatch, what):
    name, wrong, message = WRONG[what]
    model = lora_model()
    x = torch.randn(3, 12)
    expected = model(x)
    patch(monkeypatch, name, wrong)
    with pytest.warns(UserWarning, match=f"the kernels give wrong results on cpu: .*{message}"):
        with use_backend(model) as report:
            assert torch.equal(model(x), expected)
    assert report.fast_calls == 0 and not report.accelerated


def test_kernel_error_is_cached(monkeypatch):
    monkeypatch.setattr(ops, "lora_linear", failing(RuntimeError("lora_linear: built for sm_80, the device is sm_75")))
    message = "the kernels fail on cpu (float32 with float32 adapters): lora_linear: built for sm_80, the device is"
    found = selftest.fault("cpu")
    assert found.startswith(message)
    monkeypatch.setattr(selftest_families, "run_selftest", failing(AssertionError("tried again")))
    assert selftest.fault("cpu") == found == selftest.lasting_fault("cpu")


def test_first_call_may_be_compiled(monkeypatch):
    model, x = lora_model(), torch.randn(3, 12)
    expected = model(x)
    with use_backend(model) as report:
        selftest._faults.clear()  # as after model.to(device)
        result = torch.compile(model, backend="eager", fullgraph=True)(x)
        assert selftest._faults == {"cpu": None}
        torch.testing.assert_close(result, expected)
        selftest._faults.clear()
        torch.compiler.reset()
        patch(monkeypatch, "lora_linear", lambda y: y * 1.01)
        assert torch.equal(torch.compile(model, backend="eager")(x), expected)
    assert report.fast_calls == 0


# ---- transient failures ----------------------------------------------------------------------------------------------

TRANSIENT = {
    "out of memory on a GPU": (ops, "lora_shrink", torch.OutOfMemoryError("tried to allocate 2 MiB"), "2 MiB"),
    "out of memory on the CPU": (
        ops,
        "lora_linear",
        RuntimeError("DefaultCPUAllocator: can't allocate memory: you tried to allocate 99 bytes."),
        "99 bytes",
    ),
    "no memory in Python": (ops, "lora_linear", MemoryError("none left"), "MemoryError: none left"),
    "a warning that is an error": (ops, "lora_linear", UserWarning("as filtered"), "UserWarning: as filtered"),
}


@pytest.mark.parametrize("what", TRANSIENT)
def test_transient_failure_is_not_cached(monkeypatch, what):
    module, name, error, cause = TRANSIENT[what]
    model = lora_model()
    x = torch.randn(3, 12)
    expected = model(x)
    monkeypatch.setattr(selftest, "_FIRST_BACKOFF_S", 0.0)
    with monkeypatch.context() as patched:
        patched.setattr(module, name, failing(error))
        report = use_backend(model)
        with pytest.warns(UserWarning, match=f"the self-test could not run on cpu: .*{cause}"):
            assert torch.equal(model(x), expected)
        assert report.fast_calls == 0 and selftest._faults == {}
    # The same layers are accelerated once the failure has passed.
    torch.testing.assert_close(model(x), expected)
    assert report.fast_calls == 2 and selftest._faults == {"cpu": None}


def test_retries_use_exponential_backoff(monkeypatch):
    now, tries = [0.0], []

    def fail(device):
        tries.append(now[0])
        return selftest_cases.inconclusive(device, "no memory")

    monkeypatch.setattr(selftest, "time", types.SimpleNamespace(monotonic=lambda: now[0], sleep=time.sleep))
    monkeypatch.setattr(selftest_families, "run_selftest", fail)
    model = lora_model()
    with pytest.warns(UserWarning, match="could not run on cpu: no memory"), use_backend(model) as report:
        for quarter in range(64):
            now[0] = quarter / 4
            model(torch.ones(3, 12))
    assert tries == [0.0, 1.0, 3.0, 7.0, 15.0] and report.fast_calls == 0


@pytest.mark.parametrize("broken", [failing(RuntimeError("does not have a deterministic implementation")), "inexact"])
def test_failure_shared_with_torch_is_transient(monkeypatch, broken):
    for module in (ops, reference):
        if broken == "inexact":  # like a reduced-precision matmul, which leaves float64 exact
            patch(monkeypatch, "lora_linear", lambda y: y if y.dtype is torch.float64 else y * 1.1, module)
        else:
            right = reference.lora_linear
            only_exact = lambda x, *args: right(x, *args) if x.dtype is torch.float64 else broken()  # noqa: E731
            monkeypatch.setattr(module, "lora_linear", only_exact)
    found = selftest.fault("cpu")
    assert found.startswith("the self-test could not run on cpu: plain torch ") and "also" in found
    assert selftest._faults == {} and selftest.lasting_fault("cpu") is None


def test_keyboard_interrupt_propagates(monkeypatch):
    monkeypatch.setattr(ops, "lora_linear", failing(KeyboardInterrupt()))
    with pytest.raises(KeyboardInterrupt):
        selftest.fault("cpu")
    monkeypatch.setattr(threading.Thread, "join", failing(KeyboardInterrupt()))  # Ctrl-C during the join
    with pytest.raises(KeyboardInterrupt):
        selftest.fault("cpu")
    assert selftest._faults == {}


def test_thread_start_failure_is_transient(monkeypatch):
    monkeypatch.setattr(threading.Thread, "start", failing(RuntimeError("can't start new thread")))
    assert selftest.fault("cpu") == "the self-test could not run on cpu: can't start new thread"
    assert selftest._faults == {}


@pytest.mark.parametrize("float32_adapters", [False, True])
@pytest.mark.parametrize("ranks", selftest_cases.RANKS)
def test_gpu_cases_wrap_the_ring_buffers(ranks, float32_adapters):
    """The self-test plans for few multiprocessors, however many the GPU has."""
    rows, inputs, outputs = selftest_cases.LARGE
    launched = ops.native.kernel_launches(
        rows, inputs, outputs, list(ranks), 0.0, float32_adapters, selftest_cases.MULTIPROCESSORS, 228 * 1024
    )
    steps = {"shrink": -(-inputs // 64), "dy_pass": -(-rows // 64), "x_pass": -(-rows // 64)}
    per_block = {
        stem: math.ceil(n / grid[2]) for name, grid, _ in launched for stem, n in steps.items() if stem in name
    }
    assert len(per_block) == 3 and min(per_block.values()) > 4  # the pipeline depth


# ---- modes of the caller ---------------------------------------------------------------------------------------------


@contextlib.contextmanager
def setting(read, write, value):
    before = read()
    write(value)
    try:
        yield
    finally:
        write(before)


class Failing:
    """A user's mode that fails on every call."""

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        raise AssertionError(f"{func} reached the caller's mode")

    __torch_function__ = __torch_dispatch__


class FailingDispatch(Failing, TorchDispatchMode):
    pass


class FailingFunction(Failing, TorchFunctionMode):
    pass


def unexpected(tensor):
    raise AssertionError("the self-test saved a tensor")


def default_device(device):
    return setting(lambda: None, torch.set_default_device, device)


MODES = {
    "fake tensors": lambda: FakeTensorMode(allow_non_fake_inputs=False),
    "inference mode": torch.inference_mode,
    "no grad": torch.no_grad,
    "autocast": lambda: torch.autocast("cpu", torch.bfloat16),
    "device context": lambda: torch.device("meta"),
    "default device": lambda: default_device("meta"),
    "default dtype": lambda: setting(torch.get_default_dtype, torch.set_default_dtype, torch.bfloat16),
    "deterministic": lambda: setting(
        torch.are_deterministic_algorithms_enabled, torch.use_deterministic_algorithms, True
    ),
    "low precision": lambda: setting(torch.get_float32_matmul_precision, torch.set_float32_matmul_precision, "medium"),
    "anomaly mode": lambda: torch.autograd.set_detect_anomaly(True),
    "dispatch mode": FailingDispatch,
    "function mode": FailingFunction,
    "saved tensors": lambda: torch.autograd.graph.saved_tensors_hooks(unexpected, unexpected),
    "saved tensors off": lambda: torch.autograd.graph.disable_saved_tensors_hooks("none here"),
    "forward-mode level": torch.autograd.forward_ad.dual_level,
    "no torch function": torch._C.DisableTorchFunction,
}


@pytest.mark.parametrize("mode", MODES)
def test_isolated_from_caller_modes(mode):
    generator = torch.get_rng_state()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore" if mode == "anomaly mode" else "error")
        with MODES[mode]():
            found = selftest.fault("cpu")
            grad, inference = torch.is_grad_enabled(), torch.is_inference_mode_enabled()
    assert (found, selftest._faults) == (None, {"cpu": None})
    assert (grad, inference) == (mode not in ("inference mode", "no grad"), mode == "inference mode")
    assert torch.equal(generator, torch.get_rng_state())


def calling(found):
    """Return a function that triggers the self-test while it is transformed or traced."""

    def function(x):
        found.append(selftest.fault("cpu"))
        return x.sin().sum(-1)

    return function


class Module(torch.nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return self.function(x)


TRANSFORMS = {
    "vmap": lambda f, x: torch.vmap(f)(x),
    "grad": lambda f, x: torch.func.grad(lambda y: f(y).sum())(x),
    "jvp": lambda f, x: torch.func.jvp(f, (x,), (x,)),
    "vjp of vmap": lambda f, x: torch.func.vjp(torch.vmap(f), x),
    "functionalize": lambda f, x: torch.func.functionalize(f)(x),
    "make_fx": lambda f, x: make_fx(f)(x),
    "make_fx, symbolic": lambda f, x: make_fx(f, tracing_mode="symbolic")(x),
    "jit.trace": lambda f, x: torch.jit.trace(f, x, check_trace=False),
    "export": lambda f, x: torch.export.export(Module(f), (x,), strict=False),
    "checkpoint": lambda f, x: torch.utils.checkpoint.checkpoint(f, x, use_reentrant=False),
}
if not hasattr(torch.jit, "trace"):  # as in torch 2.16
    del TRANSFORMS["jit.trace"]


@pytest.mark.parametrize("transform", TRANSFORMS)
def test_isolated_from_transforms_and_tracing(transform):
    found = []
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch.jit.trace is deprecated
        TRANSFORMS[transform](calling(found), torch.randn(3, 4))
    assert found and set(found) == {None} and selftest._faults == {"cpu": None}


def test_absent_from_traced_graph():
    traced = make_fx(calling([]))(torch.randn(3, 4))
    assert [node.name for node in traced.graph.nodes] == ["x_1", "sin", "sum_1", "output"]


def test_absent_from_profile():
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
        calling([])(torch.randn(3, 4))
    names = {event.key for event in profile.key_averages()}
    assert "aten::sin" in names and not [name for name in names if "tsugi" in name or "linear" in name]


@pytest.mark.parametrize("mode", ["fake tensors", "device context", "default device", "default dtype"])
def test_backend_enabled_in_a_mode_stays_enabled(mode):
    x = torch.randn(3, 12)
    model = lora_model()
    expected = model(x)
    with MODES[mode]():
        report = use_backend(model, "tsugi")
    assert torch.equal(model(x), expected) or torch.allclose(model(x), expected, atol=1e-5)
    assert report.fast_calls >= 2 and not report.fallback_calls


def test_first_call_under_fake_tensors():
    x = torch.randn(3, 12)
    model = lora_model()
    with pytest.warns(UserWarning, match="the input is not a plain strided tensor"):
        with FakeTensorMode(allow_non_fake_inputs=True) as mode:
            use_backend(model)
            assert model(mode.from_tensor(x)).shape == (3, 7)
    assert use_backend(model, "tsugi").accelerated and model(x).shape == (3, 7)


def test_concurrent_first_calls_agree(monkeypatch):
    barrier, found = threading.Barrier(4), []
    right = selftest_families.run_selftest

    def slow(device):
        verdict = right(device)
        barrier.wait(60)  # no thread finishes before all have started
        return verdict

    monkeypatch.setattr(selftest_families, "run_selftest", slow)
    patch(monkeypatch, "lora_linear", lambda y: y * 1.01)
    callers = [threading.Thread(target=lambda: found.append(selftest.fault("cpu"))) for _ in range(4)]
    for caller in callers:
        caller.start()
    for caller in callers:
        caller.join()
    assert len(found) == 4 and len(set(found)) == 1 and "wrong results on cpu" in found[0]


# ---- processes forked later ------------------------------------------------------------------------------------------


def ids():
    return set(os.listdir("/proc/self/task"))


def test_waits_for_its_own_threads(monkeypatch):
    started = []

    def try_and_leave_a_thread_behind(device):
        _thread.start_new_thread(time.sleep, (0.5,))  # never joined, like OpenMP's threads
        started.extend(ids() - before)
        return Verdict(None, lasting=True)

    monkeypatch.setattr(selftest_families, "run_selftest", try_and_leave_a_thread_behind)
    before = ids()
    assert selftest.fault("cpu") is None
    assert len(started) >= 2 and not ids() & set(started)


def test_does_not_wait_for_unrelated_threads(monkeypatch):
    """Also checks that the wait for a persistent thread is bounded."""
    monkeypatch.setattr(selftest, "_WAIT_S", 0.2)
    begun, over, waited_for = threading.Event(), threading.Event(), []
    is_running = selftest._is_running
    monkeypatch.setattr(selftest, "_is_running", lambda name: waited_for.append(is_running(name)) or waited_for[-1])

    def fault_while_started(by_whom):
        def run(device):
            if by_whom == "the self-test":
                _thread.start_new_thread(over.wait, (60,))
            begun.set()
            assert other.is_set() or other.wait(60)
            return Verdict(None, lasting=True)

        monkeypatch.setattr(selftest_families, "run_selftest", run)
        selftest._faults.clear()
        waited_for.clear()
        assert selftest.fault("cpu") is None
        return waited_for[-1]

    other = threading.Event()

    def another() -> None:
        begun.wait(60)
        _thread.start_new_thread(over.wait, (60,))
        other.set()

    helper = threading.Thread(target=another)
    helper.start()
    try:
        assert not fault_while_started("another")
        assert fault_while_started("the self-test")
    finally:
        over.set()
        helper.join()


def test_processes_forked_after_use_backend_do_not_hang():
    context = multiprocessing.get_context("forkserver")
    ours, theirs = context.Pipe()
    process = context.Process(target=fork_worker.use_then_fork, args=(theirs,))
    process.start()
    try:
        assert ours.poll(240), "no answer"
        result = ours.recv()
    finally:
        process.kill()
        process.join()
    assert (result["accelerated"], result["generator"], result["threads left"]) == (1, True, 0)
    assert result["fork before"] == pytest.approx(result["here"], rel=1e-5), "the test itself started threads"
    assert result["forks"] == pytest.approx([result["here"]] * fork_worker.ROUNDS, rel=1e-5)
    assert result["grandchild"] == pytest.approx(result["here"], rel=1e-5)
    assert result["loader"] == pytest.approx([result["here"]] * 2, rel=1e-5)
