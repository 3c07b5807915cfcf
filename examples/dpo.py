"""Teach a model preferences with DPO. The reference model is the same one without its adapter.

python examples/dpo.py HuggingFaceTB/SmolLM2-135M-Instruct pairs.jsonl

Each row has "prompt", "chosen" and "rejected", as texts or as lists of messages.
"""

import sys

import torch
from datasets import load_dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM
from trl import DPOConfig, DPOTrainer

import tsugi_kpool


def main(model_name: str, data_file: str, out: str = "dpo-adapter", **settings: object) -> tuple[float, float]:
    """Return the held-out loss before and after training. ``settings`` are those of ``DPOConfig``."""
    gpu = torch.cuda.is_available()
    fp16 = gpu and not torch.cuda.is_bf16_supported(including_emulation=False)
    device = dict(use_cpu=not gpu, bf16=gpu and not fp16, fp16=fp16, gradient_checkpointing=gpu)

    rows = load_dataset("json", data_files=data_file, split="train").train_test_split(0.1, seed=0)
    trainer = DPOTrainer(
        model=AutoModelForCausalLM.from_pretrained(model_name, dtype=torch.float16 if fp16 else torch.bfloat16),
        args=DPOConfig(out, **device | dict(learning_rate=1e-4, num_train_epochs=1) | settings),
        train_dataset=rows["train"],
        eval_dataset=rows["test"],
        peft_config=LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM"),
    )
    tsugi_kpool.use_backend(trainer.model)

    before = trainer.evaluate()["eval_loss"]
    trainer.train()
    after = trainer.evaluate()["eval_loss"]
    trainer.save_model()
    print(f"held-out loss: {before:.3f} before, {after:.3f} after. The adapter is in {out}.")
    return before, after


if __name__ == "__main__":
    main(*sys.argv[1:])
