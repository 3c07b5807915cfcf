"""``use_backend`` on encoders and encoder-decoders gives PEFT's results, and packs only where that does too."""

import copy
import pickle

import pytest
import torch
import transformers
from peft import LoraConfig, get_peft_model

from decoders import compare_step, device_kind, error, step  # noqa: F401
from support.causal_models import tiny_model
from support.encoders import FAMILIES
from tsugi_kpool import use_backend

pytestmark = pytest.mark.usefixtures("device_kind")
on_kernels = pytest.mark.parametrize("device_kind", ["kernels"], indirect=True)
PACKED = ("bert", "roberta", "distilbert", "electra", "modernbert")
MASK = (torch.arange(24) < torch.tensor([24, 9, 1, 17])[:, None]).long()
IDS = torch.randint(4, 50, MASK.shape, generator=torch.Generator().manual_seed(0)).where(MASK.bool(), 1)
CLASSES = torch.tensor([0, 1, 1, 0])


def encoder(family="bert", head="ForSequenceClassification", **fields):
    torch.manual_seed(0)
    shared = dict(vocab_size=50, pad_token_id=1, max_position_embeddings=40, initializer_range=0.2)
    config = transformers.AutoConfig.for_model(family, **FAMILIES[family] | shared | fields)
    return with_lora(getattr(transformers, f"AutoModel{head}").from_config(config))


def with_lora(base):
    return get_peft_model(base, LoraConfig(r=4, target_modules="all-linear", init_lora_weights=False)).eval()


def batch(**more):
    return {"input_ids": IDS, "attention_mask": MASK, "labels": CLASSES} | more


@on_kernels
@pytest.mark.parametrize("family", FAMILIES)
def test_a_classifier_packs_by_default(family):
    got, want, report = compare_step(encoder(family), batch())
    assert error(got.logits, want.logits) < 1e-5
    assert report.packed_share == MASK.double().mean().item()
    assert report.rewrite_calls["packing into one row"].fast_calls == (family in PACKED)
    assert report.rewrites["GELU"] == ""


@on_kernels
def test_token_types_gaps_and_checkpointing():
    model, mask = encoder(hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0).train(), MASK.clone()
    model.gradient_checkpointing_enable()
    mask[0, 3:7] = 0
    _, _, report = compare_step(model, batch(attention_mask=mask, token_type_ids=IDS % 2))
    assert report.packed_share == mask.double().mean().item()


@on_kernels
@pytest.mark.parametrize(
    ("head", "inputs", "packing", "reason"),
    [
        ("ForTokenClassification", {"labels": (IDS % 2).where(MASK.bool(), -100)}, True, None),
        ("ForTokenClassification", {"labels": (IDS % 2).where(MASK.bool(), -100)}, None, "the caller may read"),
        ("ForMaskedLM", {"labels": IDS}, True, "a label or a pooler reads"),
        ("ForQuestionAnswering", {"start_positions": CLASSES, "end_positions": CLASSES, "labels": None}, True, "head"),
        ("ForSequenceClassification", {"attention_mask": MASK.flip(1)}, True, "a row begins with padding"),
        ("ForSequenceClassification", {"attention_mask": MASK * CLASSES[:, None]}, True, "a row begins with padding"),
        ("ForSequenceClassification", {"output_hidden_states": True}, True, "output_hidden_states"),
        ("ForSequenceClassification", {}, False, "packing is False"),
    ],
)
@pytest.mark.filterwarnings("ignore:use_backend")
def test_padding_that_is_read_is_computed(head, inputs, packing, reason):
    inputs = {name: value for name, value in batch(**inputs).items() if value is not None}
    _, _, report = compare_step(encoder(head=head), inputs, packing=packing)
    assert report.packed_share < 1 if reason is None else reason in str(report) and report.packed_share == 1


@on_kernels
@pytest.mark.parametrize("where", ["bert", "bert.encoder.layer.0.output", "classifier"])
def test_a_hook_that_may_read_the_padding_stops_packing(where):
    model, seen = encoder(), []
    model.get_base_model().get_submodule(where).register_forward_hook(lambda *arguments: seen.append(arguments[2][0]))
    _, _, report = compare_step(model, batch())
    assert report.packed_share == 1 and error(*seen) < 1e-5


@on_kernels
def test_mean_pooling_packs_on_request_and_warns_if_it_ignores_the_mask():
    model = encoder(head="")
    want = model(IDS, MASK)
    report = use_backend(model, packing=True)
    got = model(IDS, MASK)
    assert report.packed_share < 1 and error(got.pooler_output, want.pooler_output) < 1e-5
    assert error(got.last_hidden_state, want.last_hidden_state * MASK[..., None]) < 1e-5

    (got.last_hidden_state * MASK[..., None]).sum().backward()
    with pytest.warns(UserWarning, match="the loss reads padded positions"):
        model(IDS, MASK).last_hidden_state.sum().backward()


@on_kernels
def test_a_packed_batch_falls_back_to_torchs_attention():
    _, _, report = compare_step(encoder().double(), batch(), 1e-12)
    assert report.packed_share < 1


@on_kernels
@pytest.mark.parametrize("reentrant", [False, True])
def test_dropout_repeats_under_checkpointing_and_keeps_the_expected_output(reentrant):
    model = encoder(initializer_range=0.05).train()
    with torch.no_grad():
        repeated = {"input_ids": IDS.repeat(200, 1), "attention_mask": MASK.repeat(200, 1)}
        want = model(**repeated).logits.view(200, -1)
        report = use_backend(model)
        got = model(**repeated).logits.view(200, -1)
    assert report.rewrites["dropout"] == "" and report.packed_share < 1
    assert ((got.mean(0) - want.mean(0)).abs() < 0.4 * want.std(0)).all() and error(got.std(0), want.std(0)) < 0.2

    torch.manual_seed(1)
    _, plain = step(model, batch())
    model.gradient_checkpointing_enable({"use_reentrant": reentrant})
    torch.manual_seed(1)
    assert error(step(model, batch())[1], plain) < 1e-6


def t5():
    sizes = dict(d_model=32, d_kv=8, d_ff=64, num_layers=2, num_heads=4, vocab_size=50)
    config = transformers.T5Config(**sizes, feed_forward_proj="gated-gelu", decoder_start_token_id=0)
    return transformers.T5ForConditionalGeneration(config), batch(labels=IDS[:, :20].contiguous())


def whisper():
    sizes = {
        f"{half}_{name}": size
        for half in ("encoder", "decoder")
        for name, size in dict(layers=1, attention_heads=4, ffn_dim=64).items()
    }
    tokens = dict(vocab_size=50, pad_token_id=0, bos_token_id=1, eos_token_id=2, decoder_start_token_id=1)
    config = transformers.WhisperConfig(d_model=32, num_mel_bins=8, max_source_positions=30, **sizes, **tokens)
    inputs = {"input_features": torch.randn(4, 8, 60), "labels": IDS}
    return transformers.WhisperForConditionalGeneration(config), inputs


def vit():
    config = transformers.ViTConfig(**FAMILIES["bert"], image_size=20, patch_size=4)
    return transformers.ViTForImageClassification(config), {
        "pixel_values": torch.randn(4, 3, 20, 20),
        "labels": CLASSES,
    }


@pytest.mark.parametrize("build", [t5, whisper, vit])
def test_other_models_match_peft(build, device_kind):  # noqa: F811
    torch.manual_seed(0)
    base, inputs = build()
    model = with_lora(base)
    _, want, report = compare_step(model, inputs)
    is_native = device_kind == "kernels" and build is not vit  # whose attention is dense
    assert (report.rewrites["attention"] == "") == is_native and "tsugi_kpool" not in str(pickle.dumps(model))

    half = copy.deepcopy(model).bfloat16()
    got, _ = step(
        half, {name: value.bfloat16() if value.is_floating_point() else value for name, value in inputs.items()}
    )
    assert got.logits.dtype is torch.bfloat16 and error(got.logits, want.logits) < 0.1


@on_kernels
@pytest.mark.parametrize(
    ("dtype", "dropout", "is_native"),
    [(torch.float32, 0.0, False), (torch.float32, 0.1, True), (torch.bfloat16, 0.0, True)],
)
def test_dense_attention_in_float32_is_left_to_torch(dtype, dropout, is_native):
    model = encoder(head="", attention_probs_dropout_prob=dropout).to(dtype).train()
    use_backend(model)
    model(IDS)  # the probes
    with torch.profiler.profile() as profile:
        model(IDS)
    assert any(event.name == "tsugi::_attention" for event in profile.events()) == is_native


@on_kernels
@pytest.mark.parametrize("kind", ["encoder", "masked LM", "decoder"])
def test_masked_tokens_that_are_not_padding_are_computed(kind):
    """ColBERT fills its queries with mask tokens that nothing attends to, and reads their states."""
    if kind == "decoder":
        model = with_lora(tiny_model(pad_token_id=1, use_cache=False).model)
    else:
        model = encoder(head="ForMaskedLM" * (kind == "masked LM"))
    expanded = IDS.where(MASK.bool(), 7)
    want = model(expanded, MASK)[0]

    report = use_backend(model, packing=True)
    with pytest.warns(UserWarning, match="masked positions hold tokens that the caller may read"):
        assert error(model(expanded, MASK)[0], want) < 1e-5
    model(IDS, MASK)
    assert report.rewrite_calls["packing"].fast_calls == 1
