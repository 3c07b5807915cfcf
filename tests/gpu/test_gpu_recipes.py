"""The manual's snippets and ``train`` on a GPU give PEFT's gradients in their first optimizer step."""

import contextlib
import functools
from unittest import mock

import peft
import pytest
import torch
import transformers
from datasets import Dataset
from torch.optim.optimizer import register_optimizer_step_pre_hook

import tsugi_kpool
from gpu_steps import (
    HALF,
    IS_T4,
    QWEN3_5,
    SIZES,
    assert_as_close_as_peft,
    batch_of,
    int8_at_any_size,
    on_gpu,
    once_as,
    only_as,
    paths_of_a_real_model,
    trained,
    worst_error,
)
from observed import IS_STAND_IN, calls, has_called
from support.causal_models import facts, tiny_model
from support.chat_models import byte_tokenizer
from support.encoders import labeled_rows, save_encoder
from support.manual import block_with
from tsugi_kpool import FinetuneConfig, finetune
from tsugi_kpool.backend.rewrites.head import trl_head
from tsugi_kpool.ops.selftest import dtype_name

pytestmark = pytest.mark.usefixtures("one_gpu", "brief_report")
NAME = "HuggingFaceTB/SmolLM2-135M"  # a folder takes precedence over the Hub
PROMPTS = [f"Is {7**power} big?" for power in range(1, 24, 3)]


def save(family="llama", **fields):
    tiny_model(family, **SIZES | fields).bfloat16().save_pretrained(NAME)
    byte_tokenizer().save_pretrained(NAME)


class FirstStep(BaseException):
    pass


def first_gradients(run):
    """Return the gradients of the first optimizer step that a GradScaler does not skip. B starts at random too."""

    def stop(optimizer, *_):
        gradients = [p.grad.cpu() for group in optimizer.param_groups for p in group["params"] if p.grad is not None]
        if all(each.isfinite().all() for each in gradients):
            raise FirstStep(gradients)

    calls.clear()
    torch.manual_seed(0)
    with (
        register_optimizer_step_pre_hook(stop),
        mock.patch.object(peft.tuners.lora.LoraLayer, "reset_lora_parameters"),
        paths_of_a_real_model(),
        pytest.raises(FirstStep) as raised,
    ):
        run()
    return raised.value.args[0]


# ---- the manual ------------------------------------------------------------------------------------------------------


def run_snippet(page, text, lora_dropout=0.0):
    base = transformers.AutoModelForCausalLM.from_pretrained(NAME, dtype=HALF, device_map="cuda")
    names = {
        "base": base,
        "tokenizer": byte_tokenizer(),
        "loader": [on_gpu(batch_of())] * 8,
        "texts": Dataset.from_dict({"prompt": PROMPTS, "completion": [" Yes it is."] * 8}),
        "pairs": Dataset.from_dict({"prompt": PROMPTS, "chosen": [" Yes it is."] * 8, "rejected": [" No."] * 8}),
    }
    exec(block_with(page, text).replace("LoraConfig(", f"LoraConfig({lora_dropout=}, "), names)


@contextlib.contextmanager
def in_float32():
    load = transformers.AutoModelForCausalLM.from_pretrained

    def load_in_float32(name, **options):
        if "quantization_config" in options:
            options["quantization_config"].bnb_4bit_compute_dtype = torch.float32
        return load(name, **options | {"dtype": torch.float32})

    with (
        mock.patch.object(transformers.AutoModelForCausalLM, "from_pretrained", load_in_float32),
        mock.patch.object(torch.cuda, "is_bf16_supported", return_value=False),
        mock.patch.object(torch, "set_autocast_enabled"),
    ):
        yield


@pytest.mark.sample(1)
@pytest.mark.parametrize("text", ["GradScaler(", "SFTTrainer(", "DPOTrainer(", "BitsAndBytesConfig("])
@pytest.mark.filterwarnings("error:tsugi_kpool|use_backend")
def test_recipe_of_the_manual(text, monkeypatch):
    pytest.importorskip("trl", reason="TRL's newest needs Python 3.11")
    if IS_STAND_IN:  # where Triton's interpreter is slow
        monkeypatch.setattr("trl.kernels.chunked_logprob._TRITON_AVAILABLE", False)
    save()
    run = functools.partial(run_snippet, "recipes.md" if "Trainer" in text else "gpu.md", text)
    with mock.patch.object(tsugi_kpool, "use_backend"):
        of_peft = first_gradients(run)
        with in_float32():
            exact = first_gradients(run)

    assert_as_close_as_peft(first_gradients(run), of_peft, exact)
    assert has_called("matmul in torch.bfloat16") != IS_T4 and has_called(f"matmul in {HALF}")
    assert has_called("attention_backward") and has_called("tsugi_gated")
    assert not has_called("gemm_4bit")
    assert has_called("tsugi_softmax_gradient") or "Trainer" not in text


@once_as(80)
@pytest.mark.sample(1)
@pytest.mark.parametrize("logits_scaling", [1.0, 4.0])
def test_trls_head_gives_the_same_gradients_with_dropout_and_keeps_scaled_logits(logits_scaling, monkeypatch):
    pytest.importorskip("trl", reason="TRL's newest needs Python 3.11")
    if IS_STAND_IN:  # where Triton's interpreter is slow
        monkeypatch.setattr("trl.kernels.chunked_logprob._TRITON_AVAILABLE", False)
    save("granite", num_hidden_layers=1, logits_scaling=logits_scaling)
    run = functools.partial(run_snippet, "recipes.md", "SFTTrainer(", lora_dropout=0.2)

    with mock.patch.object(trl_head, "_fused_caller", return_value=None):
        of_trl = first_gradients(run)
    assert worst_error(first_gradients(run), of_trl) < 0.03
    assert has_called("tsugi_softmax_gradient") == (logits_scaling == 1)


@once_as(75, 80)
@pytest.mark.filterwarnings("error:tsugi_kpool|use_backend")
def test_readme_trains_on_the_gpu():
    save(num_hidden_layers=1)
    transformers.AutoTokenizer.from_pretrained(NAME, pad_token=byte_tokenizer().eos_token).save_pretrained(NAME)
    code = block_with("../README.md", "# the one line").replace(f"{NAME}-Instruct", NAME).replace("(2, 18)", "(0, 3)")
    run = functools.partial(exec, code, {})
    with mock.patch.object(tsugi_kpool, "use_backend"):
        of_peft = first_gradients(run)
        with in_float32():
            exact = first_gradients(run)

    assert_as_close_as_peft(first_gradients(run), of_peft, exact)
    assert has_called("matmul in torch.bfloat16") != IS_T4 and has_called("tsugi_gated")


def names_of_a_snippet(dtype, has_adapter):
    base = tiny_model(**SIZES).to(HALF).to("cuda", dtype)
    batch = {name: value[2:, :27] for name, value in on_gpu(batch_of()).items()}
    model = peft.get_peft_model(base, peft.LoraConfig(target_modules="all-linear")) if has_adapter else None
    return {"base": base, "model": model, "batch": batch, "loader": [batch]}


def adapter_rows_of_peft(model, names):
    """PEFT takes ``adapter_names`` only in evaluation mode, where it still computes gradients."""
    return mock.patch.object(model.eval(), "forward", functools.partial(model.forward, adapter_names=names))


def with_backend(backend):
    def get_peft_model(*arguments, create=peft.get_peft_model):
        tsugi_kpool.use_backend(model := create(*arguments), backend)
        for factor in trained(model):
            factor.data /= 4  # at a pool's scale of 8, larger random factors make the model chaotic
        return model

    return mock.patch.object(peft, "get_peft_model", get_peft_model)


@pytest.mark.sample(1)
@pytest.mark.parametrize(("page", "text"), [("layers.md", "report = "), ("layers.md", "adapter_rows(")])
def test_snippet_of_the_layers(page, text):
    def gradients(dtype):
        names = names_of_a_snippet(dtype, has_adapter=text != "adapter_rows(")
        exec(block_with(page, text), names)
        return [p.grad for p in trained(names["model"])]

    with mock.patch.multiple(tsugi_kpool, use_backend=mock.DEFAULT, adapter_rows=adapter_rows_of_peft):
        of_peft, exact = gradients(HALF), gradients(torch.float32)
    assert_as_close_as_peft(gradients(HALF), of_peft, exact)


@pytest.mark.exhaustive
def test_snippet_that_checks_the_backend():
    with paths_of_a_real_model():
        exec(block_with("layers.md", "check_backend("), names := names_of_a_snippet(HALF, has_adapter=True))
    assert names["check"].agrees and has_called("tsugi_gated")


@pytest.mark.exhaustive
@pytest.mark.parametrize("page", ["distributed.md", "pool.md"])
def test_snippet_that_attaches(page):
    def gradients(dtype):
        names = names_of_a_snippet(dtype, has_adapter=False)
        names["loader"] *= 40  # a pool holds its first gradients
        return first_gradients(lambda: exec(block_with(page, ".attach("), names))

    with with_backend("peft"):
        of_peft, exact = gradients(HALF), gradients(torch.float32)
    assert not has_called("tsugi_gated")

    with with_backend("tsugi"):
        assert_as_close_as_peft(gradients(HALF), of_peft, exact)
    assert has_called("tsugi_gated")


# ---- train -----------------------------------------------------------------------------------------------------------


def train(rows, **options):
    events = {name: staticmethod(options.pop(name)) for name in list(options) if name.startswith("on_")}
    config = FinetuneConfig(NAME, rows, "out", **dict(eval_fraction=0, replay=0, overwrite=True) | options)
    return finetune(config, callbacks=[type("Events", (transformers.TrainerCallback,), events)()])


RUNS = {
    "decoder": (save, facts(8), {}),
    "QLoRA": (save, facts(8), dict(load_in_4bit=True, gradient_checkpointing=True)),
    "Qwen3.5": (functools.partial(save, "qwen3_5", **QWEN3_5), facts(8), {}),
    "LFM2": (functools.partial(save, "lfm2"), facts(8), {}),
    "encoder": (functools.partial(save_encoder, NAME), labeled_rows(160), {}),
}


@pytest.mark.sample(1)
@pytest.mark.parametrize("name", RUNS)
def test_train(name):
    save_checkpoint, rows, options = RUNS[name]
    save_checkpoint()
    run = functools.partial(train, rows, **options)
    with mock.patch("tsugi_kpool.finetuning.training.loading.accelerate", return_value=""):
        of_peft = first_gradients(run)
        exact = first_gradients(functools.partial(run, dtype="float32"))

    assert_as_close_as_peft(first_gradients(run), of_peft, exact)
    assert has_called("addmm_") or has_called("tsugi_lora")
    assert not calls.cudnn_plans()


IN_INT8 = {
    "SFTTrainer": functools.partial(run_snippet, "recipes.md", "SFTTrainer("),
    "QLoRA": functools.partial(run_snippet, "gpu.md", "BitsAndBytesConfig("),
    "train": functools.partial(train, facts(8), gradient_checkpointing=True),
    "DPOTrainer": functools.partial(run_snippet, "recipes.md", "DPOTrainer("),
}


@once_as(80)
@pytest.mark.sample(1)
@pytest.mark.parametrize("name", IN_INT8)
def test_a_trainer_uses_int8_unless_its_loss_compares_rows(name, monkeypatch):
    pytest.importorskip("trl", reason="TRL's newest needs Python 3.11")
    if IS_STAND_IN:  # where Triton's interpreter is slow
        monkeypatch.setattr("trl.kernels.chunked_logprob._TRITON_AVAILABLE", False)
    save(num_hidden_layers=1, num_key_value_heads=4)
    in_16_bits = first_gradients(IN_INT8[name])
    with int8_at_any_size():
        assert worst_error(first_gradients(IN_INT8[name]), in_16_bits) < 0.12
    assert has_called("tsugi_int8_columns") == (name != "DPOTrainer")


@once_as(80)
def test_train_follows_the_cpu_and_waits_only_to_check_the_gradient():
    save(num_hidden_layers=1, vocab_size=len(byte_tokenizer()), max_position_embeddings=96)
    want, waits = train(facts(2), max_steps=4, use_cpu=True, dtype="float32"), []

    def count(*_, **__):
        waits.append(calls.waits())

    found = train(facts(2), max_steps=4, merge=True, gguf="none", on_step_begin=count, on_optimizer_step=count)
    assert found.loss == pytest.approx(want.loss, rel=0.01) and found.merged.is_dir()
    _, eager, capturing, replayed = (end - begin for begin, end in zip(waits[::2], waits[1::2], strict=True))
    assert eager == replayed == 1 < capturing


@only_as(75)
@pytest.mark.parametrize("packs", [False, True])
def test_an_encoders_step_is_one_pass(packs, monkeypatch):
    monkeypatch.setattr("tsugi_kpool.finetuning.models.batches._can_pack", lambda _: packs)
    save_encoder(NAME, num_hidden_layers=1)
    rows = [
        row | {"text": " ".join([row["text"]] * (9 if n % 8 == 0 else 1))} for n, row in enumerate(labeled_rows(160))
    ]
    first_gradients(functools.partial(train, rows))
    assert calls.counts()["_efficient_attention_backward"] == 1


@only_as(75)
@pytest.mark.parametrize("overflow", ["always", "from step 3", "in the gradients"])
def test_train_leaves_float16_if_that_stays_non_finite(overflow):
    model = tiny_model(num_hidden_layers=1, max_position_embeddings=96)
    model.model.layers[0].mlp.down_proj.weight.data *= 5e4 if overflow == "always" else 1
    model.save_pretrained(NAME)
    byte_tokenizer().save_pretrained(NAME)
    dtypes = []

    def overflow_in_float16(args, state, *_, model, **__):
        dtypes.append(dtype_name((weight := model.get_input_embeddings().weight).dtype))
        if args.fp16 and overflow == "in the gradients":
            trained(model)[0].register_hook(lambda grad: grad + torch.inf)
        elif args.fp16 and state.global_step == 2:
            weight.fill_(torch.inf)

    save_steps = None if overflow == "in the gradients" else 2
    result = train(facts(2), max_steps=4, save_steps=save_steps, on_step_begin=overflow_in_float16)
    counts = {"always": (0, 4), "from step 3": (3, 2), "in the gradients": (4, 4)}[overflow]
    assert dtypes == ["float16"] * counts[0] + ["float32"] * counts[1]
    assert any("not finite in float16" in each and "continues in float32" in each for each in result.warnings)
    assert result.loss[4] < result.loss[1] and result.config.dtype == "float32"

    calls.clear()
    tsugi_kpool.predict("out", [{"question": "Is 1 big?"}], max_new_tokens=2)
    assert has_called("matmul in torch.float32") and not has_called("matmul in torch.float16")
