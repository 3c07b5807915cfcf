"""The head and the loss in chunks, for ``logits=False`` and for TRL."""

import functools
import weakref

import pytest
import torch
import transformers
from transformers.loss import loss_utils

from decoders import adapted, chats, compare_step, device_kind, error, gradient, step, with_lora  # noqa: F401
from support.causal_models import MULTIMODAL, SIZES, TEXT
from tsugi_kpool import adapter_rows, use_backend
from tsugi_kpool.backend.rewrites.head import chunked as head

TRAINED = int((chats()["labels"] != -100).sum())


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch, device_kind):  # noqa: F811
    monkeypatch.setattr(head, "chunk_rows", lambda *_: 16)


def compare(model, batch, tolerance=2e-5):
    got, _, report = compare_step(model, batch, tolerance, logits=False)
    return got, report


@pytest.mark.sample(16)
@pytest.mark.parametrize("model_type", [*TEXT, *MULTIMODAL])
def test_architecture_has_its_own_loss_without_logits(model_type):
    """Gemma 2 caps its logits, and Granite scales them."""
    fields = {"granite": {"logits_scaling": 3.0}, "gemma2": {"final_logit_softcapping": 1.0}}.get(model_type, {})
    output, report = compare(adapted(model_type, **fields), chats())
    assert output.logits is None, report


@pytest.mark.parametrize(
    "inputs",
    [{"num_items_in_batch": torch.tensor(300)}, {"num_items_in_batch": 7}, {"shift_labels": chats()["labels"]}],
    ids=["count", "int", "shifted"],
)
def test_arguments_of_the_loss(inputs):
    assert compare(adapted(), chats() | inputs)[0].logits is None


@pytest.mark.parametrize("lora", [{"target_modules": ["q_proj", "lm_head"]}, {"modules_to_save": ["lm_head"]}], ids=str)
def test_trained_head_gets_its_gradient(lora):
    assert compare(adapted(lora=lora), chats())[0].logits is None


def test_head_sees_each_trained_token_once_in_small_chunks(monkeypatch):
    use_backend(model := adapted(), logits=False)
    step(model, chats())  # which also runs the probe
    rows, plain = [], head.Split.logits_of
    monkeypatch.setattr(head.Split, "logits_of", lambda self, hidden: rows.append(len(hidden)) or plain(self, hidden))
    step(model, chats())
    assert sum(rows) == TRAINED and max(rows) <= 16


def test_adapter_between_the_decoder_and_the_output_layer_gets_its_gradient():
    sizes = SIZES | dict(cls_token_id=1, sep_token_id=2)
    base = transformers.AutoModelForCausalLM.from_config(transformers.ModernBertDecoderConfig(**sizes))
    model = with_lora(base, {"target_modules": ["q_proj", "lm_head.dense"]})
    assert compare(model, chats())[0].logits is None


@pytest.mark.filterwarnings("ignore:use_backend")
@pytest.mark.parametrize("rows", [1, 5])
def test_logits_to_keep_selects_the_last_positions(rows):
    ids = chats()["input_ids"][:rows]
    output, report = compare(adapted(), dict(input_ids=ids, labels=ids[:, -7:], logits_to_keep=7))
    assert output.logits.shape[1] == 7 and "1 with all logits: the call has logits_to_keep" in str(report)


@pytest.mark.filterwarnings("ignore:use_backend")
def test_head_with_an_adapter_per_row_gets_all_logits():
    model = adapted(lora={"target_modules": ["q_proj", "lm_head"]})
    with adapter_rows(model, ["default", "__base__", "default", "__base__", "default"]):
        assert "with all logits: lm_head has a hook" in str(compare(model, chats())[1])


def test_decoder_that_returns_more_runs_once_and_keeps_its_loss(monkeypatch):
    """The probe sees only the head, so outputs that it cannot know of are checked in the real pass."""
    monkeypatch.setattr(head, "float_outputs", lambda output: {*output} if "cache" in output else set())
    model, passes = adapted(), []
    model.get_input_embeddings().register_forward_hook(lambda *_: passes.append(None))
    with pytest.warns(UserWarning, match="logits=False has no effect: the decoder returns cache"):
        output, _ = compare(model, chats() | {"use_cache": True})
    assert output.logits.shape[:2] == (5, 24) and len(passes) == 2


def test_packs_only_if_no_trained_token_follows_padding():
    model, batch = adapted(), chats()
    assert compare(model, batch)[1].packed_share < 0.5
    use_backend(model, "peft")
    assert compare(model, batch | {"labels": batch["input_ids"]})[1].packed_share == 1


def test_float16_gradient_does_not_underflow():
    model, batch = adapted(dtype=torch.float16), chats() | {"num_items_in_batch": 10**4}
    want = step(adapted(), batch)[1]
    use_backend(model, logits=False)
    (model(**batch).loss * 2**12).backward()
    assert error(gradient(model) / 2**12, want) < 0.03


def test_evaluation_and_passes_without_labels_keep_their_logits():
    use_backend(model := adapted(), logits=False)
    assert model(input_ids=chats()["input_ids"]).logits.shape[:2] == model.eval()(**chats()).logits.shape[:2] == (5, 24)


def test_second_derivative():
    model, results = adapted(), []
    model.set_attn_implementation("eager")
    parameter = next(p for p in model.parameters() if p.requires_grad)
    for backend in ("peft", "auto"):
        use_backend(model, backend, logits=False)
        (first,) = torch.autograd.grad(model(**chats()).loss, parameter, create_graph=True)
        results += torch.autograd.grad(first.square().sum(), parameter)
    assert error(*results) < 5e-4


def test_other_losses_get_all_logits(monkeypatch):
    output, report = compare(adapted("mixtral", output_router_logits=True), chats())
    assert output.logits is not None and "1 with all logits: the loss includes that of the MoE routers" in str(report)
    plain = loss_utils.fixed_cross_entropy
    monkeypatch.setattr(loss_utils, "fixed_cross_entropy", functools.wraps(plain)(lambda *a, **k: plain(*a, **k) ** 2))
    assert "with all logits: the loss is not the usual" in str(compare(adapted(), chats())[1])


OUTPUTS = ("log_probs", "entropy", "log_sum_sq_probs", "mean_logits", "is_top1")


@pytest.mark.parametrize("order", ["TRL first", "TRL last"])
@pytest.mark.parametrize("objective", ["log_probs", "entropy"])
@pytest.mark.parametrize("model_type, temperature", [("llama", 1.0), ("gemma2", 0.7)])
def test_fused_head_of_trl(model_type, temperature, objective, order):
    from trl.trainer.utils import add_fused_lm_head

    def run(model):
        output = model(**chats(), fused_lm_head=True)
        (output[objective] * torch.linspace(-1, 2, 23)).sum().backward()
        return [*(output[name].float() for name in ("loss", *OUTPUTS)), gradient(model)]

    theirs, ours = adapted(model_type, vocab_size=200), adapted(model_type, vocab_size=200)
    report = use_backend(ours) if order == "TRL last" else None
    for model in (theirs, ours):
        add_fused_lm_head(model.get_base_model(), temperature, outputs=OUTPUTS)
    report = report or use_backend(ours)
    for got, want in zip(run(ours), run(theirs), strict=True):
        torch.testing.assert_close(got, want, rtol=1e-3, atol=2e-4 * float(want.abs().max()))
    assert report.packed_share < 0.5 or model_type == "gemma2"


def test_a_loss_that_is_kept_after_backward_holds_no_hidden_states(monkeypatch):
    splits, finish = [], head.Split.finish_without_logits
    monkeypatch.setattr(head, "chunk_rows", lambda *_: 16)
    monkeypatch.setattr(head.Split, "finish_without_logits", lambda *x: splits.append(weakref.ref(x[0])) or finish(*x))
    use_backend(model := adapted(), logits=False)

    loss = model(**chats()).loss
    loss.backward(retain_graph=True)
    assert splits[-1]() is not None
    loss.backward()
    assert splits[-1]() is None


def test_default_device_does_not_matter():
    model, batch = adapted(), chats()
    want = step(model, batch)[1]
    report = use_backend(model, packing=True, logits=False)
    with torch.device("meta"):
        got = step(model, batch)[1]
    assert error(got, want) < 2e-4 and report.packed_share < 0.5
