"""The small pretrained model and the text that several benchmarks use."""

import peft
import torch
import transformers
from torch import Tensor

from tsugi_kpool.cli.workload import packaged_text, read

MODEL = "HuggingFaceTB/SmolLM2-135M"


def text_tokens(model: str = MODEL) -> Tensor:
    tokenizer = transformers.AutoTokenizer.from_pretrained(model)
    return torch.tensor(tokenizer(read(packaged_text("hamlet_gut.txt")))["input_ids"])


def load(dtype: torch.dtype) -> peft.PeftModel:
    """Return the model with a new adapter of rank 16 on all linear layers."""
    base = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=dtype)
    base.config.use_cache = False

    torch.manual_seed(0)
    return peft.get_peft_model(base, peft.LoraConfig(r=16, lora_alpha=16, target_modules="all-linear")).train()
