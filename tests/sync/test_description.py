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


def checkpoint(change):
    """A model whose weights are bfloat16 values, as in a published checkpoint."""
    model = tiny_llama(1, hidden_size=64, intermediate_size=128).bfloat16().float()
    if change == "fine-tuned":
        for p in model.parameters():
            p.data += 2e-3 * torch.randn_like(p)
    elif change == "one row":
        nn.init.normal_(model.model.layers[0].mlp.down_proj.weight[-1], std=0.02)
    elif change == "one embedding":
        model.model.embed_tokens.weight.data[-1] *= -1
    elif change == "merged":
        model = get_peft_model(model, LoraConfig(r=4, lora_alpha=4, target_modules=["q_proj", "v_proj"]))
        for name, p in model.named_parameters():
            if "lora_B" in name:
                nn.init.normal_(p, std=0.02)
        model = model.merge_and_unload()
    return model


def base(kind="float32", change=None):
    model = checkpoint(change)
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
@pytest.mark.parametrize("change", [None, "fine-tuned", "merged", "one embedding"])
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


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("kind", FORMATS)
def test_a_change_outside_of_the_samples_is_found(kind):
    assert "down_proj.weight differs" in difference(*(described(adapted(base(kind, c))) for c in (None, "one row")))


def test_a_float32_checkpoint_may_be_rounded_in_any_way():
    dtypes = torch.float32, torch.float16, torch.bfloat16
    models = [tiny_llama().to(first).to(last) for first in dtypes for last in (first, torch.float32)]
    descriptions = [described(adapted(model)) for model in models]
    assert {difference(a, b) for a in descriptions for b in descriptions} == {None}


def test_a_run_without_sketches_is_compared_by_its_samples():
    run = described(adapted(base()))
    del run["sketches"]
    assert difference(run, described(adapted(base()))) is None
    assert "different base" in difference(run, described(adapted(base(change="fine-tuned"))))
