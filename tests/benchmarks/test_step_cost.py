"""Whole training steps on the stand-in GPU, where torch chooses and launches its kernels. No test asserts a time."""

import json
import os
import subprocess
import sys

import pytest
import torch

from benches.device import roofline, step_cost, steps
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


def test_make_gpu_has_an_estimate_for_each_step():
    for device in ("Tesla T4", "NVIDIA A100-SXM4-80GB"):
        assert all(steps.estimates_for(name, who, device) for name in steps.WORKLOADS for who in steps.CONTENDERS)


@on_stand_in
@pytest.mark.long("builds the stand-in, and traces steps on it")
@pytest.mark.parametrize(("capability", "attention"), [(80, "_flash_attention"), (75, "_efficient_attention")])
def test_step_launches_the_fused_kernels_and_moves_less_than_pefts(capability, attention):
    names, contenders = ["tiny,16,8192-documents", "tiny,nf4,512-chat,checkpointing"], ["hub", "hub+ours", "train"]
    rows = step_cost.on_stand_in(capability, names, contenders)

    for hub, beside_hub, train in (rows[:3], rows[3:]):
        operators = {name.partition(",")[0] for name in train["operators"]}
        fused = {"_gated", "_gated_backward", "_rope", "_fused_rms_norm", f"{attention}_backward"}
        assert fused | {"_softmax_gradient", "addmm_" if capability == 75 else "_lora_backward_onto_"} <= operators
        for ours in (beside_hub, train):
            assert all(ours[name] < hub[name] for name in ("launches", "gb", "gib"))


MEASURE = """
import json
from benches.device import steps
from support import stand_in
from support.stand_in.values import Values

stand_in.pass_self_tests()
steps.check = lambda *_: None  # no kernel computes
with Values():
    print(json.dumps([*steps.step_table(is_tiny=True)]))
"""


@on_stand_in
@pytest.mark.exhaustive
def test_make_gpu_measures_whole_steps(tmp_path):
    environment = stand_in.environment(tmp_path, runtime="-DCAPABILITY=80 -DSIZES_ONLY", counts=True)
    environment["PYTHONPATH"] = os.pathsep.join(sys.path)
    done = subprocess.run([sys.executable, "-c", MEASURE], env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-3000:]
    assert [row["contender"] for row in json.loads(done.stdout) if "measured_ms" in row] == list(steps.CONTENDERS)
