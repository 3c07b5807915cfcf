"""Models, batches and comparisons for the tests of what ``use_backend`` does to a whole decoder."""

import re

import gguf
import pytest
import torch
from peft import LoraConfig, get_peft_model
from transformers import DataCollatorWithFlattening

from support.causal_models import tiny_model
from tsugi_kpool import use_backend
from tsugi_kpool.backend.frozen.gguf_weight import GgufWeight
from tsugi_kpool.backend.rewrites.base import grants
from tsugi_kpool.backend.rewrites.head import loss
from tsugi_kpool.backend.rewrites.layers import attention, cpu_attention, mlp, norm, rope


@pytest.fixture(params=["kernels", "torch"])
def device_kind(request, monkeypatch):
    """Runs a test on the CPU's kernels, and on the code that every other device uses. Tiny tensors take the same paths."""
    monkeypatch.setattr(grants, "MIN_ELEMENTS", 0)
    monkeypatch.setattr(loss, "_MIN_LOGITS", 0)
    if request.param == "torch":
        for module in (attention, cpu_attention, norm):
            monkeypatch.setattr(module, "has_cpu_kernels", lambda *_: False)
        for module in (loss, mlp, rope):
            monkeypatch.setattr(module, "has_kernels", lambda *_: False)
        monkeypatch.setattr(attention, "has_kernel", lambda _: False)
    return request.param


def adapted(model_type="llama", dtype=torch.float32, lora=None, **fields):
    return with_lora(tiny_model(model_type, **fields).to(dtype), lora)


def wide_llama(dtype=torch.float32, **fields):
    return adapted(dtype=dtype, hidden_size=256, intermediate_size=256, initializer_range=0.03, **fields)


def in_blocks(model):
    """Replace the frozen weights of a model's linear layers by GGUF's Q8_0."""
    for layer in model.modules():
        if isinstance(layer, torch.nn.Linear) and not layer.weight.requires_grad:
            blocks = gguf.quantize(layer.weight.float().numpy(), gguf.GGMLQuantizationType.Q8_0)
            weight = GgufWeight(torch.from_numpy(blocks), "Q8_0", layer.in_features, layer.weight.dtype)
            layer.weight = torch.nn.Parameter(weight, requires_grad=False)
    return model


def with_lora(base, lora=None):
    return get_peft_model(base, lora_config(base, **{"task_type": "CAUSAL_LM"} | (lora or {}))).train()


def lora_config(base, **fields):
    layers = (name for name, layer in base.named_modules() if type(layer).__name__ in ("Linear", "Conv1D"))
    targets = [
        name
        for name in layers
        if re.search(r"\.\d+\..*(proj|c_attn|value|fc1)$", name)
        and not re.search("expert|(mamba|mixer).out_proj", name)
    ]
    targets = "|".join(map(re.escape, targets))
    return LoraConfig(**dict(r=4, target_modules=targets, init_lora_weights=False) | fields)


def chats(side="right", length=24):
    """Five rows with 6 common tokens. Rows 0 and 3 share 5 more, and row 4 is a prefix of row 0."""
    ids = torch.randint(6, 200, (5, length), generator=torch.Generator().manual_seed(1))
    ids[:, :6], ids[3:, :11] = ids[0, :6].clone(), ids[0, :11].clone()
    ids[:, 6] = torch.tensor([7, 8, 9, 7, 7])
    ids[3, 11] = ids[0, 11] + 1
    lengths = torch.tensor([length, 15, 8, 19, 9])
    mask = torch.arange(length) < lengths[:, None]
    labels = ids.masked_fill(~mask | (torch.arange(length) < 4), -100)
    batch = dict(input_ids=ids * mask, attention_mask=mask.long(), labels=labels)
    if side == "left":
        batch = {k: torch.stack([row.roll(length - int(n)) for row, n in zip(v, lengths)]) for k, v in batch.items()}
    return batch | {"use_cache": False}


def joined(batch, **options):
    rows = zip(batch["input_ids"], batch["labels"], batch["attention_mask"].bool())
    rows = [{"input_ids": ids[real].tolist(), "labels": labels[real].tolist()} for ids, labels, real in rows]
    return dict(DataCollatorWithFlattening(**options)(rows), use_cache=False)


def gradient(model):
    return torch.cat([p.grad.flatten() for p in model.parameters() if p.grad is not None])


def step(model, batch):
    model.zero_grad()
    output = model(**batch)
    output.loss.backward()
    return output, gradient(model)


def error(got, want):
    return float((got.detach().double() - want.detach().double()).norm() / want.detach().double().norm())


def compare_step(model, batch, tolerance=2e-5, **options):
    """Check the loss and the gradient of a step against PEFT's. Return both outputs, PEFT's last, and the report."""
    want, want_gradient = step(model, batch)
    report = use_backend(model, **options)
    got, got_gradient = step(model, batch)
    assert error(got.loss, want.loss) < tolerance
    assert error(got_gradient, want_gradient) < 10 * tolerance
    return got, want, report
