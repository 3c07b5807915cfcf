"""Under a trainer that reads only the loss, the bare line skips padding and logits. Any other reader gets them."""

import warnings

import pytest
import torch
import transformers
from datasets import Dataset
from peft import LoraConfig

from architectures import build, gradient_of
from decoders import adapted, chats, device_kind, error, step, wide_llama, with_lora  # noqa: F401
from support.causal_models import tiny_model
from support.chat_models import byte_tokenizer
from support.tiny_configs import shrunk_model
from test_encoder_rewrites import MASK, batch, encoder
from tsugi_kpool import check_backend, use_backend
from tsugi_kpool.backend.check.setups import without_dropout
from tsugi_kpool.backend.frozen.quantized import INT8_KERNELS
from tsugi_kpool.backend.rewrites.reading import MASKED_CROSS_ATTENTION

pytestmark = pytest.mark.filterwarnings("error:use_backend.*(no effect|not apply)")

SETTINGS = dict(use_cpu=True, report_to="none", save_strategy="no", disable_tqdm=True, max_steps=1, max_grad_norm=0)


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def trainer_of(model, inputs, kind=transformers.Trainer, **settings):
    inputs = {name: value for name, value in inputs.items() if name != "use_cache"}
    args = transformers.TrainingArguments(**SETTINGS | settings, learning_rate=0, remove_unused_columns=False)
    return kind(model, args, lambda _: dict(inputs), [0])


def trained_gradient(trainer):
    found = []

    class Reader(transformers.TrainerCallback):
        def on_pre_optimizer_step(self, *args, model, **kwargs):
            found.extend(each.grad.flatten().clone() for each in model.parameters() if each.grad is not None)

    trainer.add_callback(Reader())
    trainer.train()
    return torch.cat(found)


def compare(model, inputs, options=None, tolerance=3e-4, **settings):
    """Return whether the step, which must equal PEFT's, has skipped padding, and whether it has skipped logits."""
    want = trained_gradient(trainer_of(model, inputs, **settings))
    report = use_backend(model, **options or {})
    assert error(trained_gradient(trainer_of(model, inputs, **settings)), want) < tolerance
    chunked = report.rewrite_calls.get("chunked head")
    return report.packed_share < 1, bool(chunked and chunked.fast_calls)


@pytest.mark.pairwise
@pytest.mark.usefixtures("device_kind")
@pytest.mark.parametrize("side", ["left", "right"])
@pytest.mark.parametrize("settings", [{}, {"gradient_checkpointing": True}, {"use_cache": True}], ids=str)
def test_a_causal_lm_gets_both_options(settings, side):
    assert compare(adapted(), chats(side), **settings) == (True, True)


@pytest.mark.parametrize("is_wrapped", [True, False])
def test_mixed_precision(is_wrapped):
    model = adapted() if is_wrapped else tiny_model("llama")
    if not is_wrapped:
        model.add_adapter(LoraConfig(target_modules="all-linear"))
    assert compare(model, chats(), tolerance=0.2, bf16=True) == (True, True)


@pytest.mark.parametrize(("options", "skips"), [({"packing": False}, (False, True)), ({"logits": True}, (True, False))])
def test_explicit_options_win(options, skips):
    assert compare(adapted(), chats(), options) == skips


@pytest.mark.parametrize("side", ["left", "right"])
def test_label_smoothing_packs_with_logits(side):
    assert compare(adapted(), chats(side), label_smoothing_factor=0.2) == (True, False)


@pytest.mark.parametrize("smoothing", [0.0, 0.2])
def test_labels_on_right_padding_stay_padded(smoothing):
    inputs = chats() | {"labels": chats()["input_ids"]}
    assert not compare(adapted(), inputs, label_smoothing_factor=smoothing)[0]


@pytest.mark.parametrize("fields", [{}, {"attn_implementation": "eager"}, {"model_type": "gemma3_text"}], ids=str)
def test_neftune_draws_the_noise_of_the_padded_batch(fields):
    assert compare(adapted(**fields), chats(), neftune_noise_alpha=5.0) == (True, True)


def with_all_logits(output):
    output["loss"] = output.loss + output.logits.square().mean()
    return output


class AsksForOutputs(transformers.Trainer):
    def compute_loss(self, model, inputs, **kwargs):
        return with_all_logits(super().compute_loss(model, inputs, return_outputs=True)[1]).loss


class CallsTheModel(transformers.Trainer):
    def compute_loss(self, model, inputs, **kwargs):
        return with_all_logits(model(**inputs)).loss


def with_loss_function(*args):
    return transformers.Trainer(*args, compute_loss_func=lambda output, *_, **__: output.logits.square().mean())


@pytest.mark.parametrize("kind", [AsksForOutputs, CallsTheModel, with_loss_function])
def test_a_trainer_that_reads_logits_gets_all(kind):
    assert compare(adapted(), chats(), kind=kind) == (False, False)


@pytest.mark.parametrize("place", ["", "base_model", "base_model.model"])
@pytest.mark.parametrize("reader", ["hook", "forward"])
def test_a_reader_in_between_gets_all(reader, place):
    model = adapted()
    part = model.get_submodule(place)
    if reader == "hook":
        part.register_forward_hook(lambda _, __, output: with_all_logits(output))
    else:
        part.forward = lambda **inputs: with_all_logits(type(part).forward(part, **inputs))
    assert compare(model, chats()) == (False, False)


def test_evaluation_keeps_its_logits():
    trainer = trainer_of(adapted(), chats())
    want = trainer.predict([0]).predictions
    use_backend(trainer.model)
    assert trainer.predict([0]).predictions == pytest.approx(want, abs=1e-3)


@pytest.mark.parametrize("head", ["Sequence", "Token"])
def test_a_classifier_on_a_decoder(head):
    config = tiny_model("llama", pad_token_id=0, classifier_dropout=0.0).config
    base = getattr(transformers, f"AutoModelFor{head}Classification").from_config(config)
    labels = torch.arange(5) % 2 if head == "Sequence" else chats()["labels"].clamp(max=1)
    assert compare(with_lora(base, {"task_type": None}), chats() | {"labels": labels})[0]


@pytest.mark.parametrize("on_padding", [-100, 0])
def test_an_encoder_with_a_label_for_each_token(on_padding):
    model = encoder(head="ForTokenClassification", hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
    assert compare(model, batch(labels=MASK.masked_fill(MASK == 0, on_padding)))[0] == (on_padding < 0)


@pytest.mark.sample(2)
@pytest.mark.parametrize("family", MASKED_CROSS_ATTENTION)
def test_the_encoder_of_an_encoder_decoder(family):
    model, inputs = build("encoder-decoder", family)
    with without_dropout(model):
        assert compare(model, inputs)[0], str(use_backend(model))


@pytest.mark.exhaustive
@pytest.mark.long("runs many steps")
def test_check_backend_takes_the_same_path():
    model = wide_llama(torch.bfloat16, vocab_size=2**15, num_hidden_layers=1)
    check = check_backend(trainer_of(model, chats(length=110)))
    is_screened = "worst screened logits" in {each.subject for each in check.comparisons}
    assert check.agrees and is_screened == (torch.bfloat16 in INT8_KERNELS)


def sentence_trainer(family, pooling, loss, dropout=0.0, **arguments):
    import sentence_transformers as st
    from sentence_transformers.sentence_transformer import losses, modules

    base = shrunk_model(family, False, transformers.AutoModel, 0.0)
    base.resize_token_embeddings(len(byte_tokenizer()), mean_resizing=False)
    base.save_pretrained("base")
    tokenizer = byte_tokenizer()
    tokenizer.pad_token = tokenizer.eos_token
    tokenizer.save_pretrained("base")
    parts = [modules.Transformer("base"), modules.Pooling(base.config.hidden_size, pooling), modules.Normalize()]
    model = st.SentenceTransformer(modules=parts, device="cpu")
    model.add_adapter(LoraConfig(target_modules="all-linear", init_lora_weights=False, lora_dropout=dropout))

    rows = Dataset.from_dict({"anchor": ["a", "bc " * 5, "d e"], "positive": ["f " * 7, "g", "hi"]})
    args = st.SentenceTransformerTrainingArguments(**SETTINGS, learning_rate=0)
    return st.SentenceTransformerTrainer(model, args, rows, loss=getattr(losses, loss)(model, **arguments))


@pytest.mark.long("imports sentence-transformers")
@pytest.mark.parametrize(("family", "pooling"), [("bert", "mean"), ("qwen3", "lasttoken")])
def test_sentence_transformers(family, pooling):
    trainer = sentence_trainer(family, pooling, "MultipleNegativesRankingLoss")
    want = trained_gradient(trainer)
    with use_backend(trainer.model) as report:
        assert error(trained_gradient(trainer), want) < 1e-3 and report.packed_share < 0.9, report

    trainer.model[1].register_forward_pre_hook(lambda *_: None)
    report = use_backend(trainer.model)
    trainer.train()
    assert report.packed_share == 1


@pytest.mark.long("imports sentence-transformers")
def test_both_passes_of_a_cached_loss_pack():
    trainer = sentence_trainer("bert", "mean", "CachedMultipleNegativesRankingLoss", 0.3, mini_batch_size=3)
    inputs = next(iter(trainer.get_train_dataloader()))

    def seeded(**options):
        torch.manual_seed(0)
        with use_backend(trainer.model.train(), **options):
            return gradient_of(trainer.model, trainer.compute_loss(trainer.model, dict(inputs)))

    trainer.model[0].model.config.pad_token_id = trainer.model.tokenizer.pad_token_id
    assert seeded().equal(seeded(packing=True)) and not seeded().equal(seeded(packing=False))


@pytest.mark.parametrize(("options", "count"), [({}, 1), ({"logits": True}, 0)])
def test_a_plain_loop_gets_one_hint(options, count):
    use_backend(model := wide_llama(), **options)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(2):
            step(model, chats(length=151))  # 202 of its 755 positions are tokens, and 182 are trained
    assert sum("74% of this pass's matmuls" in str(each.message) for each in caught) == count, [*map(str, caught)]
