"""A GGUF base on a GPU agrees with PEFT, does not make the host wait, and is decoded as seldom as memory allows."""

import shutil
from collections import Counter

import pytest
import torch

from gpu_steps import (
    HALF,
    LEAN,
    Step,
    batch_of,
    loss_and_gradients,
    once_as,
    paths_of_a_real_model,
    worst_error,
)
from observed import calls, has_called
from support.causal_models import facts
from support.gguf_models import random_blocks, reference_values, save_gguf
from tsugi_kpool import FinetuneConfig, finetune, load_gguf, use_backend
from tsugi_kpool.backend.frozen import gguf_weight
from tsugi_kpool.backend.frozen.expert_weight import ExpertLayout, ExpertWeight
from tsugi_kpool.backend.frozen.gguf_weight import GgufWeight
from tsugi_kpool.base_record import BaseRecord
from tsugi_kpool.comm.base_model import describe_base
from tsugi_kpool.finetuning.models import decoding
from tsugi_kpool.ops import selftest
from tsugi_kpool.ops.gguf_blocks import TORCH_FORMATS

#: A block of the K formats has 256 values.
WIDE = dict(hidden_size=256, intermediate_size=256, head_dim=64, num_hidden_layers=1)
SMALL_BLOCKS = ("Q4_0", "Q8_0", "Q5_1")
STEPS = {
    "Q4_K_M": Step(fields=WIDE, weights=("Q4_K", "Q4_K", "Q6_K"), checkpointing="plain", is_large=True),
    "the one line": Step("qwen2", weights=SMALL_BLOCKS, options={}, rows="one"),
    "without autocast": Step(weights=SMALL_BLOCKS, autocast=False, is_large=True),
    "float32 under autocast": Step(weights=SMALL_BLOCKS, dtype=torch.float32, is_large=True),
    "an adapter on the head": Step(
        weights=SMALL_BLOCKS, lora=dict(target_modules=["v_proj", "lm_head"]), is_large=True
    ),
}


def quantized(model):
    return {name for name, each in model.named_parameters() if isinstance(each, GgufWeight)}


@once_as(75)
@pytest.mark.parametrize("format", TORCH_FORMATS)
def test_decoding_is_exact_and_does_not_wait(format):
    """The rows fill more than one block of threads. A slice of a file may begin at any byte."""
    blocks = random_blocks(format, 35, 512)
    for shift, dtype in enumerate([HALF, torch.float32, torch.bfloat16]):
        shifted = torch.cat([blocks.new_zeros(shift), blocks.flatten()]).cuda()[shift:].view_as(blocks)
        calls.clear()
        before = calls.waits()
        values = GgufWeight(shifted, format, 512, dtype).dequantize()
        assert calls.waits() == before and has_called("tsugi_decode_blocks")
        assert values.cpu().equal(reference_values(blocks, format).to(dtype))


@once_as(75)
def test_torch_decodes_if_the_kernel_has_failed(monkeypatch):
    monkeypatch.setitem(selftest._faults, (torch.device("cuda", 0), "GGUF"), "it gives wrong results")
    blocks = random_blocks("Q4_K", 5, 512)
    values = GgufWeight(blocks.cuda(), "Q4_K", 512, HALF).dequantize()
    assert values.cpu().equal(reference_values(blocks, "Q4_K").to(HALF)) and not has_called("tsugi_decode_blocks")


@once_as(75)
@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("codes", [3, 16, 4]),
        ("codes", [2, 12, 4]),
        ("codes", [2, 16, 4, 2, 16, 4, 2, 16, 4]),
        ("zero", -1),
        ("table", [1.0] * 3),
        ("step", [17, 2, 0, 1]),
        ("step", [0, 2]),
        ("offset", [0, 2, 0, 1, 18, 0, 4, 0, 0, 0]),
        ("offset", [0, 2, 0, 1, 0, 6, 4, 0, 0, 0]),
        ("blocks", torch.zeros(3, 18, dtype=torch.uint8)),
        ("blocks", torch.zeros(2, 18)),
    ],
)
def test_the_operator_refuses_what_it_would_read_outside_of_a_block(name, value):
    tensors = dict(values=torch.zeros(2, 32), blocks=torch.zeros(2, 18, dtype=torch.uint8))
    named = tensors | dict(codes=[2, 16, 4], zero=8, table=[], step=[0, 2, 0, 1], offset=[]) | {name: value}
    with pytest.raises(RuntimeError, match=f"_decode_blocks_: {name} "):
        torch.ops.tsugi._decode_blocks_(**named | {key: named[key].cuda() for key in tensors})


@once_as(90)
@pytest.mark.parametrize("is_interleaved", [False, True])
def test_experts_are_decoded_for_each_pass_without_waiting(is_interleaved):
    parts = [random_blocks("Q4_0", 3 * 16, 64, 0.1, seed) for seed in range(2)]
    x, ends = torch.randn(20, 64).bfloat16(), torch.tensor([8, 8, 20], dtype=torch.int32)

    def results(x, ends, parts):
        layout = ExpertLayout(3, is_interleaved, is_transposed=True)
        weight = ExpertWeight([GgufWeight(part, "Q4_0", 64, x.dtype) for part in parts], layout)
        with torch.autograd.graph.saved_tensors_hooks(lambda _: pytest.fail("a tensor was saved"), lambda each: each):
            y = torch._grouped_mm(x.requires_grad_(), weight, offs=ends)
        return [y, *torch.autograd.grad(y, x, y.detach())]

    inputs = x.cuda(), ends.cuda(), [part.cuda() for part in parts]
    before = calls.waits()
    found = results(*inputs)
    assert calls.waits() == before
    assert worst_error(found, results(x.float(), ends, parts)) < 0.01


@pytest.mark.sample(1)
@pytest.mark.parametrize("name", STEPS)
def test_step(name):
    report = STEPS[name].compare()
    assert not report.fallback_calls and has_called("tsugi_decode_blocks")


@once_as(75)
def test_a_step_decodes_each_layer_twice_and_the_head_once_without_waiting(monkeypatch):
    model, _ = Step(weights=SMALL_BLOCKS).models()
    decoded = Counter()

    def decode(rows, *arguments, original=gguf_weight.decode_by_kernel):
        decoded[rows.data_ptr()] += 1
        return original(rows, *arguments)

    monkeypatch.setattr(gguf_weight, "decode_by_kernel", decode)
    with paths_of_a_real_model(is_large=True):
        use_backend(model, **LEAN)
        loss_and_gradients(model, batch_of())
    assert decoded[model.get_output_embeddings().weight.blocks.data_ptr()] == 1
    assert max(decoded.values()) == 2 and calls.waits_in_mid_step() == 0


@once_as(75)
def test_load_gguf_decodes_if_there_is_room_and_the_base_stays_recognizable(monkeypatch):
    file = save_gguf("smollm2", "Q8_0")
    (decoded, _), (kept, _) = load_gguf(file, device="cuda"), load_gguf(file, device="cuda", decode=False)
    assert quantized(kept) and not quantized(decoded)
    assert decoded.lm_head.weight is decoded.get_input_embeddings().weight
    assert all(ours.equal(theirs + 0) for ours, theirs in zip(decoded.parameters(), kept.parameters(), strict=True))
    assert describe_base(decoded, ()) == describe_base(kept, ())
    assert BaseRecord.of_model(decoded).to_json() == BaseRecord.of_model(kept).to_json()

    with monkeypatch.context() as patch:
        patch.setenv("WORLD_SIZE", "2")
        assert quantized(load_gguf(file, device="cuda")[0]) == quantized(kept)
    monkeypatch.setattr(decoding, "free_memory", lambda _: sum(each.nbytes for each in decoded.parameters()))
    assert quantized(load_gguf(file, device="cuda")[0]) == quantized(kept)


@once_as(75)
def test_formats_that_need_the_cpu_are_decoded_first(monkeypatch):
    base = Step(weights=("IQ4_NL", "Q4_0")).models()[0].get_base_model()
    monkeypatch.setattr(decoding, "free_memory", lambda _: 0)
    dtype = "bfloat16" if torch.cuda.get_device_capability() >= (8,) else "float16"
    with pytest.warns(match=f"IQ4_NL weights do not fit on cuda:0 in {dtype}"):
        decoding.decode_if_room(base)

    weights = [base.get_parameter(name) for name in quantized(base)]
    monkeypatch.setattr(decoding, "free_memory", lambda _: sum(2 * x.numel() for x in weights if x.format == "IQ4_NL"))
    decoding.decode_if_room(base)
    assert {base.get_parameter(name).format for name in quantized(base)} == {"Q4_0"}


@once_as(75)
@pytest.mark.usefixtures("one_gpu", "brief_report")
def test_a_run_on_decoded_weights_merges_and_resumes_without_them(monkeypatch, capsys):
    file = save_gguf("smollm2", "Q8_0", num_hidden_layers=1)

    def train(out, steps):
        config = FinetuneConfig(file, facts(2), out, max_steps=steps, eval_fraction=0, replay=0, merge=True)
        return finetune(config, verbose=True)

    assert (train("roomy", 2).merged / "model.gguf").exists()
    assert "the weights were decoded once" in capsys.readouterr().out
    shutil.copytree("roomy", "tight")
    want = train("roomy", 4)

    monkeypatch.setattr(decoding, "free_memory", lambda _: 0)
    capsys.readouterr()
    found = train("tight", 4)
    out, error = capsys.readouterr()
    assert "each pass decodes them" in " ".join(out.split()) and "differ" not in error
    assert found.loss == pytest.approx(want.loss, rel=0.01)
