"""These tests run on a GPU, and on a stand-in that computes, which `make test-stand-in` starts as three GPUs."""

import os

import pytest
import torch

from observed import IS_STAND_IN, calls
from support import sampling
from support.stand_in import computing, launches

if IS_STAND_IN:
    computing.start()
elif not torch.cuda.is_available():
    raise pytest.UsageError("tests/gpu needs a GPU or the stand-in: run `make test-stand-in`")
if "COVERAGE_RUN" in os.environ:  # which cannot trace autograd's own threads
    torch.autograd.set_multithreading_enabled(False)
sampling.SEED += str(torch.cuda.get_device_capability())  # so that each GPU draws other cases


@pytest.fixture(autouse=True)
def everything_is_computed(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    launches.uncomputed.clear()
    calls.start()
    yield
    calls.stop()
    assert not launches.uncomputed


@pytest.fixture
def one_gpu(monkeypatch):
    """With two, Trainer would use DataParallel."""
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
