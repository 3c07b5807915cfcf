"""``check_backend`` catches faults that are injected into the backend, and raises no false alarm on real models."""

import pytest
import torch
import transformers
from peft import LoraConfig, get_peft_model, prepare_model_for_kbit_training

from decoders import adapted, chats
from support.faults import change_layer_in_backward, scale_weight_of_int8_backward
from test_replay import t5_with_dropout
from tsugi_kpool import check_backend, ops, use_backend
from tsugi_kpool.backend.core.calls import CALLS
from tsugi_kpool.backend.frozen import quantized
from tsugi_kpool.backend.frozen.quantized import INT8_KERNELS
from tsugi_kpool.backend.rewrites.base import grants
from tsugi_kpool.backend.rewrites.layers import cpu_attention, elementwise

pytestmark = pytest.mark.filterwarnings("ignore")


def new_llama(dtype):
    """B is zero, as directly after ``get_peft_model``."""
    return adapted(dtype=dtype, lora={"init_lora_weights": True, "lora_dropout": 0.1}), chats()


def gpt2(dtype):
    return adapted("gpt2", dtype, attn_pdrop=0.1, resid_pdrop=0.1), chats()


def checkpointed_t5(dtype):
    model, inputs = t5_with_dropout()
    model.gradient_checkpointing_enable({"use_reentrant": True})
    return model.to(dtype), inputs


def is_on(model):
    return CALLS in vars(model.get_base_model())


def scale_gradients(model, part, factor):
    for name, parameter in model.named_parameters():
        if part in name:
            parameter.register_hook(lambda gradient: gradient * (factor if is_on(model) else 1))


def with_another_seed(monkeypatch, module, is_backward):
    def call(operator, *arguments, plain=module.below_autograd):
        def is_seed(argument):
            return torch.is_tensor(argument) and argument.dtype is torch.int64 and is_backward(operator)

        return plain(operator, *(each + 1 if is_seed(each) else each for each in arguments))

    monkeypatch.setattr(module, "below_autograd", call)


def loss_is_too_large(model, monkeypatch):
    model.register_forward_hook(lambda _, __, output: {"loss": output.loss + 0.15 * output.loss.item() * is_on(model)})


def gradient_of_a_is_negated(model, monkeypatch):
    scale_gradients(model, "lora_A", -1)


def one_layer_gets_no_gradient(model, monkeypatch):
    scale_gradients(model, "layers.1.mlp.down_proj.lora_B", 0)


def gradient_is_nan(model, monkeypatch):
    scale_gradients(model, "layers.0.mlp.up_proj.lora_A", torch.nan)


def scaling_is_ignored_in_backward(model, monkeypatch):
    change_layer_in_backward(monkeypatch, lambda layer: layer._replace(scaling=[1.0]))


def packed_rows_attend_to_each_other(model, monkeypatch):
    def attend(states, problem, plain=cpu_attention.attend):
        return plain(states, cpu_attention.Problem(problem.ends[-1:], [-1], problem.scale))

    monkeypatch.setattr(cpu_attention, "attend", attend)


def attention_kernel_depends_on_grad_mode(model, monkeypatch):
    """This gave T5 wrong gradients under reentrant checkpointing."""
    plain = cpu_attention._as_bias
    monkeypatch.setattr(cpu_attention, "_as_bias", lambda *x: None if torch.is_grad_enabled() else plain(*x))


def recomputation_draws_new_seeds(model, monkeypatch):
    def draw_rng(*device, plain=ops.draw_rng):
        return plain(*device) + (torch._C._current_graph_task_id() >= 0)

    monkeypatch.setattr(ops, "draw_rng", draw_rng)


def attention_has_another_mask_in_backward(model, monkeypatch):
    """This gave packed GPT-2 wrong gradients with torch's memory-efficient kernel."""
    with_another_seed(monkeypatch, cpu_attention, lambda operator: "backward" in str(operator))


def dropout_has_another_mask_in_backward(model, monkeypatch):
    with_another_seed(monkeypatch, elementwise, lambda _: torch._C._current_graph_task_id() >= 0)


def lora_dropout_has_another_mask_in_backward(model, monkeypatch):
    change_layer_in_backward(monkeypatch, lambda layer: layer._replace(rng=layer.rng + 1) if layer.dropout_p else layer)


def seeds_depend_on_grad_mode(model, monkeypatch):
    """This gave GradCache wrong gradients on some models of images."""
    monkeypatch.setattr(ops, "draw_rng", lambda *device, plain=ops.draw_rng: plain(*device) + torch.is_grad_enabled())


def masks_never_change(model, monkeypatch):
    monkeypatch.setattr(ops, "draw_rng", lambda *_: torch.tensor([1, 2]))


#: The model of each fault, the comparison that shows it, and whether that is sharp enough in bfloat16.
FAULTS = {
    loss_is_too_large: (new_llama, "loss", True),
    gradient_of_a_is_negated: (new_llama, "gradient of all A", True),
    one_layer_gets_no_gradient: (new_llama, "gradient of the worst B", True),
    gradient_is_nan: (new_llama, "gradient", True),
    scaling_is_ignored_in_backward: (new_llama, "gradient", True),
    packed_rows_attend_to_each_other: (new_llama, "gradient", True),
    attention_kernel_depends_on_grad_mode: (checkpointed_t5, "recomputation", True),
    recomputation_draws_new_seeds: (checkpointed_t5, "recomputation", True),
    attention_has_another_mask_in_backward: (gpt2, "dropout: slope of the loss", True),
    dropout_has_another_mask_in_backward: (gpt2, "dropout: slope of the loss", True),
    lora_dropout_has_another_mask_in_backward: (new_llama, "dropout: slope of the loss", False),
    seeds_depend_on_grad_mode: (gpt2, "dropout: loss under no_grad", False),
    masks_never_change: (new_llama, "dropout is applied", True),
}
CASES = [(fault, "float32") for fault in FAULTS] + [(fault, "bfloat16") for fault in FAULTS if FAULTS[fault][2]]


@pytest.mark.long("checks many models twice")
@pytest.mark.parametrize(("fault", "dtype"), CASES)
def test_a_fault_is_caught(fault, dtype, monkeypatch):
    monkeypatch.setattr(grants, "MIN_ELEMENTS", 0)
    build, subject, _ = FAULTS[fault]
    model, inputs = build(getattr(torch, dtype))
    use_backend(model, packing=True)
    assert check_backend(model, inputs).agrees  # and the probes have passed before the fault exists

    fault(model, monkeypatch)
    check = check_backend(model, inputs)
    assert not check.agrees and subject in [each.subject for each in check.comparisons if each.verdict == "DIFFERS"]


@pytest.mark.long("checks a wide model twice")
@pytest.mark.skipif(torch.bfloat16 not in quantized.INT8_KERNELS, reason="this CPU has no int8 GEMM")
def test_a_fault_of_the_int8_gemm_does_not_pass_for_its_rounding(monkeypatch):
    model = adapted(dtype=torch.bfloat16, hidden_size=256, intermediate_size=256, initializer_range=0.05)
    assert check_backend(model, chats()).agrees
    scale_weight_of_int8_backward(monkeypatch, -1)
    verdicts = {each.subject: each.verdict for each in check_backend(model, chats()).comparisons}
    assert verdicts["effect of the int8 GEMM"] == "DIFFERS"


PRETRAINED = {
    "HuggingFaceTB/SmolLM2-135M-Instruct": "CausalLM",
    "distilbert/distilgpt2": "CausalLM",
    "google/flan-t5-small": "Seq2SeqLM",
    "sentence-transformers/all-MiniLM-L6-v2": "SequenceClassification",
}
QUANTIZATIONS = {
    "8 bits": dict(load_in_8bit=True),
    "4 bits": dict(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_compute_dtype=torch.bfloat16),
}
TEXTS = [
    "The night train to the coast was late again, so we sat on our bags, shared the last two oranges, and counted the "
    "freight cars that rolled past the empty platform.",
    "Knead the dough for ten minutes, and let it rise in a warm place. When it has doubled, press the air out, shape "
    "two round loaves, dust them with flour, and bake them until they sound hollow.",
]


@pytest.mark.sample(1)
@pytest.mark.long("loads pretrained models")
@pytest.mark.parametrize("weights", ["float32", "bfloat16", *QUANTIZATIONS])
@pytest.mark.parametrize("name", PRETRAINED)
def test_a_pretrained_model_raises_no_false_alarm(name, weights):
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    inputs = dict(tokenizer(TEXTS, return_tensors="pt", padding=True))
    tokens = inputs["input_ids"].masked_fill(inputs["attention_mask"] == 0, -100)
    inputs["labels"] = tokens if "LM" in PRETRAINED[name] else torch.arange(2)

    auto = getattr(transformers, f"AutoModelFor{PRETRAINED[name]}")
    if weights in QUANTIZATIONS:
        config = transformers.BitsAndBytesConfig(
            **QUANTIZATIONS[weights], llm_int8_skip_modules=["lm_head", "classifier"]
        )
        base = prepare_model_for_kbit_training(auto.from_pretrained(name, quantization_config=config))
    else:
        base = auto.from_pretrained(name, dtype=weights)
    model = get_peft_model(base, LoraConfig(target_modules="all-linear", lora_dropout=0.05))

    use_backend(model, packing=True)
    check = check_backend(model, inputs)
    assert check.agrees and (check.is_conclusive or weights != "float32")
    if weights != "float32" and torch.bfloat16 in INT8_KERNELS:
        assert "worst int8 GEMM" in {each.subject for each in check.comparisons}
