"""Teach a vision-language model to answer questions about pictures.

python examples/pictures.py HuggingFaceTB/SmolVLM-256M-Instruct rows.jsonl

Each row has "image", which is a path from the file's folder, "question" and "answer".
"""

import sys
from pathlib import Path

import torch
from datasets import Dataset, Image, load_dataset
from peft import LoraConfig
from transformers import AutoModelForImageTextToText, AutoProcessor
from trl import SFTConfig, SFTTrainer

import tsugi_kpool

#: The language model's projections. The vision tower stays as it is.
TARGETS = r".*(language_model|text_model)\..*_proj"


def read_rows(file: Path) -> Dataset:
    def as_chat(row: dict[str, str]) -> dict[str, object]:
        return {
            "image": str(file.parent / row["image"]),
            "prompt": [{"role": "user", "content": row["question"]}],
            "completion": [{"role": "assistant", "content": row["answer"]}],
        }

    rows = load_dataset("json", data_files=str(file), split="train")
    return rows.map(as_chat, remove_columns=["question", "answer"]).cast_column("image", Image("RGB"))


def main(model_name: str, data_file: str, out: str = "picture-adapter", **settings: object) -> tuple[float, float]:
    """Return the held-out loss before and after training. ``settings`` are those of ``SFTConfig``."""
    gpu = torch.cuda.is_available()
    fp16 = gpu and not torch.cuda.is_bf16_supported(including_emulation=False)
    device = dict(use_cpu=not gpu, bf16=gpu and not fp16, fp16=fp16, gradient_checkpointing=gpu)

    # Truncation would cut off the tokens of a picture.
    args = SFTConfig(out, **device | dict(learning_rate=2e-4, num_train_epochs=1, max_length=None) | settings)
    rows = read_rows(Path(data_file).resolve()).train_test_split(0.1, seed=0)
    trainer = SFTTrainer(
        model=AutoModelForImageTextToText.from_pretrained(model_name, dtype=torch.float16 if fp16 else torch.bfloat16),
        args=args,
        train_dataset=rows["train"],
        eval_dataset=rows["test"],
        processing_class=AutoProcessor.from_pretrained(model_name),
        peft_config=LoraConfig(r=16, lora_alpha=32, target_modules=TARGETS),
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
