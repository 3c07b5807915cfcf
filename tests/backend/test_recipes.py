"""The manual's recipes take their fast paths on pretrained models, also under `make test-latest`."""

import pytest
import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer

from decoders import error, gradient
from support.manual import block_with
from tsugi_kpool import check_backend, use_backend
from tsugi_kpool.backend.frozen.quantized import INT8_KERNELS

pytestmark = [pytest.mark.long("loads pretrained models"), pytest.mark.filterwarnings("error:tsugi_kpool|use_backend")]
CHAT_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
OF_A_DECODER = ("attention", "gated MLP", "grouped projections", "RMSNorm", "RoPE")
QUESTIONS = [f"What comes after {', '.join(map(str, range(count)))}?" for count in range(1, 9)]
ANSWERS = [f" The next number is {count}." for count in range(1, 9)]


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def assert_ran(model, *rewrites):
    report = use_backend(model)
    assert report.fast_calls and set(report.fallback_calls) <= {"adapters are disabled"}, report
    for name in rewrites:
        calls = report.rewrite_calls.get(name)
        assert calls and calls.fast_calls and not calls.fallback_calls, f"{name}\n{report}"


def test_readme():
    code = block_with("../README.md", "# the one line").replace("max_steps=10", "max_steps=2")
    exec(code, names := {})
    assert_ran(model := names["model"], *OF_A_DECODER, "packing", "chunked head")
    assert names["report"].packed_share < 0.8
    if torch.bfloat16 in INT8_KERNELS:
        assert {int8 for int8, _ in names["report"].precisions} == {"all"}
        assert_ran(model, "screened logits")

    model.eval().generate(input_ids=torch.tensor([names["rows"][0]["input_ids"]]), max_new_tokens=3, min_new_tokens=3)
    assert_ran(model, "generation")


def short_model():
    return AutoModelForCausalLM.from_pretrained(CHAT_MODEL, num_hidden_layers=3)


@pytest.mark.parametrize("method", ["SFT", "DPO"])
def test_trl(method):
    pytest.importorskip("trl", reason="TRL's newest needs Python 3.11")
    names = {
        "base": short_model(),
        "tokenizer": AutoTokenizer.from_pretrained(CHAT_MODEL),
        "texts": Dataset.from_dict({"prompt": QUESTIONS, "completion": ANSWERS}),
        "pairs": Dataset.from_dict({"prompt": QUESTIONS, "chosen": ANSWERS, "rejected": [" Nothing."] * 8}),
    }
    exec(block_with("recipes.md", f"{method}Trainer(").replace("max_steps=100", "max_steps=2"), names)
    assert_ran(names["trainer"].model, *OF_A_DECODER, "packing", "last layer", "TRL's head")


def test_own_loop_with_dropout_and_checkpointing():
    batch = AutoTokenizer.from_pretrained(CHAT_MODEL)(QUESTIONS[:4], padding=True, return_tensors="pt")
    batch["labels"] = batch.input_ids.masked_fill(batch.attention_mask == 0, -100)
    model = short_model().float()
    model.add_adapter(LoraConfig(target_modules="all-linear", lora_dropout=0.05))
    model.gradient_checkpointing_enable()

    exec(block_with("layers.md", "report = "), {"model": model, "loader": [batch]})
    assert_ran(model, *OF_A_DECODER, "packing", "chunked head", "loss")
    check = check_backend(model, batch)
    assert check.agrees and check.is_conclusive


def test_sentence_transformers():
    """Its cached loss repeats each pass, and must draw the same dropout masks again."""
    from sentence_transformers import SentenceTransformer
    from sentence_transformers.sentence_transformer import losses

    model = SentenceTransformer("sentence-transformers/all-MiniLM-L6-v2", device="cpu")
    model.add_adapter(LoraConfig(target_modules=["query", "value"], lora_dropout=0.1, init_lora_weights=False))
    want = model.encode(QUESTIONS, convert_to_tensor=True)
    use_backend(model, packing=True)
    assert error(model.encode(QUESTIONS, convert_to_tensor=True), want) < 1e-4

    loss = losses.CachedMultipleNegativesRankingLoss(model.train(), mini_batch_size=8)
    embeddings = []
    model[-1].register_forward_hook(lambda _, __, output: embeddings.append(output["sentence_embedding"]))
    loss([model.preprocess(texts) for texts in (QUESTIONS, QUESTIONS[::-1])], None).backward()

    first, second = torch.cat(embeddings).chunk(2)
    assert error(second, first) < 1e-5 and error(first[:8], want) > 0.01 and gradient(model).any()
    assert_ran(model, "attention", "dropout", "GELU", "grouped projections", "packing")
