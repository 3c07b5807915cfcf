"""The backend works together with Liger-Kernel's norms, RoPE, SwiGLU and loss."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest


@pytest.mark.long("patches a model in processes of its own")
@pytest.mark.sample(1, of="Liger and Ray")
@pytest.mark.parametrize("case", ["instances train", "classes train", "instances eval"])
def test_step_with_liger_matches_peft(case):
    patched, mode = case.split()
    pytest.importorskip("liger_kernel")
    paths = os.pathsep.join(sys.path)
    # Liger changes transformers for a whole process.
    command = [sys.executable, "-m", "support.liger_worker", patched, mode]
    done = subprocess.run(command, env={**os.environ, "PYTHONPATH": paths}, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-3000:]
    error, calls, left_to_peft, packed_share = json.loads(done.stdout.splitlines()[-1])
    assert error < 1e-4 and calls == 14 and left_to_peft == {}
    assert packed_share == (66 / 88 if mode == "train" else 1)
