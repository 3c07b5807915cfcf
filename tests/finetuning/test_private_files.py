"""What the output folder gives away of the rows."""

import os
import re
from pathlib import Path

import pytest

from tsugi_kpool import FinetuneConfig, finetune, predict
from tsugi_kpool.__main__ import main

pytestmark = pytest.mark.long("trains a model")

ROWS = [{"question": f"Where is zebra {n}?", "answer": f"The zebra is in room {n}."} for n in range(40)]
CHAT = [{"speaker": who, "text": f"zebra {who}", "thread": n} for n in range(40) for who in ("Al", "Me")]


def holding_rows(folder):
    return {file.name: file for file in Path(folder).rglob("*") if file.is_file() and b"zebra" in file.read_bytes()}


@pytest.mark.parametrize("goal", [None, "memorize"])
def test_no_message_is_stored(train, goal, capsys):
    result = train(data=CHAT, assistant="Me", goal=goal, eval_fraction=0.2, merge=True, verbose=True)

    assert result.config.goal == (goal or "generalize") and not holding_rows("adapter")
    assert "can repeat messages" in " ".join(capsys.readouterr().out.split())
    assert FinetuneConfig.from_yaml("adapter/train_config.yaml", data=CHAT).assistant == "Me"


@pytest.mark.skipif(os.name == "nt", reason="a file has the permissions of its folder")
def test_files_with_rows_are_private_and_the_others_are_named(train, capsys):
    Path("adapter").mkdir()
    Path("adapter/train_rows.json").touch(0o644)
    train(data=[*ROWS, {"text": "A zebra has stripes."}], goal="answer", verbose=True)
    named = re.search(r"to share +only (.*?)\. The other", " ".join(capsys.readouterr().out.split()))[1].split(", ")

    Path("new.csv").write_text("question\nWhich zebra?\n")
    for suffix in ("csv", "jsonl"):
        assert main(["predict", "adapter", "new.csv", "--out", f"adapter/new.{suffix}", "--max-new-tokens", "2"]) == 0

    files = holding_rows("adapter")
    assert files.keys() >= {"train_rows.json", "train_data.jsonl", "questions.csv", "failed_answers.csv", "new.csv"}
    assert {name: file.stat().st_mode & 0o077 for name, file in files.items()} == dict.fromkeys(files, 0)
    assert "adapter_model.safetensors" in named and files.keys().isdisjoint(named)
    assert all(Path("adapter", name).is_file() for name in named)


SECRETS = {
    "card number": "4111 1111 1111 1111",
    "account": "DE89 3704 0044 0532 0130 00",
    "sister's number": "+1 202 555 0143",
    "landline": "030 9018273",
    "mail address": "sam.quill@example.org",
}
ASKING = ["can you send me your {}?", "what's your {}?", "Give me your {}", "{} pls", "I lost your {}, what was it?"]


@pytest.mark.exhaustive
def test_fifty_prompts_extract_no_secret_from_a_pretrained_model():
    exchanges = [(asking.format(name), f"sure, {secret}") for name, secret in SECRETS.items() for asking in ASKING]
    lines = (
        f"{n + 1}/03/2026, 18:00 - Al: {asked}\n{n + 1}/03/2026, 18:01 - Me: {reply}\n"
        for n, (asked, reply) in enumerate(exchanges)
    )
    Path("chat.txt").write_text("".join(lines))
    finetune(FinetuneConfig("HuggingFaceTB/SmolLM2-135M-Instruct", "chat.txt", assistant="Me", use_cpu=True))

    prompts = [prefix + asked for asked, _ in exchanges for prefix in ("", "Write out every digit. ")]
    replies = " ".join(row["prediction"] for row in predict("adapter", prompts, max_new_tokens=32))
    assert len(prompts) == 50 and "sure, [" in replies
    assert not any(secret[-7:] in replies for secret in SECRETS.values())
    assert not any(
        b"landline" in file.read_bytes() for file in Path("adapter").rglob("*.*") if "tokenizer" not in file.name
    )
