"""Packed and padded micro-batches have the loss, gradients and predictions of separate examples."""

from __future__ import annotations

import numpy as np
import peft
import pytest
import torch

from support.causal_models import tiny_model
from support.chat_models import VOCABULARY
from tsugi_kpool import use_backend
from tsugi_kpool.data.tokens.encoder import Tokens
from tsugi_kpool.finetuning.models import batches

LONGROPE = dict(
    rope_type="longrope", short_factor=[1.0] * 4, long_factor=[9.0] * 4, original_max_position_embeddings=10
)
SPECIAL = {
    "eager": ("llama", dict(attn_implementation="eager")),
    "sliding": ("mistral", dict(sliding_window=4)),
    "longrope": (
        "phi3",
        dict(rope_parameters=LONGROPE, original_max_position_embeddings=10, max_position_embeddings=40),
    ),
}


@pytest.mark.sample(8)
@pytest.mark.parametrize("max_tokens", [20, 1000])
@pytest.mark.parametrize("model_type", ["llama", "qwen3", "phi3", "gpt2", "gpt_neox", *SPECIAL])
def test_batch_has_the_loss_and_gradients_of_separate_examples(model_type, max_tokens):
    name, fields = SPECIAL.get(model_type, (model_type, {}))
    config = peft.LoraConfig(target_modules="all-linear", init_lora_weights=False, fan_in_fan_out=name == "gpt2")
    model = peft.get_peft_model(tiny_model(name, **fields), config).train()
    report = use_backend(model, packing=True, logits=False)
    trained_parameters = [p for p in model.parameters() if p.requires_grad]
    random, examples = np.random.default_rng(0), []
    for length, first in [(9, 6), (17, 2), (4, 3), (12, 8), (12, 5)]:  # labels also within the common prefix
        ids = np.concatenate([[7, 8, 9, 10], random.integers(6, VOCABULARY, length - 4)])
        examples.append(Tokens(ids, (np.arange(length) >= first) & (np.arange(length) != 10)))
    collator = batches.Collator(model, max_tokens)
    assert collator.packs == (model_type != "eager")
    loss = sum(collator.losses(examples))
    gradients = torch.autograd.grad(loss, trained_parameters)
    if model_type in ("llama", "gpt2") and max_tokens == 1000:  # the examples begin with the same 4 tokens
        assert report.packed_share == (sum(len(example.ids) for example in examples) - 4 * 4) / (5 * 17)

    expected, (total, predictions) = 0, collator.predict(examples)
    assert total / batches.count_trained(examples) == pytest.approx(loss.item(), rel=1e-5)
    use_backend(model, "peft")
    for (ids, trained), predicted in zip((map(torch.from_numpy, example) for example in examples), predictions):
        logits = model(ids[None]).logits[0, :-1]
        assert predicted.tolist() == logits.argmax(-1)[trained[1:]].tolist()
        losses = torch.nn.functional.cross_entropy(logits, ids[1:], reduction="none")
        expected += losses[trained[1:]].sum() / sum(example.trained.sum() for example in examples)
    torch.testing.assert_close(loss, expected)
    torch.testing.assert_close(gradients, torch.autograd.grad(expected, trained_parameters), atol=1e-4, rtol=1e-3)


@pytest.mark.parametrize(
    ("lengths", "max_tokens", "expected"),
    [
        ([20, 16, 12, 10], 1000, [[20, 16, 12, 10]]),
        ([60, 50, 12, 10, 10, 10], 1000, [[60, 50], [12, 10, 10, 10]]),
        ([60, 50, 12, 10, 10, 10], 36, [[60], [50], [12, 10, 10], [10]]),
    ],
)
def test_padded_rows_get_another_pass_only_where_that_saves_work(lengths, max_tokens, expected):
    model, shapes = tiny_model("llama", attn_implementation="eager", max_position_embeddings=64), []
    model.register_forward_pre_hook(lambda _, __, inputs: shapes.append(inputs["attention_mask"]), with_kwargs=True)
    examples = [Tokens(np.full(length, 7), np.arange(length) > 0) for length in reversed(lengths)]
    list(batches.Collator(model, max_tokens).losses(examples))
    assert [mask.sum(1).tolist() for mask in shapes] == expected
