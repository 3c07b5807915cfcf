"""The unchanged examples of the last release run, and give the results that they promise.

test_examples.py runs those that have not changed since, and test_ray.py runs Ray's.
"""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

import pytest
import torch
import transformers

from released.examples import released_examples
from support import forked
from support.causal_models import save_model
from support.chat_models import byte_tokenizer

CURRENT = Path(__file__).parents[2] / "examples"
EXAMPLES = {
    name: source
    for name, source in released_examples().items()
    if name != "ray_train" and source != (CURRENT / f"{name}.py").read_bytes()
}


def check_accelerate_loop(example):
    assert example.main(steps=8) < 1e-9  # the distance of the resumed run


def check_decode(example):
    written, expected = example.main(tokens=12)
    assert torch.equal(written, expected)


def check_direct_ops(example):
    result = example.main()
    assert result["last"] < result["first"]


def check_finetune(example):
    first, last = example.main(steps=20)
    assert last < first - 0.5


def check_instruct(example):
    """A local folder takes precedence over the Hub's model of the same name."""
    save_model(example.MODEL, initializer_range=0.02)
    tokenizer = byte_tokenizer()
    tokenizer.pad_token = "<pad>"
    tokenizer.save_pretrained(example.MODEL)

    merged = example.main(max_steps=20, learning_rate=1e-3, dtype="float32").merged

    question, answer = next(iter(example.FACTS.items()))
    messages = [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
    ids = tokenizer.apply_chat_template(messages, return_dict=True, return_tensors="pt")["input_ids"]
    models = [transformers.AutoModelForCausalLM.from_pretrained(folder) for folder in (example.MODEL, merged)]
    before, after = (model(ids, labels=ids).loss for model in models)
    assert after < before - 0.03


def check_lightning_module(example):
    assert example.main(steps=6)


def check_pool(example):
    before, after, exported = example.main(steps=24)
    assert after < before - 0.1
    assert abs(exported - after) < 1e-4


def check_trainer(example):
    before, after, resumed = example.main(Path("out"), steps=24)
    assert after < before - 0.1
    assert resumed == after


def check(name):
    sys.path.insert(0, str(Path.cwd()))
    globals()[f"check_{name}"](importlib.import_module("example"))


@pytest.mark.long("trains with each example")
@pytest.mark.parametrize("name", EXAMPLES)
def test_released_example_runs(name, tmp_path, monkeypatch):
    if name.endswith("lightning_module"):
        pytest.importorskip("lightning_utilities", reason="Lightning is pinned for Python 3.11 and newer")
    monkeypatch.chdir(tmp_path)
    Path("example.py").write_bytes(EXAMPLES[name])
    forked.call(check, name)
