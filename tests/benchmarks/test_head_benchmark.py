"""Each method of the output layer's benchmark computes the same gradient."""

import pytest
import torch

from benches import measure
from benches.steps import head
from tsugi_kpool.backend.frozen import quantized


@pytest.mark.skipif(torch.bfloat16 not in quantized.INT8_KERNELS, reason="this CPU has no int8 GEMM for bfloat16")
@pytest.mark.parametrize("method", ["dense", "sparse", "screened", "dense with logits", "with logits"])
def test_gradient(method):
    problem = torch.randn(128, 128), (0.25 * torch.randn(30_000, 128)).bfloat16(), torch.randint(30_000, (128,))
    assert measure.relative_error(head.gradient(method, *problem), head.gradient("float32", *problem)) < 0.02
