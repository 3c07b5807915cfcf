"""Fine-tune a model that is too large for one GPU. FSDP2 shards it while it loads, so no rank holds all of it.

torchrun --nproc-per-node 4 examples/sft_fsdp.py HuggingFaceTB/SmolLM2-1.7B-Instruct rows.jsonl

Each row has "messages", or "prompt" and "completion", or "text".
"""

import os
import sys

import torch
from datasets import load_dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM
from transformers.distributed import DistributedConfig
from trl import SFTConfig, SFTTrainer

import tsugi_kpool


def main(model_name: str, data_file: str, out: str = "sft-adapter", **settings: object) -> tuple[float, float]:
    """Return the held-out loss before and after training. ``settings`` are those of ``SFTConfig``."""
    gpu = torch.cuda.is_available()
    fp16 = gpu and not torch.cuda.is_bf16_supported(including_emulation=False)
    device = dict(use_cpu=not gpu, bf16=gpu and not fp16, fp16=fp16, gradient_checkpointing=gpu)
    # transformers cannot save the optimizer of a model that was sharded while it loaded.
    args = SFTConfig(out, **device | dict(learning_rate=2e-4, num_train_epochs=1, save_only_model=True) | settings)

    sharding = DistributedConfig(fsdp_size=int(os.environ["WORLD_SIZE"]))
    dtype = torch.float16 if fp16 else torch.bfloat16
    rows = load_dataset("json", data_files=data_file, split="train").train_test_split(0.1, seed=0)
    trainer = SFTTrainer(
        model=AutoModelForCausalLM.from_pretrained(model_name, dtype=dtype, distributed_config=sharding),
        args=args,
        train_dataset=rows["train"],
        eval_dataset=rows["test"],
        peft_config=LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM"),
    )
    tsugi_kpool.use_backend(trainer.model)

    before = trainer.evaluate()["eval_loss"]
    trainer.train()
    after = trainer.evaluate()["eval_loss"]
    trainer.save_model()
    trainer.accelerator.print(f"held-out loss: {before:.3f} before, {after:.3f} after. The adapter is in {out}.")
    return before, after


if __name__ == "__main__":
    main(*sys.argv[1:])
