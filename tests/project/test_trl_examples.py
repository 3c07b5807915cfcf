"""Each example for TRL improves its held-out result on a tiny model, and saves an ordinary adapter."""

import json
import re
import string
from pathlib import Path

import peft
import pytest
import torch
import transformers
from PIL import Image

from support import forked
from support.causal_models import save_model
from support.chat_models import byte_tokenizer
from test_examples import FOLDER, load

pytestmark = pytest.mark.long("trains with each example")
pytest.importorskip("trl", reason="TRL's newest needs Python 3.11")

FAST = dict(learning_rate=2e-2, max_steps=6, per_device_train_batch_size=4, disable_tqdm=True)
QUESTIONS = [f"Is {number} big?" for number in range(40)]
OF_PICTURES = (
    "{% for message in messages %}{% for part in message.content %}"
    "{{ '<image>' if part.type == 'image' else part.text }}{% endfor %}\n{% endfor %}"
)


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(rows):
    Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return "rows.jsonl"


def adapter_in(folder):
    weights = peft.load_peft_weights(folder)
    assert all(each.any() for each in weights.values())
    return weights


def run_sft(ranks, out, **settings):
    code = f"import runpy; runpy.run_path({str(FOLDER / 'sft_fsdp.py')!r})['main']"
    first, *others = forked.run_ranks(ranks, "-c", f"{code}('base', 'rows.jsonl', {out!r}, **{FAST | settings})")
    assert [each.returncode for each in (first, *others)] == [0] * ranks, first.stderr
    return [*map(float, re.search(r"loss: (\S+) before, (\S+) after", first.stdout).groups())]


def test_sft_with_fsdp():
    save_model("base")
    write({"prompt": question, "completion": " Yes it is."} for question in QUESTIONS)
    before, after = run_sft(2, "adapter")
    assert after < before - 0.1

    model = peft.AutoPeftModelForCausalLM.from_pretrained("adapter")
    torch.testing.assert_close(peft.get_peft_model_state_dict(model), adapter_in("adapter"), check_dtype=False)


def test_dpo():
    rows = write({"prompt": question, "chosen": " Yes it is.", "rejected": " No."} for question in QUESTIONS)
    before, after = load("dpo").main(save_model("base"), rows, "adapter", **FAST)
    assert after < before - 0.1 and adapter_in("adapter")


def test_grpo():
    rows = write({"question": question, "answer": string.ascii_lowercase} for question in QUESTIONS * 4)
    settings = FAST | dict(max_steps=30, per_device_train_batch_size=32, max_completion_length=12)
    before, after = load("grpo").main(save_model("base", initializer_range=0.2), rows, "adapter", **settings)
    assert after > before + 0.02 and adapter_in("adapter")


def save_model_of_pictures(folder):
    tokenizer = byte_tokenizer()
    tokenizer.add_special_tokens({"additional_special_tokens": ["<image>"], "pad_token": tokenizer.eos_token})
    pixels = transformers.CLIPImageProcessorPil(size={"shortest_edge": 16}, crop_size=16)
    processor = transformers.LlavaProcessor(pixels, tokenizer, 8, "default", OF_PICTURES, num_additional_image_tokens=1)
    processor.save_pretrained(folder)

    sizes = dict(hidden_size=32, intermediate_size=64, num_hidden_layers=2, num_attention_heads=2)
    config = transformers.LlavaConfig(
        vision_config=transformers.CLIPVisionConfig(**sizes, image_size=16, patch_size=8),
        text_config=transformers.LlamaConfig(**sizes, vocab_size=len(tokenizer), initializer_range=0.1),
        image_token_index=tokenizer.convert_tokens_to_ids("<image>"),
    )
    transformers.LlavaForConditionalGeneration(config).save_pretrained(folder)
    return folder


def test_pictures():
    for color in ("red", "blue"):
        Image.new("RGB", (20, 20), color).save(f"{color}.png")
    rows = write({"image": f"{color}.png", "question": "Color?", "answer": color} for color in ("red", "blue") * 20)
    before, after = load("pictures").main(save_model_of_pictures("base"), rows, "adapter", **FAST)
    assert after < before - 0.1 and all("language_model" in name for name in adapter_in("adapter"))
