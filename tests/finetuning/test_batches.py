"""Packed and padded micro-batches have the loss, gradients and predictions of separate examples."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from causal_models import tiny_model
from chat_models import VOCABULARY
from tsugi_kpool.data.tokens import Tokens
from tsugi_kpool.finetuning import batches

LONGROPE = dict(
    rope_type="longrope", short_factor=[1.0] * 4, long_factor=[9.0] * 4, original_max_position_embeddings=10
)
SPECIAL = {
    "sliding": ("mistral", dict(sliding_window=4)),
    "longrope": (
        "phi3",
        dict(rope_parameters=LONGROPE, original_max_position_embeddings=10, max_position_embeddings=40),
    ),
}


@pytest.mark.parametrize("max_tokens", [20, 1000])
@pytest.mark.parametrize("model_type", [*sorted(batches.PACKABLE), "gpt_neox", *SPECIAL])
def test_batch_has_the_loss_and_gradients_of_separate_examples(model_type, max_tokens):
    name, fields = SPECIAL.get(model_type, (model_type, {}))
    model = tiny_model(name, **fields)
    random, examples = np.random.default_rng(0), []
    for length, first in [(9, 6), (17, 2), (4, 3), (12, 8), (12, 5)]:  # labels also within the common prefix
        ids = np.concatenate([[7, 8, 9, 10], random.integers(6, VOCABULARY, length - 4)])
        examples.append(Tokens(ids, (np.arange(length) >= first) & (np.arange(length) != 10)))
    collator = batches.Collator(model, 17, max_tokens)
    assert collator.packs == (model_type not in ("gpt_neox", "sliding"))
    batch = collator(examples)
    if model_type in batches.PACKABLE and max_tokens == 1000:
        assert [inputs["input_ids"].shape for inputs, _ in batch.parts] == [(1, batch.tokens - 4 * 4)]
    with collator.attention():
        loss = sum(batch.losses(model))
        gradients = torch.autograd.grad(loss, model.parameters())

    expected, (total, predictions) = 0, collator.predict(examples)
    assert total / batch.trained_tokens == pytest.approx(loss.item(), rel=1e-5)
    for (ids, trained), predicted in zip((map(torch.from_numpy, example) for example in examples), predictions):
        logits = model(ids[None]).logits[0, :-1]
        assert predicted.tolist() == logits.argmax(-1)[trained[1:]].tolist()
        losses = torch.nn.functional.cross_entropy(logits, ids[1:], reduction="none")
        expected += losses[trained[1:]].sum() / sum(example.trained.sum() for example in examples)
    torch.testing.assert_close(loss, expected)
    torch.testing.assert_close(gradients, torch.autograd.grad(expected, model.parameters()), atol=1e-4, rtol=1e-3)
