"""Local SGD with the transformers Trainer, on any number of processes, including resuming from a checkpoint.

torchrun --nproc-per-node 2 examples/trainer.py
"""

from __future__ import annotations

from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

from tsugi_kpool import KPoolCallback, use_backend


def make_model() -> torch.nn.Module:
    torch.manual_seed(0)
    base = LlamaForCausalLM(
        LlamaConfig(vocab_size=64, hidden_size=64, intermediate_size=96, num_hidden_layers=2, num_attention_heads=4)
    )
    model = get_peft_model(base, LoraConfig(r=16, lora_alpha=32, target_modules="all-linear"))
    use_backend(model)
    return model


def sequences(count: int) -> list[dict]:
    """Return sequences in which each token determines the next."""
    ids = (torch.randint(64, (count, 1)) + 7 * torch.arange(24)) % 64
    return [{"input_ids": row, "labels": row} for row in ids.tolist()]


def make_trainer(folder: Path, steps: int) -> Trainer:
    model = make_model()
    args = TrainingArguments(
        output_dir=str(folder),
        max_steps=steps,
        per_device_train_batch_size=8,
        learning_rate=1e-2,
        save_steps=steps // 2,
        eval_strategy="steps",
        eval_steps=steps // 2,
        logging_steps=steps // 4,
        report_to=[],
        use_cpu=not torch.cuda.is_available(),  # or Trainer would not divide the data among CPU processes
    )
    data, held_out = sequences(128), sequences(16)
    return Trainer(model=model, args=args, train_dataset=data, eval_dataset=held_out, callbacks=[KPoolCallback()])


def main(folder: Path, steps: int = 40) -> tuple[float, float, float]:
    """Return the loss before training, after training, and after resuming from the halfway checkpoint."""
    trainer = make_trainer(folder, steps)
    before = trainer.evaluate()["eval_loss"]
    trainer.train()
    after = trainer.evaluate()["eval_loss"]

    resumed = make_trainer(folder, steps)
    resumed.train(resume_from_checkpoint=str(folder / f"checkpoint-{steps // 2}"))
    again = resumed.evaluate()["eval_loss"]
    print(f"loss {before:.3f} -> {after:.3f}; resumed halfway: {again:.3f}")
    return before, after, again


if __name__ == "__main__":
    main(Path("trainer-out"))  # all ranks resume from this folder
