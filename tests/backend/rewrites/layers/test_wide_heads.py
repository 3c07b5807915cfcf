"""The CPU's attention kernel takes the heads of 512 features that Gemma 4 has, and gives PEFT's results."""

import pytest

from decoders import adapted, chats, compare_step, error, step
from test_every_architecture import replay_errors
from tsugi_kpool import check_backend, ops, use_backend
from tsugi_kpool.backend.rewrites.layers.attention import NAME, NO_KERNEL

pytestmark = pytest.mark.skipif(not ops.available(), reason="needs the kernel")


def gemma4(width=512, **fields):
    """Gemma 4 does not scale its scores, so with the initial norms it would attend to single tokens."""
    model = adapted("gemma4_text", global_head_dim=width, num_attention_heads=8, num_key_value_heads=1, **fields)
    for name, parameter in model.named_parameters():
        if "k_norm" in name:
            parameter.data /= parameter.numel() ** 0.5
    return model


@pytest.mark.long("attends over long rows")
@pytest.mark.sample(2)
@pytest.mark.parametrize("packing", [False, True])
@pytest.mark.parametrize("checkpointing", [None, {"use_reentrant": False}, {"use_reentrant": True}], ids=str)
def test_long_rows(packing, checkpointing):
    """The reference has no checkpointing, because PEFT's reentrant kind loses the gradient of the shared keys."""
    model, batch = gemma4(), chats(length=530)
    want, want_gradient = step(model, batch)
    if checkpointing:
        model.gradient_checkpointing_enable(checkpointing)

    report = use_backend(model, packing=packing)
    got, got_gradient = step(model, batch)
    assert error(got.loss, want.loss) < 2e-5 and error(got_gradient, want_gradient) < 2e-4
    assert report.rewrite_calls[NAME].fast_calls >= 4 and not report.rewrite_calls[NAME].fallback_calls


@pytest.mark.long("compares with finite differences")
def test_dropout():
    model, batch = gemma4(attention_dropout=0.3, num_kv_shared_layers=0), chats(length=110)
    report = use_backend(model, packing=True)
    step(model, batch)
    assert report.rewrite_calls[NAME].fast_calls == 4

    check = check_backend(model, batch)
    assert check.agrees and check.is_conclusive
    assert max(replay_errors(model, batch).values()) < 1e-4


def test_wider_heads_fall_back():
    _, _, report = compare_step(gemma4(520), chats(), packing=True)
    assert report.rewrite_calls[NAME].fallback_calls == {str(NO_KERNEL): 2}
