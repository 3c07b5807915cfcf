"""Reward a model with GRPO for replies that resemble known answers. On a GPU, vLLM generates them if it is installed.

python examples/grpo.py HuggingFaceTB/SmolLM2-135M-Instruct rows.jsonl

Each row has "question" and "answer". Replace ``resemblance`` by a check that suits your task.
"""

import difflib
import importlib.util
import sys

import torch
from datasets import load_dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM
from trl import GRPOConfig, GRPOTrainer

import tsugi_kpool


def resemblance(completions: list[list[dict[str, str]]], answer: list[str], **_: object) -> list[float]:
    replies = (messages[-1]["content"] for messages in completions)
    return [difflib.SequenceMatcher(None, reply, wanted).ratio() for reply, wanted in zip(replies, answer, strict=True)]


def main(model_name: str, data_file: str, out: str = "grpo-adapter", **settings: object) -> tuple[float, float]:
    """Return the held-out reward before and after training. ``settings`` are those of ``GRPOConfig``."""
    gpu = torch.cuda.is_available()
    fp16 = gpu and not torch.cuda.is_bf16_supported(including_emulation=False)
    device = dict(use_cpu=not gpu, bf16=gpu and not fp16, fp16=fp16, gradient_checkpointing=gpu)
    sampling = dict(
        use_vllm=gpu and bool(importlib.util.find_spec("vllm")), vllm_mode="colocate", num_generations_eval=1
    )

    rows = load_dataset("json", data_files=data_file, split="train")
    rows = rows.map(lambda row: {"prompt": [{"role": "user", "content": row["question"]}]}).train_test_split(
        0.1, seed=0
    )
    trainer = GRPOTrainer(
        model=AutoModelForCausalLM.from_pretrained(model_name, dtype=torch.float16 if fp16 else torch.bfloat16),
        reward_funcs=resemblance,
        args=GRPOConfig(out, **device | sampling | dict(learning_rate=1e-4, num_train_epochs=1) | settings),
        train_dataset=rows["train"],
        eval_dataset=rows["test"],
        peft_config=LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM"),
    )
    tsugi_kpool.use_backend(trainer.model)

    def held_out_reward() -> float:
        trainer.evaluate()
        return trainer.state.log_history[-1]["eval_reward"]

    before = held_out_reward()
    trainer.train()
    after = held_out_reward()
    trainer.save_model()
    print(f"held-out reward: {before:.3f} before, {after:.3f} after. The adapter is in {out}.")
    return before, after


if __name__ == "__main__":
    main(*sys.argv[1:])
