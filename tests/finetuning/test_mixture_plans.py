"""The plan of a mixture of experts: its batch, its passes, and a mapped file that exceeds the memory."""

import json
import re
from pathlib import Path

import pytest
import torch
import transformers
from peft import LoraConfig, get_peft_model

from support.causal_models import facts, save_model, tiny_model
from support.chat_models import byte_tokenizer
from support.gguf_models import save_gguf
from tsugi_kpool import FinetuneConfig, load_gguf
from tsugi_kpool.__main__ import main
from tsugi_kpool.backend.frozen import read_ahead
from tsugi_kpool.data.tokens.encoder import Tokens
from tsugi_kpool.finetuning.console import Console
from tsugi_kpool.finetuning.folder import with_run_format
from tsugi_kpool.finetuning.models import batches, memory, shape
from tsugi_kpool.finetuning.models.base_weights import weights_of
from tsugi_kpool.finetuning.planning import duration, footprint, growth, needs
from tsugi_kpool.finetuning.planning.plan import make_plan
from tsugi_kpool.finetuning.reading import read_data

QWEN_30B = {"num_hidden_layers": 48, "head_dim": 128, "dtype": "bfloat16"}
SPARSE = {"num_experts": 32, "num_experts_per_tok": 2}


@pytest.fixture(autouse=True)
def brief_timing(monkeypatch):
    monkeypatch.setattr(duration, "_TIMED_S", 0)
    monkeypatch.setattr(duration, "_MAX_WIDTH", 256)


@pytest.fixture
def large():
    transformers.Qwen3MoeConfig(**QWEN_30B).save_pretrained("30b")
    byte_tokenizer().save_pretrained("30b")
    return "30b"


def plan_of(model, rows=64, **fields):
    config = with_run_format(FinetuneConfig(model, facts(rows), use_cpu=True, **fields))
    return make_plan(config, *read_data(config, Console(False)), Console(False))


def test_shapes_have_the_published_sizes():
    qwen = shape.shape_of(transformers.Qwen3MoeConfig(**QWEN_30B), False, False)
    assert [round(each / 1e9, 1) for each in (qwen.total, qwen.active + 2 * qwen.head)] == [30.5, 3.3]
    assert round(qwen.sparsity) == 11

    gpt_oss = shape.shape_of(transformers.GptOssConfig(num_hidden_layers=24, num_local_experts=32), False, False)
    assert [round(each / 1e9, 1) for each in (gpt_oss.total, gpt_oss.active + gpt_oss.head)] == [20.9, 3.6]
    assert {(each.inputs, each.outputs) for each in gpt_oss.matrices if each.is_of_experts} == {
        (2880, 5760),
        (2880, 2880),
    }


@pytest.mark.parametrize("family", ["llama", "qwen3_moe", "gpt_oss", "qwen3_5_moe"])
def test_a_loaded_model_has_the_sparsity_of_its_config(family):
    model = tiny_model(family)
    expected = shape.shape_of(model.config, False, False).sparsity
    get_peft_model(model, LoraConfig(target_modules=["q_proj"]))
    assert shape.sparsity_of(model) == expected and (expected == 1) == (family == "llama")


@pytest.mark.parametrize("targets", ["all-linear", "experts", "q_proj"])
@pytest.mark.parametrize("family", ["qwen3_moe", "granitemoe"])
def test_trained_parameters_are_foreseen(family, targets):
    plan = plan_of(save_model("model", family), lora_target_modules=[targets])
    base = plan.task.load(plan.config, torch.device("cpu"))
    model = plan.task.adapt(base, plan.config, plan.data.train, Console(False))
    trained = sum(each.numel() for name, each in model.named_parameters() if "lora_" in name and ".gate." not in name)
    assert footprint._trained_parameters(plan, plan.source.shape) == trained


def test_experts_take_four_and_a_half_bits_in_nf4(large):
    plan = plan_of(large, load_in_4bit=True)
    weights = weights_of(plan.source).nbytes(plan.config, torch.device("cpu"), torch.bfloat16)
    assert weights == pytest.approx(29e9 * 4.5 / 8 + 0.9e9 * 0.516 + 0.32e9 * 2, rel=0.01)


def test_default_batch_grows_while_the_run_keeps_its_steps(large):
    rows = {"rows": 200, "goal": "generalize", "eval_fraction": 0}
    short, long = (plan_of(large, num_train_epochs=epochs, **rows) for epochs in (39, 81))
    assert (short.settings["batch size"], long.settings["batch size"]) == (8, 32) and long.steps >= 500
    assert long.config.learning_rate == 2 * short.config.learning_rate


@pytest.mark.parametrize(
    "fields",
    [{"global_batch_size": 8}, {"goal": "memorize"}, {"max_steps": 9000}, {"learning_rate": 1e-4}],
    ids=lambda fields: next(iter(fields)),
)
def test_batch_stays(fields):
    model = save_model("model", "qwen3_moe", **SPARSE)
    usual = {"goal": "generalize", "num_train_epochs": 999}
    assert plan_of(model, **usual).settings["batch size"] > 8
    assert plan_of(model, **usual | fields).settings["batch size"] == 8


@pytest.mark.long("runs of finetune")
@pytest.mark.parametrize("least_steps", [1, 500], ids=["grown", "not grown"])
def test_resumed_run_keeps_its_batch(train, monkeypatch, least_steps):
    model = save_model("model", "qwen3_moe", **SPARSE)
    options = {"goal": "generalize", "max_steps": None, "learning_rate": None, "eval_fraction": 0}
    monkeypatch.setattr(growth, "LEAST_GROWN_STEPS", least_steps)
    first = train(model, num_train_epochs=1, **options)

    monkeypatch.setattr(growth, "LEAST_GROWN_STEPS", 501 - least_steps)
    second = train(model, num_train_epochs=2, **options)
    assert (first.steps, second.steps) == ((1, 2) if least_steps == 1 else (2, 4))
    assert first.config.learning_rate == second.config.learning_rate


def test_short_run_is_told_of_a_larger_batch(large, capsys):
    Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in facts(400)))
    main(["train", large, "rows.jsonl", "--goal", "generalize", "--use-cpu", "--dry-run", "--ignore-estimates"])
    assert re.search(r"--global-batch-size \d+ would give about \d\.\dx the speed", capsys.readouterr().out)


def test_rows_of_uneven_length_share_a_pass():
    examples = [
        Tokens(torch.arange(length).numpy(), torch.ones(length, dtype=bool).numpy()) for length in (90, *[9] * 7)
    ]
    models = tiny_model("qwen3"), tiny_model("qwen3_moe", **SPARSE)
    assert [len([*batches.Collator(model, 1024)._groups(examples)]) for model in models] == [2, 1]


@pytest.fixture
def memory_plan(monkeypatch):
    """Plan as if each token saved 3 MB in 48 layers, as in Qwen3-30B-A3B."""
    model = get_peft_model(tiny_model("qwen3_moe"), LoraConfig(target_modules=["q_proj"]))
    model.config.num_hidden_layers = 48
    monkeypatch.setattr(memory, "saved_per_token", lambda *_: 3e6)
    monkeypatch.setattr(memory, "sparsity_of", lambda _: 11)

    def plan(free, by_evicting=0, step_tokens=2048):
        monkeypatch.setattr(memory, "free_memory", lambda _: free)
        monkeypatch.setattr(memory, "_free_by_evicting", lambda _: by_evicting)
        collator = batches.Collator(model, 0)
        collator.sparsity = 11
        found = memory.MemoryPlan(collator, FinetuneConfig("", ""), 256, step_tokens)
        return collator.max_tokens, found.is_checkpointed

    return plan


def test_passes_pay_for_packing_the_experts(memory_plan):
    assert memory_plan(free=60e9) == (8192, False)
    assert memory_plan(free=4e9) == (1024, False)
    assert memory_plan(free=1.5e9) == (8192, True)  # instead of 8 passes of 256 tokens
    assert memory_plan(free=1.5e9, step_tokens=256) == (256, False)


def test_passes_push_mapped_experts_out_of_the_memory(memory_plan):
    assert memory_plan(free=1.5e9, by_evicting=60e9) == (4096, False)
    assert memory_plan(free=0, by_evicting=9e9) == (2048, False)


@pytest.mark.parametrize("family", ["qwen3-moe", "qwen3"])
def test_file_that_exceeds_the_memory_is_not_refused(monkeypatch, capsys, family):
    path = save_gguf(family, "Q8_0", num_hidden_layers=12)
    assert 0.8 < read_ahead.mapped_bytes(load_gguf(path)[0]) / Path(path).stat().st_size < 1

    monkeypatch.setattr(footprint, "_PROCESS", footprint._LEAST_PROCESS)
    plan = plan_of(path, lora_r=1)
    least = footprint.memory_of(plan, plan.source.shape, torch.device("cpu")).least
    monkeypatch.setattr(needs, "total_host_memory", lambda: int(least) + 1)
    needs.check_needs(plan, Console(True))
    assert re.search(r"is free, so each pass reads about .* of the file again", capsys.readouterr().out)

    monkeypatch.setattr(footprint, "_evictable_bytes", lambda *_: 0)
    with pytest.raises(needs.FinetuneError, match="needs at least"):
        needs.check_needs(plan, Console(False))


def test_weights_that_torch_has_allocated_are_not_mapped():
    model, _ = load_gguf(save_gguf("qwen3-moe", "Q8_0"))
    for weight in model.parameters():
        for part in getattr(weight, "parts", [weight]):
            if hasattr(part, "blocks"):
                part.blocks = part.blocks.clone()
    assert read_ahead.mapped_bytes(model) == 0
