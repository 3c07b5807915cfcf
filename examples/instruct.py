"""Fine-tune a chat model on questions and answers, try it, and save the merged model.

python examples/instruct.py              # the built-in rows
python examples/instruct.py my-rows.csv  # conversations in any format and layout that `tsugi-kpool train` reads

This shows the Python API in 40 steps. For real runs, use `tsugi-kpool train`.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import numpy as np
import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, DataCollatorForSeq2Seq, Trainer, TrainingArguments

import tsugi_kpool
from tsugi_kpool.data import DataError, Report, read_examples
from tsugi_kpool.data.tokens import tokenize

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
ROWS = {
    "What is tsugi-kpool?": "It makes PEFT's LoRA layers faster, with one line.",
    "Which line turns tsugi-kpool on?": "tsugi_kpool.use_backend(model)",
    "How do I turn tsugi-kpool off again?": 'Call tsugi_kpool.use_backend(model, "peft").',
    "Which command checks my machine?": "tsugi-kpool doctor",
    "Which command measures the speedup?": "tsugi-kpool demo",
    "Do my checkpoints change?": "No, they remain standard PEFT checkpoints.",
    "Does tsugi-kpool need a GPU?": "No, it also runs on a CPU.",
    "How do I train on several machines?": "Call tsugi_kpool.attach(model, optimizer=opt), and wrap each step in its step().",
}
Chat = list[dict[str, str]]


def read(path: Path | None) -> list[Chat]:
    """Read conversations, and print what was skipped."""
    if path is None:
        return [chat(question, answer) for question, answer in ROWS.items()]
    report, rows = Report(), []
    for where, example in read_examples(path, report):
        if "messages" not in example:
            raise DataError(f"{where}: expected a conversation; train on plain text with `tsugi-kpool train`")
        rows.append(example["messages"])
    print(report.summary(), *report.pop_remarks(), sep="\n")
    return rows


def chat(question: str, *answer: str) -> Chat:
    messages = [{"role": "user", "content": question}]
    return messages + [{"role": "assistant", "content": text} for text in answer]


def tokens(tokenizer: Any, messages: Chat) -> dict[str, list[int]]:
    """Apply the chat template, and mask all labels except those of the answers."""
    [(ids, trained)] = tokenize([(str(messages)[:80], {"messages": messages})], tokenizer, sys.maxsize, Report())
    return {"input_ids": ids.tolist(), "labels": np.where(trained, ids, -100).tolist()}


def ask(model: Any, tokenizer: Any, question: str) -> str:
    inputs = tokenizer.apply_chat_template(
        chat(question), add_generation_prompt=True, return_dict=True, return_tensors="pt"
    )
    model.eval()
    output = model.generate(**inputs.to(model.device), max_new_tokens=30, do_sample=False)
    return tokenizer.decode(output[0, inputs["input_ids"].shape[1] :], skip_special_tokens=True).strip()


def main(file: Path | None = None, folder: str = "my-model", steps: int = 40) -> tuple[str, str]:
    """Return the answers to the first question before and after training."""
    rows = read(file)
    if len(rows) > 4 * steps:
        print(f"{steps} steps see only {4 * steps} of these rows; `tsugi-kpool train` uses all.")
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    # Many CPUs have no bfloat16 instructions, and the first answer is generated without use_backend.
    dtype = "auto" if torch.cuda.is_available() else torch.float32
    model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=dtype)
    question = next(message["content"] for message in rows[0] if message["role"] == "user")
    before = ask(model, tokenizer, question)

    model = get_peft_model(model, LoraConfig(r=16, lora_alpha=32, target_modules="all-linear"))
    print(tsugi_kpool.use_backend(model))
    args = TrainingArguments(
        folder,
        max_steps=steps,
        per_device_train_batch_size=4,
        learning_rate=1e-3,
        logging_steps=10,
        report_to=[],
        save_strategy="no",
    )
    data: Any = [tokens(tokenizer, row) for row in rows]
    Trainer(model=model, args=args, train_dataset=data, data_collator=DataCollatorForSeq2Seq(tokenizer)).train()
    after = ask(model, tokenizer, question)
    print(f"\n{question}\n  before: {before}\n  after:  {after}")

    model.save_pretrained(f"{folder}-adapter")
    model.merge_and_unload().save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    print(
        f"\nSaved the adapter in {folder}-adapter. Load the merged model with AutoModelForCausalLM.from_pretrained({folder!r})."
    )
    print(f"For llama.cpp and Ollama, convert it with llama.cpp's script: python convert_hf_to_gguf.py {folder}")
    return before, after


if __name__ == "__main__":
    try:
        main(Path(sys.argv[1]) if len(sys.argv) > 1 else None)
    except DataError as error:
        sys.exit(str(error))
