"""Whole steps on CUDA are as close to float32 as PEFT's, and do not make the host wait."""

from collections import Counter

import pytest
import torch

from gpu_steps import (
    HALF,
    IS_T4,
    LEAN,
    Step,
    batch_of,
    loss_and_gradients,
    on_gpu,
    once_as,
    only_as,
    paths_of_a_real_model,
    worst_error,
)
from observed import IS_STAND_IN, calls, has_called
from tsugi_kpool import check_backend, use_backend
from tsugi_kpool.backend.lora import linear, matmuls
from tsugi_kpool.backend.rewrites import reading
from tsugi_kpool.backend.rewrites.base import lengths
from tsugi_kpool.backend.rewrites.head import loss
from tsugi_kpool.backend.rewrites.layers import attention, cudnn, norm
from tsugi_kpool.backend.rewrites.probing.trainers import TrainerStep
from tsugi_kpool.ops import varlen

fails_an_assertion_on_the_device = pytest.mark.skipif(not IS_STAND_IN, reason="a real device is then unusable")
WINDOW = dict(sliding_window=24)
FLOAT32 = dict(dtype=torch.float32, autocast=False)
EXPERTS = dict(target_modules=["q_proj"], target_parameters=["experts.gate_up_proj", "experts.down_proj"])
#: Every run of CI compares these.
CORE = {
    "the one line": Step(options={}, rows="one"),
    "QLoRA with prefixes": Step("qwen2", weights="nf4", rows="prefixes", checkpointing="plain", is_large=True),
}
OTHERS = {
    "without autocast": Step(options={}, rows="one", autocast=False),
    "padded": Step(options={}),
    "packed with logits": Step(options=dict(packing=True)),
    "documents": Step(options={}, rows="documents"),
    "large": Step(is_large=True),
    "large without autocast": Step(is_large=True, autocast=False),
    "16-bit adapters": Step(adapter_dtype=HALF),
    "rank 40": Step(lora=dict(r=40), is_large=True),
    "rank 40 without autocast": Step(lora=dict(r=40), autocast=False),
    "ranks 8 and 40": Step(lora=dict(r=40, rank_pattern={"v_proj": 8, "gate_proj": 8}), is_large=True),
    "float16 autocast": Step(dtype=torch.float16, autocast=torch.float16, is_large=True),
    "reentrant": Step(checkpointing="reentrant", is_large=True),
    "offloaded": Step(checkpointing="offloaded", rows="prefixes", is_large=True),
    "NF4 as in TRL": Step(weights="nf4", adapter_dtype=HALF, checkpointing="plain", is_large=True),
    "NF4 prepared for k-bit training": Step(weights="kbit", is_large=True),
    "NF4 of the other 16-bit dtype": Step(weights="nf4", dtype=torch.bfloat16 if IS_T4 else torch.float16),
    "float32 under autocast": Step(dtype=torch.float32),
    "float32": Step(dtype=torch.float32, autocast=False, rows="prefixes"),
    "two GPUs": Step(on_two_gpus=True),
    "two GPUs with logits": Step(on_two_gpus=True, options={}),
    "DoRA": Step(lora=dict(use_dora=True)),
    "embeddings": Step(lora=dict(target_modules=["embed_tokens", "v_proj", "lm_head"])),
    "trained head": Step(lora=dict(modules_to_save=["lm_head", "norm"]), dtype=torch.float32, is_large=True),
    "Mistral": Step("mistral", WINDOW, rows="prefixes"),
    "Qwen3": Step("qwen3", dict(head_dim=128)),
    "heads of 24": Step(fields=dict(head_dim=24), rows="prefixes"),
    "Gemma 3": Step("gemma3_text", WINDOW | dict(head_dim=256, layer_types=["sliding_attention", "full_attention"])),
    "Phi-3": Step("phi3"),
    "GPT-2": Step("gpt2"),
    "LFM2": Step("lfm2"),
    # In 16 bits, PEFT's own error varies sevenfold between batches for Qwen3.5, and exceeds 25% for a random Gemma 4.
    "Qwen3.5": Step("qwen3_5", dict(head_dim=32), dict(target_modules=".*language_model.*proj(_qkv|_z)?"), **FLOAT32),
    "Gemma 4": Step("gemma4_text", dict(vocab_size_per_layer_input=1500), **FLOAT32),
}
#: In 16 bits, every token takes every expert, so that rounding cannot change the choice.
MIXTURES = {
    "Qwen3": Step("qwen3_moe", dict(num_experts=3, num_experts_per_tok=3), EXPERTS),
    "Qwen3 with rank 40": Step("qwen3_moe", dict(num_experts=3, num_experts_per_tok=3), EXPERTS | dict(r=40)),
    "gpt-oss": Step("gpt_oss", dict(num_local_experts=3, num_experts_per_tok=3), EXPERTS, checkpointing="plain"),
    "Qwen3 in float32": Step("qwen3_moe", lora=EXPERTS, checkpointing="reentrant", **FLOAT32),
    "gpt-oss in float32": Step("gpt_oss", lora=EXPERTS, **FLOAT32),
}


@pytest.mark.parametrize("name", CORE)
def test_usual_step_runs_on_the_fused_kernels(name):
    report = CORE[name].compare()
    assert not report.fallback_calls and not has_called("gemm_4bit")
    assert all(map(has_called, ("tsugi_gated", "tsugi_rope", "tsugi_softmax", "fused_rms_norm", "attention_backward")))
    assert has_called("tsugi_lora") != IS_T4


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", OTHERS)
def test_step(name):
    step = OTHERS[name]
    report = step.compare()
    assert report.packed_share < 0.7 or not step.options
    assert not has_called("gemm_4bit")


@pytest.mark.sample(1)
@pytest.mark.parametrize("name", MIXTURES)
def test_step_with_experts(name):
    report = MIXTURES[name].compare()
    assert IS_T4 or (has_called("tsugi_lora_experts_dy_pass") and not report.fallback_calls)


@once_as(75)
def test_step_with_lengths_rounded_as_on_mps(monkeypatch):
    monkeypatch.setattr(lengths, "ROUNDING", {"cuda"})
    report = Step(rows="prefixes", checkpointing="plain", is_large=True).compare()
    assert report.packed_share == 96 / 224


def test_labels_that_read_left_padding():
    """With cuDNN's finite mask, PEFT's padding attends to the whole row, so its error is taken without those labels."""
    (model, exact), batch = Step().models(), batch_of("left")
    others = batch | {"labels": batch["labels"].masked_fill(batch["attention_mask"].cumsum(1) == 1, -100)}
    limit = 1.5 * worst_error(loss_and_gradients(model, others), loss_and_gradients(exact, others, autocast=False))

    with paths_of_a_real_model():
        use_backend(model, **LEAN)
        ours = loss_and_gradients(model, batch)
    assert worst_error(ours, loss_and_gradients(exact, batch, autocast=False)) < limit < 0.1


@only_as(90)
def test_check_backend_names_left_padding():
    model, _ = Step(fields=dict(num_hidden_layers=1), lora=dict(target_modules=["q_proj", "v_proj"])).models()
    use_backend(model, **LEAN)
    check = check_backend(model, on_gpu(batch_of("left")))
    assert not check.agrees and "predicted from left padding" in str(check)


def changing_result(owner, name, change):
    right = getattr(owner, name)
    return owner, name, lambda *args: change(right(*args))


#: The step that must notice a fault, and the attribute that is replaced.
FAULTS = {
    "the causal mask of a shared prefix": ("QLoRA with prefixes", (varlen, "_CAUSAL_FROM_BOTTOM_RIGHT", 1)),
    "a lost bias of NF4": (
        "QLoRA with prefixes",
        changing_result(linear, "read_quantized", lambda r: r and r._replace(bias=None)),
    ),
    "the order of repeated keys": (
        "the one line",
        changing_result(attention, "_with_heads", lambda r: [x.flip(1) for x in r]),
    ),
    "2% in addmm's dA": (
        "the one line",
        changing_result(matmuls.Matmuls, "backward", lambda r: r._replace(A=[1.02 * r.A[0]])),
    ),
    "one row of the loss": ("the one line", changing_result(loss, "_weigh_rows", lambda r: torch.cat([r[:-1], r[:1]]))),
    "2% in torch's norm": ("the one line", changing_result(norm, "_by_torch", lambda r: 1.02 * r if r.is_cuda else r)),
}


@only_as(75)
@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_in_a_branch_for_gpus_is_noticed(fault, monkeypatch):
    name, replacement = FAULTS[fault]
    monkeypatch.setattr(*replacement)
    with pytest.raises(AssertionError, match="differs from PEFT's"):
        CORE[name].compare()


@pytest.mark.sample(1)
@pytest.mark.parametrize("options", [{}, dict(packing=True), LEAN], ids=str)
@pytest.mark.parametrize("checkpointing", [None, "plain"])
def test_the_host_waits_only_before_the_first_layer(options, checkpointing):
    model, _ = Step(checkpointing=checkpointing).models()
    batch = batch_of() | {"num_items_in_batch": torch.tensor(300)}
    with paths_of_a_real_model():
        report = use_backend(model, **options)
        loss_and_gradients(model, batch)
    assert calls.waits_in_mid_step() == 0
    assert has_called("tsugi_softmax") and (report.packed_share < 1) == bool(options)


@once_as(75)
def test_a_loss_that_reads_padding_is_reported_in_the_next_pass():
    (model, _), batch = Step().models(), on_gpu(batch_of())
    use_backend(model, packing=True)
    model(**batch).logits.float().mean().mul(1024).backward()
    with pytest.warns(match="the loss reads padded positions"):
        model(**batch)


@only_as(75)
@fails_an_assertion_on_the_device
def test_a_wrong_guess_about_the_caller_fails_its_own_backward_pass(monkeypatch):
    (model, _), batch = Step().models(), on_gpu(batch_of())
    step = TrainerStep(batch.pop("labels"), [])
    monkeypatch.setattr(reading, "training_step", lambda _: step)
    use_backend(model)
    with pytest.raises(RuntimeError, match="packing=False"):
        model(**batch).logits.float().mean().mul(1024).backward()


@only_as(75)
@fails_an_assertion_on_the_device
def test_labels_that_train_nothing_or_are_no_classes():
    (model, _), batch = Step().models(), batch_of()
    use_backend(model)
    value, *gradients = loss_and_gradients(model, batch | {"labels": torch.full_like(batch["labels"], -100)})
    assert value.isnan() and not any(each.any() for each in gradients) and has_called("tsugi_softmax")
    with pytest.raises(RuntimeError, match="a label is neither ignore_index nor in the vocabulary"):
        loss_and_gradients(model, batch | {"labels": batch["labels"] + 1500})


@once_as(75)
def test_a_short_common_prefix_is_not_worth_its_copies():
    (model, _), batch = Step().models(), batch_of()
    batch["input_ids"][:, 0] = 7
    report = use_backend(model, packing=True)
    model(**on_gpu(batch))
    assert report.packed_share == pytest.approx(batch["attention_mask"].float().mean().item())


@only_as(75)
def test_emulated_bfloat16_gives_a_warning():
    linear._warn_if_emulated.cache_clear()
    with pytest.warns(match='only emulates bfloat16.*dtype="float16"'):
        Step(dtype=torch.bfloat16, autocast=False).compare()


@only_as(90)
@pytest.mark.parametrize("rows", [1, 2])
@pytest.mark.parametrize("dropout", [0.0, 0.1])
def test_packing_gives_cudnn_no_new_shape(rows, dropout):
    model, _ = Step(fields=dict(num_hidden_layers=1, attention_dropout=dropout)).models()
    batches = [{name: value[row : row + rows] for name, value in batch_of().items()} for row in (1, 2)]
    loss_and_gradients(model, batches[0])
    assert len(calls.cudnn_plans()) == 1

    report = use_backend(model, **LEAN)
    for batch in batches:
        loss_and_gradients(model, batch)
    assert len(calls.cudnn_plans()) == 1 and report.packed_share < 1 and torch.backends.cuda.cudnn_sdp_enabled()


@only_as(90)
@pytest.mark.sample(1)
@pytest.mark.parametrize("is_allowed", [True, False])
def test_long_rows_that_recur_get_cudnn_where_new_shapes_avoid_it(is_allowed, monkeypatch, request):
    for name, value in dict(_LONG_ROW=100, _RECURRENCES=2, _MOST_PLANS=1, _passes=Counter()).items():
        monkeypatch.setattr(cudnn, name, value)
    torch.backends.cuda.enable_cudnn_sdp(is_allowed)
    request.addfinalizer(lambda: torch.backends.cuda.enable_cudnn_sdp(True))
    model, _ = Step(fields=dict(num_hidden_layers=1), checkpointing="plain").models()
    use_backend(model, **LEAN, graphs=False)

    plans, results = [], []
    with cudnn.avoiding():
        for length in (90, 90, 140, 140, 120, 120):
            batch = {name: value[:, :length] for name, value in batch_of("one").items()}
            results.append(loss_and_gradients(model, batch))
            plans.append(len(calls.cudnn_plans()))
    assert plans == [0, 0, 0, *[is_allowed] * 3] and worst_error(results[3], results[2]) < 0.03


@once_as(75, 80)
@pytest.mark.sample(1)
@pytest.mark.parametrize("weights", ["dense", "nf4"])
def test_a_step_takes_fewer_launches_and_less_memory_than_pefts(weights):
    model, _ = Step(weights=weights).models()

    def launches_and_peak():
        torch.cuda.reset_peak_memory_stats()
        loss_and_gradients(model, batch_of())
        launches = sum(count for name, count in calls.counts().items() if " " not in name)
        return launches, torch.cuda.max_memory_allocated()

    of_peft = launches_and_peak()
    with paths_of_a_real_model(is_large=True):
        use_backend(model, **LEAN)
        launches_and_peak()  # which runs the probes
        ours = launches_and_peak()
    assert ours[0] < of_peft[0] and ours[1] < of_peft[1]
