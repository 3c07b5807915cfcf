"""These tests run on a stand-in GPU that computes: `make test-stand-in` starts them as sm_75, sm_80 and sm_90."""

import os

import pytest
import torch

from support import sampling
from support.stand_in import computing, launches

if "libruntime.so" not in os.environ.get("LD_PRELOAD", ""):
    raise pytest.UsageError("tests/gpu needs the stand-in GPU: run `make test-stand-in`")
computing.start()
if "COVERAGE_RUN" in os.environ:  # which cannot trace autograd's own threads
    torch.autograd.set_multithreading_enabled(False)
sampling.SEED += str(torch.cuda.get_device_capability())  # so that each GPU draws other cases


@pytest.fixture(autouse=True)
def everything_is_computed(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    launches.calls.clear()
    launches.uncomputed.clear()
    computing.cudnn_plans.clear()
    yield
    assert not launches.uncomputed


@pytest.fixture
def one_gpu(monkeypatch):
    """With two, Trainer would use DataParallel."""
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
