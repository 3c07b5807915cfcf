"""``check_backend`` tells rounding from errors, and leaves the model as it was."""

import pytest
import torch
from peft import AdaLoraConfig, LoraConfig, get_peft_model
from torch import nn
from transformers import OPTConfig, OPTForCausalLM

from decoders import adapted, chats, gradient, step, with_lora
from support.causal_models import SIZES, tiny_model
from tsugi_kpool import check_backend, use_backend
from tsugi_kpool.backend.rewrites.layers import cpu_attention


def with_batch_norm():
    layers = nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 3)
    config = LoraConfig(target_modules=["0", "2"], lora_dropout=0.5, init_lora_weights=False)
    return get_peft_model(nn.Sequential(*layers), config)


@pytest.mark.parametrize("dtype, low, high", [(torch.float32, 1e-8, 1e-4), (torch.bfloat16, 1e-3, 0.3)])
def test_reports_differences_beside_the_rounding(dtype, low, high, capsys):
    use_backend(model := adapted(dtype=dtype, lora={"lora_dropout": 0.1}), packing=True, logits=False)
    check = check_backend(model, chats())

    assert check.agrees and low < check.gradient_rounding < high and low < check.gradient_difference < high
    assert check.peft_loss == pytest.approx(check.loss, rel=high) and check.seconds > 0 and check.peft_seconds > 0
    assert check.report.packed_share == 75 / 120 and check.report.fast_calls == 2 * 14
    printed = capsys.readouterr().out
    assert printed == f"{check}\n" and "agrees with PEFT" in printed and "2 of 2 passes without them" in printed


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_finds_a_wrong_result(dtype, monkeypatch):
    use_backend(model := adapted(dtype=dtype), packing=True)
    step(model, chats())  # the probes pass before the fault exists
    monkeypatch.setattr(cpu_attention, "attend", lambda *args, plain=cpu_attention.attend: plain(*args).flip(1))
    check = check_backend(model, chats())
    assert not check.agrees and "DIFFERS from PEFT" in str(check)


@pytest.mark.parametrize("backend", ["peft", "auto"])
def test_model_is_left_as_it_was(backend):
    model, x = with_batch_norm(), torch.randn(6, 8)
    report = use_backend(model, backend)
    model(x).sum().backward()

    def state():
        modules = [(type(each), each.training, len(each._forward_hooks)) for each in model.modules()]
        tensors = gradient(model), torch.get_rng_state(), *(each.clone() for each in model.state_dict().values())
        return (modules, report.fast_calls), tensors

    before = state()
    assert check_backend(model, x).agrees
    assert state()[0] == before[0] and all(map(torch.equal, state()[1], before[1]))


@pytest.mark.parametrize("convolution, shape", [(nn.Conv1d, (6, 32, 1)), (nn.Conv2d, (6, 32, 1, 1))])
def test_rounding_in_convolutions_counts_as_in_linear_layers(convolution, shape):
    def rounding(make_layer, x):
        body = [make_layer() for _ in range(64)]
        for layer in body:
            nn.init.orthogonal_(layer.weight)
        layers = nn.Sequential(*body, nn.Flatten(), nn.Linear(32, 3))
        model = get_peft_model(layers, LoraConfig(target_modules=["65"], init_lora_weights=False))
        return check_backend(model.bfloat16(), x.bfloat16()).gradient_rounding

    x = torch.randn(shape)
    in_linear_layers = rounding(lambda: nn.Linear(32, 32, bias=False), x.flatten(1))
    assert rounding(lambda: convolution(32, 32, 1, bias=False), x) == pytest.approx(in_linear_layers, rel=0.4)


def test_dropout_does_not_widen_the_rounding():
    check = check_backend(adapted("gpt2", attn_pdrop=0.3, resid_pdrop=0.3), chats())
    assert check.agrees and check.gradient_rounding < 1e-4 and not check.is_random

    model = with_lora(OPTForCausalLM(OPTConfig(**SIZES, ffn_dim=32, layerdrop=0.01)))
    check = check_backend(model, chats())
    assert check.agrees and check.gradient_rounding < 1e-4


def test_randomness_without_a_rate_is_inconclusive():
    model = adapted("gpt2")
    for block in model.get_base_model().transformer.h:
        block.mlp.dropout.register_forward_pre_hook(lambda module, _: setattr(module, "p", 0.8))
    check = check_backend(model, {name: chats()[name].repeat(8, 1) for name in ("input_ids", "labels")})
    assert check.agrees and check.is_random and not check.is_conclusive and "check_backend: inconclusive" in str(check)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_the_step_is_that_of_training_under_the_callers_autocast(dtype):
    model, seen = adapted(lora={"init_lora_weights": True, "lora_dropout": 0.1}).eval(), set()
    layer = model.get_decoder().layers[0].mlp.up_proj
    B = layer.lora_B.default.weight
    layer.register_forward_hook(lambda layer, _, y: seen.add((layer.training, y.dtype, bool(B.any()))))

    with torch.autocast("cpu", dtype):
        assert check_backend(model, chats()).agrees and seen == {(True, dtype, True)}
    assert not (B.any() or layer.training) and layer.lora_dropout.default.p == 0.1


def test_batch_without_labels_ignores_its_padding():
    use_backend(model := adapted(), packing=True)
    check = check_backend(model, {name: chats()[name] for name in ("input_ids", "attention_mask")})
    assert check.agrees and check.report.packed_share < 0.5


def test_bad_arguments_are_named():
    with pytest.raises(TypeError, match="model is a str, expected a torch.nn.Module"):
        check_backend("model", chats())
    with pytest.raises(TypeError, match="batch is a list, expected a mapping of arguments or a tensor"):
        check_backend(adapted(), [1, 2])
    with pytest.raises(ValueError, match="model is a Linear without LoRA layers"):
        check_backend(nn.Linear(2, 2), torch.ones(2))
    with pytest.raises(ValueError, match="no trainable parameter; load the adapter with is_trainable=True"):
        check_backend(adapted().requires_grad_(False), chats())
    with pytest.raises(ValueError, match="PEFT's gradient for batch has the norm nan"):
        check_backend(with_batch_norm(), torch.full((2, 8), torch.nan))


@pytest.mark.filterwarnings("ignore:tsugi_kpool leaves")
def test_mixed_batches_and_other_kinds_of_adapters_are_accepted():
    assert check_backend(adapted(), chats() | {"adapter_names": ["default"] * 3 + ["__base__"] * 2}).agrees

    configs = AdaLoraConfig(total_step=9), LoraConfig(target_modules=["embed_tokens", "q_proj"], use_dora=True)
    assert all(check_backend(get_peft_model(tiny_model(), config), chats()).agrees for config in configs)
