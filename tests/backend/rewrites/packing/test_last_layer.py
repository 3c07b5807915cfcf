"""The last layer's feed-forward block runs only for tokens that are read, and the results stay PEFT's."""

import pytest
import torch

from decoders import adapted, chats, compare_step, error, step
from test_encoder_rewrites import CLASSES, IDS, MASK, PACKED, batch, encoder
from tsugi_kpool import use_backend
from tsugi_kpool.backend.rewrites.packing import last_layer
from tsugi_kpool.finetuning.tasks.head import logits_and_means


@pytest.fixture
def tokens_seen(monkeypatch):
    """The number of tokens in each call of a narrowed block, outside of probes. A hook would turn packing off."""
    seen, original = [], last_layer._on_selection

    def counting(block, selection):
        def count(x):
            seen.append(x.shape[1])
            return block(x)

        return original(count if selection.fill == 0 else block, selection)

    monkeypatch.setattr(last_layer, "_on_selection", counting)
    return seen


def last_two_trained(side="right"):
    """Each of the five rows trains its last two tokens, which ten packed tokens predict."""
    inputs = chats(side)
    remaining = inputs["attention_mask"].flip(1).cumsum(1).flip(1)
    return inputs | {"labels": inputs["labels"].masked_fill(remaining > 2, -100)}


@pytest.mark.parametrize("side", ["left", "right"])
@pytest.mark.parametrize("family", ["llama", "qwen3", "gemma", "gpt2"])
def test_a_decoder_computes_the_tokens_that_predict_a_label(family, side, tokens_seen):
    fields = dict(attn_pdrop=0.0, resid_pdrop=0.0, embd_pdrop=0.0) if family == "gpt2" else {}
    compare_step(adapted(family, **fields), last_two_trained(side), packing=True, logits=False)
    assert tokens_seen == [10]


@pytest.mark.parametrize("reentrant", [False, True])
def test_checkpointing_repeats_the_selection(reentrant, tokens_seen):
    model = adapted()
    model.gradient_checkpointing_enable({"use_reentrant": reentrant})
    compare_step(model, last_two_trained(), packing=True, logits=False)
    assert tokens_seen == [10, 10]


@pytest.mark.parametrize(("prompt", "expected"), [(16, [8]), (0, [])])
def test_a_single_row_skips_its_prompt(prompt, expected, tokens_seen):
    ids = chats()["input_ids"][:1]
    labels = ids.masked_fill(torch.arange(24) < prompt, -100)
    compare_step(adapted(), {"input_ids": ids, "labels": labels, "use_cache": False}, logits=False)
    assert tokens_seen == expected


def test_logits_that_are_returned_are_all_computed(tokens_seen):
    inputs = last_two_trained()
    got, want, _ = compare_step(adapted(), inputs, packing=True)
    is_real = inputs["attention_mask"].bool()
    assert error(got.logits[is_real], want.logits[is_real]) < 1e-5 and not tokens_seen


def test_experts_see_all_tokens(tokens_seen):
    _, _, report = compare_step(adapted("mixtral"), last_two_trained(), packing=True, logits=False)
    assert report.packed_share < 1 and not tokens_seen


def test_the_probe_finds_a_skipped_token_that_attention_reads(tokens_seen, monkeypatch):
    narrowing = last_layer.narrowing
    monkeypatch.setattr(last_layer, "narrowing", lambda _, *others: narrowing(("layers", "0", "mlp"), *others))
    model = adapted()
    _, _, report = compare_step(model, last_two_trained(), packing=True, logits=False)
    assert report.packed_share < 1 and not tokens_seen


@pytest.mark.parametrize("mask", [MASK, torch.ones_like(MASK), None], ids=["padded", "full", "no mask"])
@pytest.mark.parametrize("family", PACKED)
def test_a_classifier_computes_the_first_token_of_each_row(family, mask, tokens_seen):
    got, want, _ = compare_step(encoder(family), batch(attention_mask=mask))
    assert error(got.logits, want.logits) < 1e-5 and tokens_seen == [len(CLASSES)]


def test_a_token_classifier_computes_all_tokens(tokens_seen):
    labels = torch.full_like(IDS, -100).index_fill(1, torch.tensor([0]), 1)
    got, want, _ = compare_step(encoder(head="ForTokenClassification"), batch(labels=labels), packing=True)
    assert error(got.logits[MASK.bool()], want.logits[MASK.bool()]) < 1e-5 and not tokens_seen


@pytest.mark.parametrize("family", PACKED)
def test_the_mean_that_train_reads_through_a_hook_has_all_tokens(family):
    model = encoder(family)
    _, want = logits_and_means(model, model.get_base_model().base_model, batch())
    report = use_backend(model)
    _, got = logits_and_means(model, model.get_base_model().base_model, batch())
    assert error(got, want) < 1e-5 and report.packed_share < 1


@pytest.mark.parametrize("where", ["model", "model.norm", "model.layers.1.mlp"])
@pytest.mark.filterwarnings("ignore:use_backend")
def test_a_users_hook_sees_all_tokens(where):
    model, seen = adapted(), []
    model.get_base_model().get_submodule(where).register_forward_hook(lambda *arguments: seen.append(arguments[2][0]))
    compare_step(model, last_two_trained(), packing=True, logits=False)
    assert error(seen[1], seen[0]) < 1e-5


def test_chunked_feed_forward_blocks_match_peft():
    compare_step(encoder(chunk_size_feed_forward=1), batch())


def test_the_model_keeps_its_own_modules():
    model = encoder()
    before = [*model.modules()]
    use_backend(model)
    step(model, batch())
    assert [*model.modules()] == before
    assert not any("feed_forward_chunk" in vars(module) for module in model.modules())
