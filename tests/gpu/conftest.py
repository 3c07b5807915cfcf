"""These tests run on a GPU, and on a stand-in that computes, which `make test-stand-in` starts as three GPUs."""

import os

import pytest
import torch

from observed import IS_STAND_IN, calls
from support import sampling
from support.stand_in import computing, launches
from tsugi_kpool.backend.rewrites.graphs import replay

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


@pytest.fixture(autouse=not IS_STAND_IN)
def beside_other_tests_and_the_profiler(monkeypatch):
    """Other tests keep a device busy, which would rule out graphs. The profiler's weak references prevent a swap."""
    swap = torch.utils.swap_tensors

    def swap_unobserved(first, second):
        calls.catch_up()
        swap(first, second)

    monkeypatch.setattr(replay, "_HOST_IS_AHEAD", 1e3)
    monkeypatch.setattr(torch.utils, "swap_tensors", swap_unobserved)


@pytest.fixture
def one_gpu(monkeypatch):
    """With two, Trainer would use DataParallel."""
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
