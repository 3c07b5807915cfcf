"""Whole steps on rows that are long enough for attention's 16-bit matmuls."""

import pytest
import torch

from decoders import adapted, compare_step, error, step
from tsugi_kpool import use_backend
from tsugi_kpool.backend.frozen.quantized import BUILD_INFO
from tsugi_kpool.backend.rewrites.layers import cpu_attention

pytestmark = pytest.mark.skipif(not cpu_attention.KERNELS, reason="there is no native library")


def long_rows():
    """Three rows that share their first 101 tokens."""
    length = BUILD_INFO["attention_min_length"] + 45
    ids = torch.randint(6, 200, (3, length), generator=torch.Generator().manual_seed(1))
    ids[:, :101] = ids[0, :101].clone()
    mask = torch.arange(length) < torch.tensor([[length], [length - 30], [140]])
    return dict(input_ids=ids * mask, attention_mask=mask.long(), labels=ids.where(mask, -100), use_cache=False)


@pytest.mark.parametrize("packing", [False, True])
@pytest.mark.parametrize(
    ("model_type", "fields"), [("llama", {}), ("mistral", {"sliding_window": 70}), ("gpt_oss", {})]
)
def test_prefixes_windows_and_sinks(model_type, fields, packing, precision):
    model = adapted(model_type, max_position_embeddings=512, **fields)
    compare_step(model, long_rows(), packing=packing)
    _, exact = step(model, long_rows())

    precision("high")
    assert error(step(model, long_rows())[1], exact) < 5e-3


@pytest.mark.parametrize("is_reentrant", [False, True])
def test_checkpointing_repeats_the_dropout_of_attention(is_reentrant):
    model = adapted(dtype=torch.bfloat16, attention_dropout=0.2, max_position_embeddings=512)
    use_backend(model, packing=True)
    torch.manual_seed(0)
    _, want = step(model, long_rows())

    model.gradient_checkpointing_enable({"use_reentrant": is_reentrant})
    torch.manual_seed(0)
    assert torch.equal(step(model, long_rows())[1], want)
