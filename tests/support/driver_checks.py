"""Checks this package's CUDA driver calls and error messages against the mock driver (tests/support/stand_in).
test_driver.py runs them in subprocesses. Order matters: nothing is loaded before the first launch."""

from __future__ import annotations

import json
import sys
import traceback
from pathlib import Path
from unittest import mock

import torch

from support.cuda_checks import readers
from support.stand_in import Driver
from tsugi_kpool import _native, ops, use_backend
from tsugi_kpool.ops import selftest, selftest_cases, selftest_families, selftest_times

driver = Driver()
NO_BINARY_FOR_GPU, UNSUPPORTED_PTX, INVALID_VALUE = 209, 222, 1


def layer(device: str = "cuda:0", inputs: int = 64, requires_grad: bool = False) -> tuple:
    """Arguments of lora_linear, with two adapters."""

    def new(*shape: int) -> torch.Tensor:
        return torch.empty(shape, device=device, dtype=torch.bfloat16)

    A = [new(8, inputs).requires_grad_(requires_grad) for _ in range(2)]
    B = [new(96, 8).requires_grad_(requires_grad) for _ in range(2)]
    return new(300, inputs), new(96, inputs), None, A, B, [1.0, 1.0]


def sentence(call) -> str:
    try:
        call()
    except RuntimeError as error:
        assert driver.contexts == 0 and driver.capture_mode == 0, (driver.contexts, driver.capture_mode)
        return str(error)
    raise AssertionError("no error")


def check_a_refused_image_names_device_driver_and_build():
    for code, words in ((NO_BINARY_FOR_GPU, "no kernel image"), (UNSUPPORTED_PTX, "unsupported toolchain")):
        driver.fail("cuLibraryLoadData", code)
        text = sentence(lambda: ops.lora_linear(*layer()))
        assert text.startswith("lora_linear: CUDA reported: loading the kernels: ") and words in text, text
        assert "cuda:0 has compute capability 9.0 and a driver for CUDA 13.0" in text, text
        assert "this build has code for sm_80, sm_90" in text and "made by CUDA 12" in text, text
    driver.fail("", 0)


def check_a_kernel_that_cannot_be_loaded_is_named_and_what_was_loaded_is_tried_again():
    driver.fail("cuKernelGetFunction", UNSUPPORTED_PTX)
    assert "tsugi_" in sentence(lambda: ops.lora_linear(*layer()))
    driver.fail("", 0)


def check_the_first_call_loads_its_kernels_once_outside_of_captures():
    calls = driver.calls_of(lambda: ops.lora_linear(*layer()))
    loads = [call for call in calls if call[0] == "cuLibraryLoadData"]
    assert all(call[1] == "1" for call in loads), "loading must not be recorded by a graph capture"
    functions = [call[1] for call in calls if call[0] == "cuKernelGetFunction"]
    assert len(set(functions)) == len(functions) > 0 and all(name.startswith("tsugi_lora_") for name in functions)
    assert driver.contexts == 0 and driver.capture_mode == 0
    # Each kernel opts in to the maximum shared memory per block, minus its static shared memory.
    limits = {call[1]: int(call[2]) for call in calls if call[0] == "cuFuncSetAttribute"}
    assert limits == dict.fromkeys(functions, 227 * 1024 - 64)
    later = {call[0] for call in driver.calls_of(lambda: ops.lora_linear(*layer()))}
    assert later == {"cuCtxPushCurrent_v2", "cuLaunchKernel", "cuCtxPopCurrent_v2"}, later


def launches(call) -> list[list[str]]:
    found = [one[1:] for one in driver.calls_of(call) if one[0] == "cuLaunchKernel"]
    assert driver.contexts == 0
    return found


def check_a_step_launches_what_is_planned_on_torchs_stream():
    args = layer(requires_grad=True)

    def step():
        y = ops.lora_linear(args[0].requires_grad_(), *args[1:])
        y.backward(torch.empty_like(y))

    planned = _native.kernel_launches(300, 64, 96, [8, 8], 0.0, False, 132, 228 * 1024)
    stream = torch.cuda.Stream()
    with torch.cuda.stream(stream):
        found = launches(step)
    assert [(one[0], one[1], one[3]) for one in found] == [
        (name, ",".join(map(str, grid)), str(shared)) for name, grid, shared in planned
    ]
    assert {int(one[-1], 16) for one in found} == {stream.cuda_stream}


def check_a_decoded_token_can_be_captured_as_a_graph():
    """Graph capture, during which the host must not synchronize."""
    sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "examples"))
    import decode

    selftest._faults[torch.device("cuda:0")] = None
    model = decode.tiny_model(adapters=2).to("cuda")
    decoder = decode.Decoder(model, length=8)
    with use_backend(model, "tsugi"), torch.inference_mode():
        decoder.step()
        assert any("tsugi_lora" in one[0] for one in launches(decoder.capture))
        decoder.graph.replay()
        decoder.step = lambda: decoder.token.tolist()
        assert "captur" in sentence(decoder.capture)
    selftest._faults.clear()


def check_a_small_call_borrows_memory_once():
    x, weight, _, A, B, scaling = layer(inputs=1024)

    def allocations(call) -> int:
        def count() -> int:
            return torch.cuda.memory_stats()["allocation.all.allocated"]

        before = count()
        call()
        return count() - before

    y, h = torch.ops.tsugi._lora_apply.default(None, x, weight, None, A, B, scaling, 0.0, None)
    by_torch = allocations(lambda: x @ weight.t()) - 1  # the matmul's workspace, since torch 2.16
    assert allocations(lambda: ops.lora_linear(x, weight, None, A, B, scaling)) == 2 + 1 + by_torch  # y, h
    assert allocations(lambda: ops.lora_backward(y, x, h, weight, A, B, scaling)) == 1 + 2 * len(A) + 1 + by_torch


def check_launches_go_to_the_device_of_the_tensors():
    calls = driver.calls_of(lambda: ops.lora_linear(*layer("cuda:1")))
    assert not [call for call in calls if call[0] == "cuLibraryLoadData"], "the libraries are the same for all devices"
    assert {call[-3] for call in calls if call[0] == "cuLaunchKernel"} == {"1"}
    assert {one[-3] for one in launches(lambda: ops.lora_linear(*layer("cuda:0")))} == {"0"}
    assert torch.cuda.current_device() == 0


def check_tensors_on_two_devices_are_named():
    x, weight, *others = layer()
    text = sentence(lambda: ops.lora_linear(x, weight.to("cuda:1"), *others))
    assert "cuda:0" in text and "cuda:1" in text and "weight" in text, text


def check_a_refused_launch_names_the_kernel():
    driver.fail("cuLaunchKernel", INVALID_VALUE)
    text = sentence(lambda: ops.lora_linear(*layer()))
    driver.fail("", 0)
    assert text.startswith("lora_linear: CUDA reported: tsugi_lora_shrink_bf16_bf16_r16: invalid argument"), text
    ops.lora_linear(*layer())


def check_missing_memory_is_torchs_error():
    x = torch.empty(1, 1, device="cuda:0", dtype=torch.bfloat16).expand(2**31, 1)
    A = [torch.empty(64, 1, device="cuda:0", dtype=torch.bfloat16)]
    try:
        ops.lora_shrink(x, A)
    except torch.OutOfMemoryError as error:
        assert str(error).startswith("lora_shrink: CUDA out of memory"), error
    else:
        raise AssertionError("no error")
    assert driver.contexts == 0
    ops.lora_linear(*layer())


def check_the_trial_launches_every_kernel_that_a_layer_can():
    tried = set()
    for one, dtypes in selftest_cases.cases(torch.device("cuda:0")):
        tried |= {launch[0] for launch in launches(lambda: one.run(ops, dtypes.x, dtypes.adapters))}
    assert tried == {name for name in _native.kernel_names() if name.startswith("tsugi_lora_")}
    # The self-test plans for a small device and then restores the SM count.
    selftest_cases.run_selftest(torch.device("cuda:0"))
    check_a_step_launches_what_is_planned_on_torchs_stream()


def check_the_self_tests_launch_every_other_kernel():
    device, tried = torch.device("cuda:0"), set()
    for cases in selftest_families.CASES.values():
        for case in cases(device):
            tried |= {launch[0] for launch in launches(lambda: case.ours(*(x.to(device) for x in case.inputs)))}
    assert tried == {name for name in _native.kernel_names() if not name.startswith("tsugi_lora_")}


def check_the_self_test_times_each_path_with_a_margin():
    device, right = torch.device("cuda:0"), selftest_cases.Verdict(None, True)
    assert {timing[1:] for timing in selftest_families.time_family(device, "LoRA")} == {(1e-3, 1e-3)}

    def seconds(function, inputs, with_host):
        is_ours = getattr(function, "func", function).__name__ in ("lora", "gated", "rope", "loss")
        return (3e-4 if inputs[0].dtype is torch.float16 else 2.2e-4) if is_ours else 2e-4

    for family, path in ("LoRA", "LoRA in float16 with float16"), ("gated", "gated in float16"):
        with mock.patch.object(selftest_families, "_check_results", lambda *_: right):
            with mock.patch.object(selftest_times, "_seconds", seconds):
                verdict = selftest_families.run_family(device, family)
        assert verdict.lasting and verdict.fault is None
        assert verdict.slower == {path: f"{path} takes 300 us on stand-in, and torch takes 200 us"}


def check_the_self_test_times_the_kernels_of_a_step_in_bfloat16():
    timed = {one[0] for one in launches(lambda: [*selftest_families.time_family(torch.device("cuda:0"), "LoRA")])}
    planned = _native.kernel_launches(8192, 4096, 4096, [16], 0.0, True, 132, 228 * 1024)
    assert {name for name, *_ in planned} <= timed and not any("_f16_f32" in name for name in timed)


def check_a_family_that_fails_falls_back_alone():
    device = torch.device("cuda:0")
    values, stats = torch.ones(2, 512, device=device), torch.zeros(8, dtype=torch.float64, device=device)
    calls = {
        "wire": lambda: ops.wire_unpack(ops.wire_pack(values, values, 4)[0][None], 1024, 4),
        "sparse": lambda: ops.sparse_add_(values, ops.sparse_pack(values, 64)[0]),
        "accumulation": lambda: (
            ops.sideband_accumulate_([values], stats, [values * 1]),
            ops.sideband_stats([values], stats),
            ops.sideband_drain_([values], stats, [values * 1], 1.0),
        ),
        "variance": lambda: ops.buffer_variance(values, 2),
    }
    for failing in calls:
        selftest._faults.update({(device, family): "wrong" if family == failing else None for family in calls})
        assert [family for family, call in calls.items() if not launches(call)] == [failing]
    selftest._faults.clear()


def check_the_first_call_on_a_device_may_be_a_compiled_one():
    asked = []
    model = readers().to(torch.bfloat16)
    x = torch.empty(16, 2048, device="cuda", dtype=torch.bfloat16)
    with use_backend(model, "tsugi"):
        right, selftest.lasting_fault = selftest.lasting_fault, lambda device, family: asked.append(device)
        try:
            torch.compile(model.to("cuda"), backend="eager", fullgraph=True)(x)
        finally:
            selftest.lasting_fault = right
    assert set(asked) == {torch.device("cuda:0")}


def check_no_operation_asks_whose_memory_an_address_is():
    args = layer(requires_grad=True)
    before = driver.pointer_queries
    ops.lora_linear(args[0].requires_grad_(), *args[1:]).sum().backward()
    assert driver.pointer_queries == before


def check_the_self_test_sees_that_nothing_is_computed():
    found = selftest.fault(torch.device("cuda:0"))
    assert found.startswith("the self-test could not run on stand-in: plain torch is also inaccurate"), found


CHECKS = {name.removeprefix("check_"): check for name, check in dict(globals()).items() if name.startswith("check_")}


def main() -> None:
    """Run the named checks, or all, and print each one's failure."""
    outcomes = {}
    for name in sys.argv[1:] or CHECKS:
        try:
            CHECKS[name]()
            outcomes[name] = None
        except Exception:
            outcomes[name] = traceback.format_exc()
    print(json.dumps(outcomes))


if __name__ == "__main__":
    main()
