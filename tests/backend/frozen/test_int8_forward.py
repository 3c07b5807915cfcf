"""A training pass that returns only its cross entropy runs in int8, where the probe finds that accurate."""

import contextlib
import re

import pytest
import torch
import transformers
from peft import LoraConfig, get_peft_model

from decoders import chats, error, joined, step, wide_llama
from tsugi_kpool import use_backend
from tsugi_kpool.backend.frozen import quantized
from tsugi_kpool.backend.rewrites import int8_forward
from tsugi_kpool.ops import autograd

pytestmark = pytest.mark.skipif(torch.bfloat16 not in quantized.INT8_KERNELS, reason="this CPU does not use int8")

BATCH = chats(length=90)
#: A CPU with bfloat16 instructions leaves narrower projections to torch.
WIDE_ATTENTION = {"head_dim": 64, "num_key_value_heads": 4}


def llama(**fields):
    return wide_llama(torch.bfloat16, **{"num_hidden_layers": 2} | fields)


def decision_of(model, batch=BATCH, **options):
    with use_backend(model, **{"logits": False, "packing": True} | options) as report:
        gradient = step(model, batch)[1]
    ((int8, reason),) = report.precisions
    return int8, reason, gradient


@contextlib.contextmanager
def balanced_calls():
    """Collect the input and the exact rows of each balanced matmul."""
    calls = []

    def record(op, *args, **options):
        named = {each.name: value for each, value in zip(op._schema.arguments, args)} | options
        if named.get("exact_rows") is not None:
            calls.append((named["x"].detach().flatten(0, -2), named["exact_rows"]))
        return op(*args, **options)

    autograd.interceptors.append(record)
    try:
        yield calls
    finally:
        autograd.interceptors.remove(record)


@pytest.mark.parametrize("autocast", [False, True])
@pytest.mark.parametrize("targets", [["q_proj", "v_proj"], "all-linear"])
def test_every_layer_of_the_decoder_runs_in_int8(targets, autocast):
    model = llama(lora={"target_modules": targets}, **WIDE_ATTENTION)
    want = decision_of(model, int8="off")[2]
    decision_of(model)
    with balanced_calls() as calls, torch.autocast("cpu", enabled=autocast):
        int8, reason, got = decision_of(model)
    assert int8 == "all" and re.search(r"by \d\.\d\d millinats", reason)
    assert len(calls) == 14 and 0.01 < error(got, want) < 0.08


@pytest.mark.parametrize("packing", [False, True])
@pytest.mark.parametrize("form", ["right", "left", "joined", "blocks"])
def test_the_first_tokens_are_exact(form, packing):
    """All rows begin with one token, which attends to only itself. So its values are the same everywhere in a layer."""
    model = llama(attn_implementation="eager" if form == "blocks" else "sdpa", **WIDE_ATTENTION)
    batch = chats("left" if form == "left" else "right", length=90)
    columns = batch["attention_mask"].cumsum(1) * batch["attention_mask"]
    batch["input_ids"][columns == 1] = 5
    batch["labels"] = batch["input_ids"].where((columns == 2) | (columns > 12), -100)
    batch = joined(batch) if form == "joined" else batch

    decision_of(model)
    with balanced_calls() as alone:
        decision_of(model, dict.fromkeys(("input_ids", "labels"), torch.arange(5, 75)[None]))
    with balanced_calls() as calls:
        decision_of(model, batch, packing=packing)

    assert len(calls) == len(alone) == 14
    for (x, exact), (reference, _) in zip(calls, alone):
        found = {index for index, row in enumerate(x) if error(row, reference[0]) < 0.02}
        assert found and found <= set(exact.tolist()) and len(exact) < 2 * 5


@pytest.mark.parametrize("reentrant", [False, True])
@pytest.mark.parametrize("is_partial", [False, True])
def test_recomputation_repeats_the_forward_pass(reentrant, is_partial, monkeypatch):
    def seeded():
        torch.manual_seed(0)
        return decision_of(model)

    model = llama(lora={"lora_dropout": 0.1})
    model.enable_input_require_grads()
    if is_partial:
        divergence = float(re.search(r"by (\S+) millinats", seeded()[1])[1])
        monkeypatch.setattr(int8_forward, "BOUND", 0.75 * divergence)

    want = seeded()[2]
    model.gradient_checkpointing_enable({"use_reentrant": reentrant})
    int8, reason, got = seeded()
    assert int8 == "all" and got.equal(want)
    assert ("14 of 14 layers" not in reason) == is_partial, reason


@pytest.mark.parametrize("packing", [False, True])
@pytest.mark.parametrize("reentrant", [False, True])
def test_an_mlp_in_slices_keeps_int8_and_its_first_tokens(packing, reentrant, monkeypatch):
    def exact_inputs():
        with balanced_calls() as calls:
            gradient = decision_of(model, batch, packing=packing)[2]
        return len(calls), torch.cat([x[exact].flatten() for x, exact in calls]).sort().values, gradient

    model, batch = llama(**WIDE_ATTENTION), chats(length=400)
    batch["attention_mask"][:] = 1
    batch["labels"] = batch["input_ids"] = torch.randint(6, 200, (5, 400))
    model.enable_input_require_grads()
    decision_of(model)
    _, wanted, want = exact_inputs()

    monkeypatch.setattr("tsugi_kpool.backend.rewrites.layers.mlp._REUSED_ELEMENTS", 2**16)
    calls, found, got = exact_inputs()
    assert calls == 14 + 6 and found.equal(wanted) and error(got, want) < 0.01

    model.gradient_checkpointing_enable({"use_reentrant": reentrant})
    assert exact_inputs()[2].equal(got)


def test_other_passes_keep_their_numbers():
    def results(model, **options):
        with use_backend(model, **options):
            found = [model(**BATCH).logits.detach()]
        with use_backend(model, logits=False, **options):
            step(model, BATCH)
            with torch.no_grad():
                found += [model(**BATCH).loss, model.eval()(**BATCH).logits]
            model.train()
        return found

    assert all(map(torch.equal, results(llama()), results(llama(), int8="off")))
    assert decision_of(wide_llama())[2].equal(decision_of(wide_llama(), int8="off")[2])


def test_the_probe_depends_on_neither_the_adapter_nor_earlier_batches():
    trained, resumed = llama(), llama()
    state = torch.get_rng_state()
    first = decision_of(trained, chats("left", length=70))[1]
    assert torch.get_rng_state().equal(state)

    for parameter in (*trained.parameters(), *resumed.parameters()):
        if parameter.requires_grad:
            parameter.data *= 2
    _, second, gradient = decision_of(resumed)
    assert second == first and gradient.equal(decision_of(trained)[2])


@pytest.mark.parametrize("factor", [128, 1024])
def test_outliers_in_some_rows_and_columns_do_no_harm(factor):
    model = llama(lora={"target_modules": ["o_proj"]})
    for layer in model.get_decoder().layers:
        layer.post_attention_layernorm.weight[::37] *= factor
        layer.mlp.gate_proj.weight[:, ::37] /= factor
        layer.mlp.up_proj.weight[:, ::37] /= factor
        layer.mlp.up_proj.weight[::41] *= factor
        layer.mlp.down_proj.weight[:, ::41] /= factor

    want = decision_of(model, int8="off")[2]
    int8, _, got = decision_of(model)
    assert int8 == "all" and error(got, want) < 0.08
    # Without the probe's scales, these layers exceed the bound of the int8 GEMM, and lose its speed and its rounding.
    assert error(decision_of(model, int8="all", logits=True)[2], want) < error(got, want)


def test_sensitive_layers_stay_out_of_int8():
    """Two features are huge and cancel, which no scales can mend."""
    model = llama(lora={"target_modules": ["q_proj"]})
    for mlp in (layer.mlp for layer in model.get_decoder().layers):
        mlp.gate_proj.weight[1] = mlp.gate_proj.weight[0]
        mlp.up_proj.weight[:2] = 1024 * mlp.up_proj.weight[0]
        mlp.down_proj.weight[:, 1] = -mlp.down_proj.weight[:, 0]

    _, reason, got = decision_of(model)
    assert "12 of 14 layers" in reason and error(got, decision_of(model, int8="off")[2]) < 0.08


def test_a_slightly_sensitive_model_keeps_some_layers_out_of_int8(monkeypatch):
    """The outputs of its blocks outweigh the embeddings, so their errors add up. How far depends on the CPU."""
    model = llama(num_hidden_layers=8)
    for layer in model.get_decoder().layers:
        layer.mlp.up_proj.weight.mul_(8)

    monkeypatch.setattr(int8_forward, "BOUND", 1000)
    _, reason, with_all = decision_of(model)
    monkeypatch.setattr(int8_forward, "BOUND", 0.75 * float(re.search(r"by (\S+) millinats", reason)[1]))

    want = decision_of(model, int8="off")[2]
    int8, reason, got = decision_of(model)
    assert int8 == "all" and error(got, want) < error(with_all, want)
    assert 28 <= int(re.search(r"(\d+) of 56 layers", reason)[1]) < 56


def test_probe_fits_the_vocabulary_of_each_layer():
    fields = {"vocab_size_per_layer_input": 256, "hidden_size_per_layer_input": 16, "head_dim": 64}
    model = llama(model_type="gemma4_text", vocab_size=1024, num_hidden_layers=4, **fields)
    assert "millinats" in decision_of(model)[1]


def test_a_model_that_becomes_sensitive_is_declined():
    assert decision_of(model := llama(num_hidden_layers=4))[0] == "all"
    for layer in model.get_decoder().layers:
        layer.self_attn.q_proj.weight.mul_(256)  # so that small errors change which token is attended to

    int8, reason, gradient = decision_of(model)
    assert int8 == "backward" and "but an int8 forward pass" in reason
    assert gradient.equal(decision_of(model, int8="backward")[2])


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"model_type": "mixtral", "hidden_act": "relu"}, "the experts keep their own code"),
        ({"lora": {"init_lora_weights": "pissa"}}, "without its pissa adapter"),
        ({"lora": {"bias": "all"}, "attention_bias": True}, "bias is trained"),
    ],
)
def test_models_that_the_probe_cannot_judge(fields, reason):
    int8, found, _ = decision_of(llama(**fields))
    assert int8 == "backward" and reason in found


def test_subtracted_losses_end_it():
    report = use_backend(model := llama(), logits=False)
    for _ in range(2):
        with balanced_calls() as calls:
            (model(**BATCH).loss - model(**chats(length=80)).loss).backward()
    assert not calls and {int8: count for (int8, _), count in report.precisions.items()} == {"forward": 1, "off": 3}


@pytest.mark.sample(1)
@pytest.mark.long("loads pretrained models")
@pytest.mark.parametrize("nf4", [False, True])
@pytest.mark.parametrize("name", ["HuggingFaceTB/SmolLM2-135M-Instruct", "distilbert/distilgpt2"])
def test_a_pretrained_model_is_accurate(name, nf4):
    config = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4") if nf4 else None
    base = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.bfloat16, quantization_config=config)
    model = get_peft_model(base, LoraConfig(target_modules="all-linear")).train()
    text = " ".join(LoraConfig.__doc__.split())
    ids = transformers.AutoTokenizer.from_pretrained(name)(text, return_tensors="pt").input_ids[:, :160]

    def seeded(**options):
        torch.manual_seed(0)
        return decision_of(model, {"input_ids": ids, "labels": ids.masked_fill(torch.arange(160) < 8, -100)}, **options)

    int8, reason, got = seeded()
    assert int8 == "all" and error(got, seeded(int8="off")[2]) < 0.2, reason
