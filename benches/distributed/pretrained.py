"""A pretrained language model with LoRA adapters on all linear layers, for ``benches link --model``."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from torch import Tensor, nn
from transformers import AutoModelForCausalLM, AutoTokenizer

from benches.distributed import small_gpt
from tsugi_kpool import use_backend
from tsugi_kpool.cli.workload import silence_transformers


class PretrainedLM(nn.Module):
    """A PEFT model on the fused kernels that maps tokens to logits, like the small GPT."""

    def __init__(self, name: str, adapters: int):
        super().__init__()
        self.names = [f"adapter_{i}" for i in range(adapters)]
        self.active: tuple[int, ...] = ()
        base = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
        config = LoraConfig(r=small_gpt.R, lora_alpha=2 * small_gpt.R, target_modules="all-linear")
        self.model: Any = get_peft_model(base, config, adapter_name=self.names[0])
        for other in self.names[1:]:
            self.model.add_adapter(other, config)
        use_backend(self.model)

    def forward(self, x: Tensor) -> Tensor:
        return self.model(input_ids=x, use_cache=False).logits

    def adapters(self) -> list[list[nn.Parameter]]:
        named = list(self.model.named_parameters())
        return [[p for name, p in named if f".{adapter}." in name] for adapter in self.names]

    def activate(self, active: tuple[int, ...]) -> None:
        if active != self.active:  # set_adapter visits every module
            self.model.base_model.set_adapter([self.names[i] for i in active])
            self.active = active


def local(name: str) -> str:
    """Save the model to a local directory and return its path. The emulated hosts have no internet access."""
    folder = Path("target/pretrained", name.replace("/", "--")).resolve()
    if not folder.exists():
        AutoTokenizer.from_pretrained(name).save_pretrained(folder)
        AutoModelForCausalLM.from_pretrained(name).save_pretrained(folder)
    return str(folder)


def learner(name: str, adapters: int, seed: int) -> tuple[PretrainedLM, Tensor, Tensor]:
    """Return the model with new adapters, and the small GPT's training and held-out texts, tokenized."""
    silence_transformers()
    torch.manual_seed(seed)
    model, tokenizer = PretrainedLM(name, adapters), AutoTokenizer.from_pretrained(name)
    text, held_out = (
        tokenizer(bytes(part.tolist()).decode(errors="replace"), return_tensors="pt", verbose=False).input_ids[0]
        for part in small_gpt.texts()[1:]
    )
    return model, text, held_out
