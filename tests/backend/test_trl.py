"""TRL's unmodified trainers learn the same adapter with ``use_backend``, from fewer positions."""

import pytest
import torch
from datasets import Dataset

from decoders import adapted, device_kind, error, wide_llama  # noqa: F401
from support.causal_models import tiny_model
from support.chat_models import byte_tokenizer
from tsugi_kpool import use_backend
from tsugi_kpool.backend.frozen.quantized import INT8_KERNELS

trl = pytest.importorskip("trl", reason="TRL's newest needs Python 3.11")


def row(index):
    prompt = [{"role": "system", "content": "Answer in few words."}, {"role": "user", "content": f"{index} " * index}]
    chosen, rejected = ([{"role": "assistant", "content": text}] for text in ("yes " * (9 - index), "no " * index))
    return {"prompt": prompt, "completion": chosen, "chosen": chosen, "rejected": rejected}


def mean_token(completion_ids, **_):
    return [sum(ids) / len(ids) for ids in completion_ids]


#: The columns of each method, and the arguments of its config and of its trainer.
METHODS = {
    "SFT": (["prompt", "completion"], {}, {}),
    "DPO": (["prompt", "chosen", "rejected"], {}, {}),
    "GRPO": (["prompt"], dict(num_generations=2, max_completion_length=6, beta=0.1), dict(reward_funcs=mean_token)),
}


def distillation():
    return ["prompt"], dict(max_completion_length=6), dict(teacher_model=tiny_model("llama"))


def train(method, backend, folder, checkpointing, dropout=0.0, model=None, **more):
    columns, settings, arguments = METHODS.get(method) or distillation()
    common = dict(use_cpu=True, bf16=False, optim="sgd", learning_rate=0.05, max_steps=3, per_device_train_batch_size=4)
    common |= dict(gradient_checkpointing=checkpointing, save_strategy="no", report_to="none", disable_tqdm=True)
    config = getattr(trl, f"{method}Config")(folder, **common, **settings, **more)
    model = model or adapted(lora={"lora_dropout": dropout})
    data = Dataset.from_list([row(index) for index in range(1, 9)]).select_columns(columns)
    trainer = getattr(trl, f"{method}Trainer")(
        model, args=config, train_dataset=data, processing_class=byte_tokenizer(), **arguments
    )
    weights = lambda: torch.cat([p.detach().flatten() for p in model.parameters() if p.requires_grad])  # noqa: E731
    before, report = weights(), use_backend(trainer.model, backend)
    trainer.train()
    return weights() - before, report


@pytest.mark.long("trains with each of TRL's trainers twice")
@pytest.mark.pairwise
@pytest.mark.parametrize("checkpointing", [False, True])
@pytest.mark.parametrize("method", METHODS)
def test_trainer_learns_the_same_adapter(method, checkpointing, tmp_path, device_kind):  # noqa: F811
    want, _ = train(method, "peft", tmp_path, checkpointing)
    got, report = train(method, "auto", tmp_path, checkpointing)
    assert error(got, want) < 1e-3 and report.packed_share < 0.8 and not report.fallback_calls, report
    assert device_kind == "torch" or report.rewrite_calls["TRL's head"].fast_calls >= 3, report


@pytest.mark.long("trains with each of TRL's trainers twice")
@pytest.mark.sample(3)
@pytest.mark.parametrize("reentrant", [False, True])
@pytest.mark.parametrize("method", METHODS)
def test_checkpointing_changes_nothing_with_dropout(method, reentrant, tmp_path):
    settings = {"dropout": 0.2} | ({"disable_dropout": False} if method == "DPO" else {})
    want, _ = train(method, "auto", tmp_path, False, **settings)
    got, report = train(
        method, "auto", tmp_path, True, **settings, gradient_checkpointing_kwargs={"use_reentrant": reentrant}
    )
    assert error(got, want) < 1e-3
    assert method != "GRPO" or report.rewrites["generation"] == ""


@pytest.mark.long("trains twice")
@pytest.mark.parametrize(("method", "settings"), [("SFT", {"neftune_noise_alpha": 5.0}), ("Distillation", {})])
def test_neftune_and_distillation_pack(method, settings, tmp_path):
    if not hasattr(trl, f"{method}Trainer"):
        pytest.skip("this version of TRL has no such trainer")
    want, _ = train(method, "peft", tmp_path, True, **settings)
    got, report = train(method, "auto", tmp_path, True, **settings)
    assert error(got, want) < 1e-3 and report.rewrite_calls["packing"].fast_calls == 3, report


@pytest.mark.long("trains a wide model")
@pytest.mark.skipif(torch.bfloat16 not in INT8_KERNELS, reason="this CPU does not use int8")
@pytest.mark.parametrize(("method", "chosen"), [("SFT", "all"), ("DPO", "off")])
def test_only_sft_has_an_int8_forward_pass(method, chosen, tmp_path):
    _, report = train(method, "auto", tmp_path, True, model=wide_llama(torch.bfloat16, num_hidden_layers=1))
    assert [int8 for int8, _ in report.precisions] == [chosen], report
