"""``finetune`` on a stand-in GPU (tests/support/stand_in), which runs torch's allocator and its choice of kernels."""

import pytest
import torch

from support import stand_in
from support.peak_memory import peak

pytestmark = [
    pytest.mark.skipif(not torch.version.cuda or stand_in.headers() is None, reason="needs a torch with CUDA"),
    pytest.mark.long("builds the stand-in, and starts a process for each case"),
]


@pytest.mark.sample(1, of="memory of a GPU")
@pytest.mark.parametrize("capability", [75, 86])
def test_long_example_needs_no_quadratic_memory(capability):
    """The scores of one layer would take 32 x 8192 x 8192 x 2 bytes, or 4 GiB."""
    found = peak("tiny", False, 8192, capability, 14.7, gpus=2)
    assert found["reserved_gib"] < 1.5 and not found["checkpointing"]
    assert "torchrun --nproc-per-node 2 -m tsugi_kpool train --config" in found["log"]


@pytest.mark.sample(1, of="memory of a GPU")
def test_model_that_does_not_fit_one_gpu_trains_on_two():
    log = peak("0.9 GiB", False, 64, 86, 0.85, gpus=2, eval_fraction=0.25)["log"]
    assert "on cuda:0 and cuda:1" in log and "56 of 56 LoRA layers accelerated" in log and "torchrun" not in log


@pytest.mark.sample(1, of="memory of a GPU")
def test_host_does_not_wait_for_each_pass():
    one, eight = (peak("tiny", False, 512, 86, 14.7, global_batch_size=n, micro_batch_tokens=512) for n in (1, 8))
    assert eight["waits"] == one["waits"]
