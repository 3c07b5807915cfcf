"""The fused RMSNorm rounds where the model's own does."""

import pytest
import torch

from decoders import adapted, chats
from tsugi_kpool import ops, use_backend
from tsugi_kpool.backend.rewrites.base import grants
from tsugi_kpool.backend.rewrites.layers import norm


@pytest.mark.skipif(not ops.available(), reason="needs the kernel")
@pytest.mark.parametrize("model_type", ["llama", "gemma3_text", "gemma4_text", "olmo2"])
def test_kernel_has_the_bits_of_the_module(monkeypatch, model_type):
    mismatches, compute = [], norm.kernels_of

    def kernels_of(formula):
        forward, backward = compute(formula)

        def compared(x, weight):
            y = forward(x, weight)
            if x.dtype is torch.bfloat16:
                mismatches.append(float((y != norm.own_code(model.get_decoder().norm, x, weight)).float().mean()))
            return y

        return compared, backward

    monkeypatch.setattr(grants, "MIN_ELEMENTS", 0)
    monkeypatch.setattr(norm, "kernels_of", kernels_of)
    model = adapted(model_type, dtype=torch.bfloat16)
    use_backend(model)
    model(**chats(length=90))
    assert mismatches and max(mismatches) < 0.01
