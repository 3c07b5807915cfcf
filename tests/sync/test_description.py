"""Which models may train in one elastic run."""

from __future__ import annotations

import copy

import pytest
import torch
from peft import LoraConfig, get_peft_model
from torch import nn
from transformers import LlamaForSequenceClassification

from support.peft_models import tiny_llama
from tsugi_kpool.runlog.description import describe, difference

FORMATS = "float32", "bfloat16", "nf4", "int8", "torchao"


def base(kind="float32", change=None):
    """A model whose weights are bfloat16 values, as in a published checkpoint."""
    model = tiny_llama(1, hidden_size=64, intermediate_size=128).bfloat16().float()
    if change == "fine-tuned":
        for p in model.parameters():
            p.data += 2e-3 * torch.randn_like(p)
    elif change == "merged":
        model = get_peft_model(model, LoraConfig(r=4, lora_alpha=4, target_modules=["q_proj", "v_proj"]))
        for name, p in model.named_parameters():
            if "lora_B" in name:
                nn.init.normal_(p, std=0.02)
        model = model.merge_and_unload()
    if kind == "torchao":
        quantization = pytest.importorskip("torchao.quantization")
        quantization.quantize_(model.model.layers, quantization.Int8WeightOnlyConfig())
    elif kind in ("nf4", "int8"):
        bnb = pytest.importorskip("bitsandbytes")
        for name, layer in list(model.model.layers.named_modules()):
            if isinstance(layer, nn.Linear):
                sizes = layer.in_features, layer.out_features, False
                if kind == "nf4":
                    new = bnb.nn.Linear4bit(*sizes, quant_type="nf4")
                else:
                    new = bnb.nn.Linear8bitLt(*sizes, has_fp16_weights=False)
                new.load_state_dict(layer.state_dict())
                model.model.layers.set_submodule(name, new.to("cpu"))
        setattr(model, "is_loaded_in_4bit" if kind == "nf4" else "is_loaded_in_8bit", True)
    return model.bfloat16() if kind == "bfloat16" else model


def adapted(model, **settings):
    return get_peft_model(model, LoraConfig(**{"r": 4, "target_modules": ["q_proj", "v_proj"]} | settings))


def described(model):
    return describe([[p for p in model.parameters() if p.requires_grad]], model)


@pytest.mark.parametrize(
    "settings, message",
    [({"lora_alpha": 32}, "lora_alpha"), ({"use_rslora": True}, "use_rslora"), ({"use_dora": True}, "magnitude")],
)
def test_different_function_is_refused(settings, message):
    assert message in difference(described(adapted(base())), described(adapted(base(), **settings)))


def test_fresh_head_is_accepted():
    def classifier(seed):
        model = LlamaForSequenceClassification((body := base()).config)
        model.model = body.model
        nn.init.normal_(model.score.weight, generator=torch.Generator().manual_seed(seed))
        return described(adapted(model, task_type="SEQ_CLS"))

    assert difference(classifier(0), classifier(1)) is None


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("change", [None, "fine-tuned", "merged"])
def test_base_is_compared_across_formats(change):
    runs, workers = ({kind: described(adapted(base(kind, each))) for kind in FORMATS} for each in (None, change))
    refused = {(a, b): difference(runs[a], workers[b]) for a in FORMATS for b in FORMATS}
    assert {pair: line for pair, line in refused.items() if ("different base" in (line or "")) != bool(change)} == {}


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("kind", FORMATS[2:])
def test_describing_does_not_change_a_quantized_model(kind):
    model, ids = adapted(base(kind), init_lora_weights=False), torch.arange(8)[None]
    untouched = copy.deepcopy(model)
    first = described(model)
    assert len(first["quantized"]) == 7
    assert torch.equal(model(ids).logits, untouched(ids).logits)
    assert described(model) == first
