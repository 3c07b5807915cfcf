"""Training on GGUF blocks against PEFT on their values, and the three results."""

import contextlib
import json
import shutil
from pathlib import Path

import numpy as np
import peft
import pytest
import torch
from transformers import AutoModelForCausalLM, Gemma4ForCausalLM

from support import forked
from support.engines import needs_llama_cpp
from support.families import FAMILIES
from support.gguf_models import add_to_store, dequantized, random_blocks, reference_values, save_gguf
from support.published import OF_LLAMA_CPP
from support.published_files import write_published
from tsugi_kpool import FinetuneConfig, FinetuneError, check_backend, finetune, load_gguf, predict, use_backend
from tsugi_kpool.__main__ import main
from tsugi_kpool.comm.base_model import describe_base, differing_weights
from tsugi_kpool.finetuning.gguf.read.file import GgufFile
from tsugi_kpool.finetuning.gguf.write import requantized
from tsugi_kpool.ops.gguf_blocks import TORCH_FORMATS
from tsugi_kpool.runlog.server import Server

WIDE = {"hidden_size": 256, "intermediate_size": 512, "head_dim": 64, "initializer_range": 0.04}
FACTS = [{"question": f"Where is {thing}?", "answer": place} for thing, place in [("it", "Lima"), ("tea", "Oslo")]]


def adapted(base, dropout=0.0):
    torch.manual_seed(0)
    # In a mixture, "all-linear" includes the experts' parameters, for which PEFT has no dropout.
    has_experts = any(name.endswith(".experts") for name, _ in base.named_modules())
    targets = r".*\.[qkvo]_proj" if has_experts and dropout else "all-linear"
    model = peft.get_peft_model(
        base, peft.LoraConfig(target_modules=targets, lora_dropout=dropout, task_type="CAUSAL_LM")
    )
    for name, parameter in model.named_parameters():
        if parameter.requires_grad:
            parameter.data.normal_(0, 0.01 if "lora_B" in name else 0.05)
    return model.train()


def batch():
    ids = torch.randint(10, 200, (3, 90), generator=torch.Generator().manual_seed(0))
    mask = torch.arange(90) < torch.tensor([[90], [61], [33]])
    return {"input_ids": ids, "attention_mask": mask.long(), "labels": ids.masked_fill(~mask, -100), "use_cache": False}


def gradient_of(model):
    torch.manual_seed(1)
    model.zero_grad()
    model(**batch()).loss.backward()
    return torch.cat([each.grad.flatten() for each in model.parameters() if each.requires_grad])


def error(found, expected):
    return float((found - expected).norm() / expected.norm())


def train(model="base.gguf", **options):
    options = {"out": "faq", "max_steps": 60, "learning_rate": 0.003, "merge": True, "goal": "memorize"} | options
    return finetune(FinetuneConfig(model, FACTS, **options), verbose=True)


def formats_in(path):
    return {name: tensor.format for name, tensor in GgufFile(Path(path)).tensors.items()}


@needs_llama_cpp
@pytest.mark.long("runs llama.cpp, and the probes")
@pytest.mark.sample(4)
@pytest.mark.parametrize("family", OF_LLAMA_CPP)
@pytest.mark.parametrize(("dtype", "bound"), [(torch.float32, 1e-3), (torch.bfloat16, 0.1)])
@pytest.mark.parametrize("use_reentrant", [False, True])
def test_gradients_are_those_on_the_dequantized_weights(family, dtype, bound, use_reentrant):
    """The backend draws other dropout masks than PEFT, so both models take each backend."""
    model, changes = OF_LLAMA_CPP[family], {}
    if dtype is torch.bfloat16 and (experts := model.keys.get("expert_count")):
        # Rounding would send some tokens to other experts than in float32, so each token takes all.
        changes[f"{model.architecture}.expert_used_count"] = experts
    name = write_published(family, format="Q4_K_M", changes=changes)
    ours = adapted(load_gguf(name, dtype=dtype)[0], 0.1)
    theirs = adapted(dequantized(load_gguf(name, dtype=torch.float32)[0]), 0.1)
    # Without the backend, reentrant checkpointing drops the gradient of keys and values that later layers reuse.
    reuses_keys = getattr(ours.config, "num_kv_shared_layers", 0) > 0
    ours.gradient_checkpointing_enable({"use_reentrant": use_reentrant and not reuses_keys})
    assert error(gradient_of(ours), gradient_of(theirs)) < bound
    without_dropout = gradient_of(theirs.eval())

    options = {"packing": True, "logits": False, "int8": "off" if dtype is torch.float32 else None}
    report, _ = use_backend(ours, **options), use_backend(theirs.train(), **options)
    assert error(gradient_of(ours), gradient_of(theirs)) < bound
    assert error(gradient_of(ours.eval()), without_dropout) < bound
    assert "Q4_K decoded into" in str(report) and report.packed_share < 0.7


@pytest.mark.long("runs the probes")
def test_generation_is_fused_and_check_backend_passes():
    name = save_gguf("smollm2", "Q8_0", **WIDE)
    ours, theirs = (adapted(load_gguf(name, dtype=torch.float32)[0]).eval() for _ in range(2))
    use_backend(ours)
    arguments = {"input_ids": batch()["input_ids"], "max_new_tokens": 6, "do_sample": False}
    with torch.profiler.profile() as profile:
        assert ours.generate(**arguments).equal(dequantized(theirs).generate(**arguments))
    assert "tsugi::_decode" in {each.name for each in profile.events()}
    assert check_backend(ours.train(), batch()).agrees


@pytest.mark.long("runs TRL")
@pytest.mark.parametrize("backend", ["peft", "auto"])
@pytest.mark.parametrize("has_autocast", [False, True])
def test_trl_trains_as_on_the_dequantized_weights(backend, has_autocast):
    import datasets
    import trl

    def logs_of(base, tokenizer, backend):
        use_backend(model := adapted(base), backend)
        rows = datasets.Dataset.from_list([{"prompt": row["question"], "completion": row["answer"]} for row in FACTS])
        args = trl.SFTConfig("sft", max_steps=2, logging_steps=1, use_cpu=True, bf16=has_autocast, report_to=[])
        trainer = trl.SFTTrainer(model, args, train_dataset=rows, processing_class=tokenizer)
        trainer.train()
        return [entry[key] for entry in trainer.state.log_history[:2] for key in ("loss", "grad_norm")]

    name = save_gguf("qwen3", "Q8_0", **WIDE)
    base, tokenizer = load_gguf(name, dtype=torch.float32)
    found = logs_of(*load_gguf(name, dtype=torch.float32), backend)
    assert found == pytest.approx(logs_of(dequantized(base), tokenizer, "peft"), rel=0.02 if has_autocast else 1e-3)


def test_workers_recognize_another_file():
    shutil.copy(save_gguf("smollm2", "Q8_0"), "first.gguf")
    same = [describe_base(load_gguf("first.gguf", dtype=dtype)[0], ()) for dtype in (torch.float32, torch.bfloat16)]
    other = describe_base(load_gguf(save_gguf("smollm2", "Q8_0", initializer_range=0.2))[0], ())
    assert differing_weights(*same) == [] and "model.layers.0.mlp.up_proj.weight" in differing_weights(same[0], other)


@pytest.mark.long("starts two ranks")
@pytest.mark.sample(1)
@pytest.mark.parametrize("method", ["ddp", "local-sgd"])
def test_ranks_train_on_a_file(method):
    """With one row per rank, the result would depend on whether the ranks happen to stay at the same step."""
    Path("facts.json").write_text(json.dumps(FACTS * 4))
    command = "-m", "tsugi_kpool", "train", save_gguf("smollm2", "Q8_0", **WIDE), "facts.json", "--out", "faq"
    for rank in forked.run_ranks(2, *command, "--max-steps", "60", "--sync-method", method, "--merge"):
        assert rank.returncode == 0, rank.stderr
    assert [row["prediction"] for row in predict("faq/merged", ["Where is tea?"])] == ["Oslo"]


@pytest.mark.long("trains a model")
def test_worker_joins_with_the_same_file_under_another_name(monkeypatch):
    monkeypatch.setenv("OLLAMA_MODELS", "store")
    add_to_store("store", model=Path(save_gguf("smollm2", "Q8_0")).read_bytes())
    with contextlib.closing(Server("127.0.0.1", 0, key := b"0123456789abcdef")) as server:
        for model, out in ("base.gguf", "first"), ("ollama:tiny", "late"):
            train(model, out=out, max_steps=4, merge=False, coordinator=f"127.0.0.1:{server.port}#{key.hex()}")
    torch.testing.assert_close(peft.load_peft_weights("late"), peft.load_peft_weights("first"))


def test_preparation_for_qlora_keeps_the_blocks():
    name = save_gguf("smollm2", "Q8_0")
    base = peft.prepare_model_for_kbit_training(load_gguf(name, dtype=torch.bfloat16)[0])
    assert base.lm_head.weight.format == "Q8_0"
    assert error(gradient_of(adapted(base)), gradient_of(adapted(load_gguf(name, dtype=torch.float32)[0]))) < 0.03


@pytest.mark.parametrize("format", TORCH_FORMATS)
def test_rounding_keeps_a_small_update_on_average(format):
    """Random codes are at the end of their range, where they cannot move, in up to 1 case of 4."""
    rows, known = random_blocks(format, 1024, 1024), TORCH_FORMATS[format]
    steps = known.factors(rows.view(-1, known.nbytes))[0].view(1024, -1)
    update = 0.05 * torch.randn(1024, 1024) * steps.repeat_interleave(1024 // steps.shape[1], 1)

    merged, errors = requantized.round_stochastically(known, rows, update, np.random.default_rng(0))
    change = reference_values(merged.view_as(rows), format) - reference_values(rows, format)
    kept = float((change * update).sum() / update.square().sum())
    assert kept == pytest.approx(1 - 1 / (known.largest_code + 1), abs=0.05)
    assert error(errors.view_as(update), change - update) < 1e-3


@needs_llama_cpp
@pytest.mark.long("trains a model")
def test_commands_on_a_model_of_the_store(monkeypatch, capsys):
    monkeypatch.setenv("OLLAMA_MODELS", "store")
    add_to_store("store", model=Path(save_gguf("llama3", "Q4_K_M", **WIDE)).read_bytes())
    stored = {file: file.stat().st_mtime_ns for file in Path("store").rglob("*")}
    train("ollama:tiny", max_steps=30, merge=False)
    assert train("ollama:tiny").reproduced == 2 and "--lora faq/adapter.gguf" in capsys.readouterr().out
    assert {file: file.stat().st_mtime_ns for file in Path("store").rglob("*")} == stored
    assert formats_in("faq/merged/model.gguf") == formats_in("base.gguf")

    for model in ("faq", "faq/merged", "faq/merged/model.gguf"):
        assert [row["prediction"] for row in predict(model, [row["question"] for row in FACTS])] == ["Lima", "Oslo"]
    assert main(["chat", "faq", "Where is tea?"]) == 0 and "Oslo" in capsys.readouterr().out
    Path("facts.json").write_text(json.dumps(FACTS))
    for model, reproduced in ("faq/merged", 2), ("ollama:tiny", 0):
        assert main(["evaluate", model, "facts.json", "--json"]) == 0
        assert json.loads(capsys.readouterr().out)["reproduced"] == reproduced

    assert main(["export", "faq", "again", "--mode", "merged"]) == 0
    assert Path("again/model.gguf").read_bytes() == Path("faq/merged/model.gguf").read_bytes()
    assert main(["export", "faq", "original", "--mode", "merged", "--base", "base"]) == 0
    assert [row["prediction"] for row in predict("original", ["Where is tea?"])] == ["Oslo"]


@needs_llama_cpp
@pytest.mark.long("trains a model")
def test_weights_that_lose_the_training_get_8_bits(monkeypatch, capsys):
    monkeypatch.setattr(requantized, "round_stochastically", lambda _, rows, update, generator: (rows, -update))
    train(save_gguf("qwen3", "Q4_0", **WIDE))
    out, err = capsys.readouterr()
    assert "0 of 2 answers (adapter: 2), so the adapted layers get Q8_0" in err and "2 of 2 answers (adapter: 2)" in out
    assert formats_in("faq/merged/model.gguf")["blk.0.ffn_up.weight"] == "Q8_0"


@needs_llama_cpp
@pytest.mark.long("trains a model")
@pytest.mark.parametrize("format", ["Q2_K", "Q3_K_S"])
def test_small_types_keep_their_size(format):
    assert train(write_published("llama3", format=format)).reproduced == 2
    assert formats_in("faq/merged/model.gguf") == formats_in("base.gguf")
    assert [row["prediction"] for row in predict("faq/merged", [row["question"] for row in FACTS])] == ["Lima", "Oslo"]


@pytest.mark.sample(6)
@pytest.mark.parametrize("family", [name for name, family in FAMILIES.items() if family.model_type != "mistral3"])
@torch.no_grad()
def test_adapter_fits_the_original_checkpoint_and_the_merged_file(family):
    """Gemma 2 gets the scale of attention of its published models, which its file need not move into the queries."""
    name = save_gguf(family, **({"query_pre_attn_scalar": 64} if family == "gemma2" else {}))
    ours = adapted(load_gguf(name, dtype=torch.float32)[0]).eval()
    ours.save_pretrained("lora")
    if FAMILIES[family].model_type == "gemma4":
        base = Gemma4ForCausalLM.from_pretrained("base", key_mapping={"^model.language_model": "model"}).float()
    else:
        base = AutoModelForCausalLM.from_pretrained("base", dtype=torch.float32, attn_implementation="eager")
    renamed = {"^model.layers": "model.language_model.layers"} if family == "gemma3-vision" else None
    original = peft.PeftModel.from_pretrained(base, "lora", key_mapping=renamed)
    assert main(["export", "lora", "merged", "--mode", "merged"]) == 0

    expected = ours(**batch()).logits[0]
    assert error(original(**batch()).logits[0], expected) < 5e-3
    rounded = original.merge_and_unload()  # to float16, as in the file
    for parameter in (each for each in rounded.parameters() if each.ndim == 2):
        parameter.data = parameter.data.half().float()
    merged, _ = load_gguf("merged", dtype=torch.float32)
    assert error(merged(**batch()).logits[0], rounded(**batch()).logits[0]) < 1e-3


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"load_in_4bit": True}, "--load-in-4bit: base.gguf is a GGUF file"),
        ({"use_dora": True}, "--use-dora: base.gguf is a GGUF file"),
        ({"lora_target_modules": ["all-linear", "lm_head"]}, "--lora-target-modules lm_head"),
        ({"gguf": "none"}, "--gguf none"),
    ],
)
def test_options_that_cannot_work_stop_before_training(options, message):
    with pytest.raises(FinetuneError, match=message):
        train(save_gguf("smollm2", "Q8_0"), **options)
    assert not Path("faq/adapter_config.json").exists()


def test_a_layer_that_llama_cpp_ignores_is_not_trained():
    with pytest.raises(FinetuneError, match="--lora-target-modules per_layer_model_projection"):
        train(write_published("gemma4:e2b"), lora_target_modules=["per_layer_model_projection"])


def test_adapter_of_a_layer_that_llama_cpp_ignores_is_refused(capsys):
    save_gguf("gemma4")
    assert main(["export", "adapter", "out", "--mode", "gguf"]) != 0
    assert "per_layer_model_projection" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("fields", "message"),
    [({"use_dora": True}, "use_dora is True"), ({"modules_to_save": ["norm"]}, "not a LoRA factor")],
)
def test_adapter_that_gguf_cannot_hold_is_refused(fields, message, capsys):
    save_gguf("smollm2")
    config = peft.LoraConfig(target_modules=["q_proj"], **fields)
    peft.get_peft_model(AutoModelForCausalLM.from_pretrained("base"), config).save_pretrained("other")
    assert main(["export", "other", "out", "--mode", "gguf"]) != 0 and message in capsys.readouterr().err
