"""Whole training steps on the stand-in GPU, where torch chooses and launches its kernels. No test asserts a time."""

import json

import pytest
import torch

from benches.device import roofline, step_cost
from support import stand_in
from tsugi_kpool import _native

on_stand_in = pytest.mark.skipif(
    not (torch.version.cuda and stand_in.headers() and _native.build_info()["cuda_kernels"]), reason="needs CUDA builds"
)


def test_matmul_is_bound_by_its_flops_or_its_bytes():
    a100 = roofline.GPUS["A100"]
    assert roofline.Cost("gemm", 1, 1e6, 245e9).seconds(a100) == pytest.approx(1e-3 + 2e-6)
    assert roofline.Cost("gemm", 1, 0.75 * 2039e6, 1e6).seconds(a100) == pytest.approx(1e-3 + 2e-6)


def test_unknown_workload_is_named(capsys):
    with pytest.raises(SystemExit):
        step_cost.main(["1B,int8,512"])
    assert "the workload '1B,int8,512' has 'int8', expected one of 16, nf4, kbit" in capsys.readouterr().err


@on_stand_in
@pytest.mark.long("builds the stand-in, and traces steps on it")
@pytest.mark.sample(1)
@pytest.mark.parametrize(("capability", "attention"), [(80, "_flash_attention"), (75, "_efficient_attention")])
def test_step_launches_the_fused_kernels_and_moves_less_than_pefts(capability, attention):
    names, contenders = ["tiny,16,8192-documents", "tiny,nf4,512-chat,checkpointing"], ["hub", "hub+ours", "train"]
    rows = step_cost.on_stand_in(capability, names, contenders, rounds=1)

    for hub, beside_hub, train in (rows[:3], rows[3:]):
        operators = {name.partition(",")[0] for name in train["operators"]}
        fused = {"_gated", "_gated_backward", "_rope", "_fused_rms_norm", f"{attention}_backward"}
        assert fused | {"_softmax_gradient", "addmm_" if capability == 75 else "_lora_backward_onto_"} <= operators
        for ours in (beside_hub, train):
            assert all(ours[name] < hub[name] for name in ("launches", "gb", "gib"))
    assert rows[4]["tflop"] == pytest.approx(rows[3]["tflop"], rel=0.1)  # so no matmul was missed


@on_stand_in
@pytest.mark.long("builds the stand-in, and traces steps on it")
@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("name", "operator"),
    [("tiny,16,8192,rank256", "addmm_"), ("tiny-MoE,16,512", "_lora_experts_backward_onto_")],
)
def test_high_ranks_and_experts_take_no_longer_than_the_fallback(name, operator):
    train, addmm = step_cost.on_stand_in(80, [name], ["train", "addmm"], rounds=1)
    assert operator in {each.partition(",")[0] for each in train["operators"]}
    assert not [*step_cost.shortfalls([train, addmm])]
    # The bytes of experts include what idle multiprocessors could have read, so only their times compare.
    assert "MoE" in name or train["gb"] <= addmm["gb"]


def test_every_stored_workload_is_as_fast_as_the_fallback():
    rows = json.loads((step_cost.ROOT / "benches/results/layers/step-cost.json").read_text())["rows"]
    times = {(row["workload"], gpu, row["contender"]): ms for row in rows for gpu, ms in row["device_ms"].items()}
    assert {workload for workload, _, _ in times} == {*step_cost.WORKLOADS}
    assert all(ms <= times[workload, gpu, "addmm"] for (workload, gpu, who), ms in times.items() if who == "train")
