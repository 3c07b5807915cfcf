"""Small pool models and helpers shared by the tests."""

from __future__ import annotations

import warnings

import torch
from peft import LoraConfig, get_peft_model
from torch import nn

from support.peft_models import TwoLinears, tiny_llama
from tsugi_kpool import KPoolLoraConfig


def two_linears():
    """Return an identically seeded model on every call, so that models can be compared."""
    torch.manual_seed(1)
    return TwoLinears()


def pool_model(n=6, k=2, base: nn.Module | None = None, dtype=torch.float32, seed=0, name="default", **config):
    """Return a PEFT model with a pool of random, nonzero adapters."""
    base = two_linears() if base is None else base
    settings = dict(r=3, lora_alpha=5, init_lora_weights=False, n_adapters=n, k_active=k)
    if isinstance(base, TwoLinears):
        settings["target_modules"] = ["first", "second"]
    torch.manual_seed(seed)
    return get_peft_model(base.to(dtype), KPoolLoraConfig(**(settings | config)), adapter_name=name)


def pool_by_hand(n=6, base: nn.Module | None = None, seed=0, **config):
    """Return the equivalent pool built manually from ``LoraConfig`` adapters."""
    settings = dict(r=3, lora_alpha=5, init_lora_weights=False, target_modules=["first", "second"]) | config
    base = two_linears() if base is None else base
    torch.manual_seed(seed)
    model = get_peft_model(base, LoraConfig(**settings), adapter_name="adapter_0")
    for i in range(1, n):
        model.add_adapter(f"adapter_{i}", LoraConfig(**settings))
    return model


def tiny_gpt2():
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    sizes = dict(n_embd=32, n_layer=2, n_head=4, vocab_size=64, n_positions=32)
    return GPT2LMHeadModel(GPT2Config(**sizes, attn_pdrop=0.0, resid_pdrop=0.0, embd_pdrop=0.0))


def tiny_bert():
    from transformers import BertConfig, BertForMaskedLM

    torch.manual_seed(0)
    sizes = dict(hidden_size=32, num_hidden_layers=2, num_attention_heads=4, intermediate_size=48, vocab_size=64)
    return BertForMaskedLM(BertConfig(**sizes, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0))


#: Base model factory and target modules for each family.
FAMILIES = {
    "llama": (tiny_llama, ["q_proj", "v_proj", "down_proj"]),
    "gpt2": (tiny_gpt2, ["c_attn", "c_fc"]),
    "bert": (tiny_bert, ["query", "value"]),
}


def family(name: str, **config) -> nn.Module:
    make, targets = FAMILIES[name]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # PEFT warns when it enables fan_in_fan_out for Conv1D
        return pool_model(base=make(), target_modules=targets, **config)


def adapters(model: nn.Module) -> dict[str, torch.Tensor]:
    """Return a copy of all adapter parameters by name."""
    return {name: p.detach().clone() for name, p in model.named_parameters() if ".lora_" in name}


def belongs(name: str, active, prefix="adapter_") -> bool:
    """Return whether the parameter belongs to one of these adapters."""
    return any(f".{prefix}{i}." in f"{name}." for i in active)


def loss_of(model: nn.Module, seed: int) -> torch.Tensor:
    """Return the loss on a seeded random batch of the input type that the model takes."""
    generator = torch.Generator().manual_seed(seed)
    if hasattr(model, "get_base_model") and hasattr(model.get_base_model(), "config"):
        ids = torch.randint(64, (2, 7), generator=generator)
        return model(input_ids=ids, labels=ids).loss
    dtype = next(model.parameters()).dtype
    return model(torch.randn(5, 12, generator=generator).to(dtype)).square().mean()


def take_steps(pool, model: nn.Module, optimizer: torch.optim.Optimizer, batches) -> None:
    """Run the loop from docs/pool.md, with one seed per batch."""
    for seed in batches:
        with pool.step():
            loss_of(model, seed).backward()
        optimizer.step()
        optimizer.zero_grad()
