"""test_pure_python.py runs these tests with the pure Python wheel, as on a CPU that emulates both 16-bit dtypes."""

import copy
import re

import pytest
import torch
from datasets import Dataset
from peft import LoraConfig, get_peft_model

from support.chat_models import byte_tokenizer
from support.peft_models import tiny_llama
from tsugi_kpool import ops, use_backend
from tsugi_kpool.backend.frozen import widened


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    assert ops.is_pure_python()
    monkeypatch.setattr(widened, "_BLOCK", 2**8)


def adapted(dtype, **options):
    config = LoraConfig(target_modules="all-linear", init_lora_weights=False, task_type="CAUSAL_LM", **options)
    return get_peft_model(tiny_llama(vocab_size=600, attention_bias=True).to(dtype), config).train()


def gradient(model, loss):
    torch.manual_seed(0)
    model.zero_grad()
    loss(model).backward()
    return torch.cat([each.grad.flatten() for each in model.parameters() if each.requires_grad])


def assert_same_gradient_without_emulation(model, want, loss):
    assert (gradient(model, loss) - want).norm() < 0.02 * want.norm()
    with torch.profiler.profile(record_shapes=True) as profile:
        gradient(model, loss)
    events = profile.profiler.kineto_results.events()
    matmuls = (each for each in events if re.match(r"aten::.*(mm_?$|attention)", each.name()))
    assert {each.dtypes()[0] for each in matmuls if all(each.shapes()[0])} == {"float"}


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("checkpointing", [None, {"use_reentrant": False}, {"use_reentrant": True}])
@pytest.mark.parametrize(("dropout", "options"), [(0.1, {}), (0.0, {"packing": True, "logits": False})])
def test_step(dtype, checkpointing, dropout, options):
    ids, mask = torch.randint(600, (3, 32)), torch.arange(32) < torch.tensor([[32], [20], [9]])

    def loss(model):
        return 64 * model(input_ids=ids, attention_mask=mask.long(), labels=ids.masked_fill(~mask, -100)).loss

    model = adapted(dtype, lora_dropout=dropout)
    want = gradient(copy.deepcopy(model).float(), loss)
    if checkpointing:
        model.gradient_checkpointing_enable(checkpointing)
    assert "15 x torch in float32" in str(use_backend(model, **options))
    assert_same_gradient_without_emulation(model, want, loss)


@pytest.mark.parametrize("attention", ["sdpa", "eager"])
def test_adapters_in_bfloat16(attention):
    ids = torch.randint(600, (2, 32))

    def loss(model):
        return model(input_ids=ids, labels=ids).loss

    model = adapted(torch.bfloat16).bfloat16()
    model.set_attn_implementation(attention)
    want = gradient(copy.deepcopy(model).float(), loss)
    use_backend(model)
    assert_same_gradient_without_emulation(model, want, loss)


@pytest.mark.parametrize("autocast", [False, True])
def test_trl(tmp_path, autocast):
    trl = pytest.importorskip("trl", reason="TRL's newest needs Python 3.11")
    rows = Dataset.from_dict({"prompt": ["Why?", "And what then?"], "completion": [" Because it is so.", " No."]})
    arguments = trl.SFTConfig(tmp_path, use_cpu=True, bf16=False)
    trainer = trl.SFTTrainer(adapted(torch.bfloat16), arguments, train_dataset=rows, processing_class=byte_tokenizer())

    @torch.autocast("cpu", enabled=autocast)
    def loss(model):
        return trainer.compute_loss(model, trainer.data_collator([*trainer.train_dataset]))

    want = gradient(trainer.model, loss)
    report = use_backend(trainer.model)
    assert_same_gradient_without_emulation(trainer.model, want, loss)
    assert report.rewrite_calls["TRL's head"].fast_calls == 2


def test_inference_and_other_variants():
    ids = torch.randint(600, (2, 32))
    for options in {}, {"use_dora": True}, {"lora_bias": True}:
        model = adapted(torch.bfloat16, **options).eval()
        want = model(ids).logits.float()
        use_backend(model)
        for mode in torch.inference_mode, torch.enable_grad:
            with mode():
                assert (model(ids).logits - want).norm() < 0.02 * want.norm()
        assert model.generate(input_ids=ids, max_new_tokens=2, min_new_tokens=2).shape == (2, 34)
