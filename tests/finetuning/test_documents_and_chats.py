"""``train`` on a document and on a chat export: what it says, holds out, saves and resumes."""

import csv
import json
import re
import shlex
import shutil
from pathlib import Path

import pytest

from support.encoders import save_encoder
from tsugi_kpool import FinetuneConfig, FinetuneError, finetune
from tsugi_kpool.__main__ import main
from tsugi_kpool.finetuning.console import Console
from tsugi_kpool.finetuning.planning import texts
from tsugi_kpool.finetuning.planning.plan import make_plan
from tsugi_kpool.finetuning.reading import read_data
from tsugi_kpool.finetuning.scoring.metrics import is_right

SENTENCES = ["The hall opens at nine.", "Dogs must wait in the yard.", "-5 degrees is the coldest it gets."]
DOCUMENT = "# Rules\n\n" + "\n\n".join(SENTENCES)
CHAT = "".join(f"0{day}/03/2026, 18:00 - {who}: {text} {day}\n" for day in (1, 2, 3) for who, text in ("Aq", "Br"))


@pytest.fixture
def document():
    Path("rules.md").write_text(DOCUMENT)
    return "rules.md"


def plan_of(model, data, console=None, **options):
    config, console = FinetuneConfig(model, data, **options), console or Console(False)
    return make_plan(config, *read_data(config, console), console)


def answers_in(plan, store):
    return {example["messages"][-1]["content"] for _, example in plan.data.examples.select(store.rows.tolist())}


@pytest.mark.parametrize("fraction", [None, 0.99])
def test_wordings_are_held_out_and_every_passage_is_trained(llama, document, fraction):
    plan = plan_of(llama, document, goal="answer", eval_fraction=fraction)

    assert len(plan.data.held_out) > 0 and answers_in(plan, plan.data.train) == set(SENTENCES)
    assert plan.config.goal == "answer" and plan.config.replay > 0


def test_each_passage_gets_the_same_steps_and_a_large_document_gets_advice(llama, monkeypatch):
    monkeypatch.setattr(texts, "_MAX_PASSAGES", 50)
    console = Console(False)
    rows = [{"text": f"The {n}th room has {n + 100} chairs and one table."} for n in range(60)]

    assert plan_of(llama, rows, console, goal="answer").steps == pytest.approx(360, abs=8)
    assert "60 passages take at least 360 steps" in console.warnings[0] and "use retrieval" in console.warnings[0]


@pytest.mark.parametrize(("options", "lesson"), [([], "the style of"), (["--goal", "memorize"], "to recite")])
def test_a_text_says_what_it_teaches_and_prints_the_other_command(llama, document, capsys, options, lesson):
    assert main(["train", llama, document, "--dry-run", "--seed", "1", *options]) == 0
    printed = capsys.readouterr().out
    assert f"this teaches {lesson} the text, and no answers" in printed

    command = next(line for line in printed.splitlines() if "tsugi-kpool train" in line)
    assert "--seed 1" in command and main([*shlex.split(command)[1:], "--dry-run"]) == 0
    assert "goal      answer" in capsys.readouterr().out


@pytest.mark.long("trains four times")
def test_the_table_is_the_same_data_and_corrections_are_never_lost(train, llama, document, capsys):
    first = train(data=document, goal="answer", verbose=True)
    printed, table = capsys.readouterr().out, Path("adapter/questions.csv")
    assert all(f"\n{label} " in printed for label in ("answers", "recall", "drift"))
    assert "recall of trained passages" in printed and "unseen" not in printed

    digests = {plan_of(llama, data, goal="answer").settings["data"] for data in (document, table)}
    assert len(digests) == 1

    with table.open("a", encoding="utf-8", newline="") as file:
        csv.writer(file).writerow(["When may I come?", SENTENCES[0]])
    corrected = table.read_bytes()
    assert train(data=document, goal="answer", max_steps=4).steps == first.steps + 1
    assert train(data=table, goal="answer", out="again").answers == first.answers + 1
    assert table.read_bytes() == corrected

    train(data=document, goal="answer", overwrite=True)
    assert Path("adapter/questions-1.csv").read_bytes() == corrected != table.read_bytes()


@pytest.mark.parametrize(
    ("expected", "reply", "right"),
    [
        ("nine", "The hall opens at nine.", True),
        ("Quarry lane", "It is on Quarry Lane, behind the office.", True),
        ("9", "It opens at 19.", False),
        ("six weeks", "It takes six days.", False),
        ("九点", "开门时间是九点。", True),
    ],
)
def test_a_reply_counts_if_it_contains_the_expected_words(expected, reply, right):
    assert is_right("passages", expected, reply) is right


@pytest.mark.exhaustive
@pytest.mark.long("trains a pretrained model")
def test_a_pretrained_model_answers_the_questions_of_a_person(document, capsys):
    asked = {"When does the hall open?": "nine", "Where do I leave my dog?": "yard", "Who owns the hall?": "Ada"}
    with open("own.csv", "w", newline="") as file:
        csv.writer(file).writerows([("question", "answer"), *asked.items()])
    options = {"goal": "answer", "eval_data": "own.csv", "max_steps": 25, "replay": 0, "use_cpu": True}
    result = finetune(FinetuneConfig("HuggingFaceTB/SmolLM2-135M-Instruct", document, **options))

    accuracy = result.scores["model"].accuracy
    assert accuracy >= 2 / 3 and result.scores["untrained"].accuracy == 0
    assert main(["evaluate", "adapter", "own.csv", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["scores"]["model"]["accuracy"] == accuracy


@pytest.mark.long("trains a model, and generates")
def test_chat_continues_a_text(train, capsys):
    train(data=[{"text": "Roses are red, and so is rust."}], goal="memorize", max_steps=60, verbose=True)
    command = capsys.readouterr().out.split("\nnext")[1].split()

    assert main([*command[1:], "Roses are"]) == 0
    assert capsys.readouterr().out == "red, and so is rust.\n"


def test_a_chat_is_trained_evaluated_and_repeated_with_its_assistant(train, capsys):
    Path("chat.txt").write_text(CHAT)
    first = train(data="chat.txt", assistant="B", eval_data=[{"question": "q 4", "answer": "r 4"}])
    assert first.answers == 3 and first.scores["model"].answers == 1
    assert finetune(FinetuneConfig.from_yaml("adapter/train_config.yaml", max_steps=4)).steps == 4

    assert main(["evaluate", "adapter", "chat.txt", "--assistant", "B", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["trained_rows"] == 3


@pytest.mark.parametrize("assistant", [None, "assistant"])
def test_a_long_conversation_is_split_by_tokens_and_loses_no_answer(llama, assistant):
    messages = [{"role": ("user", "assistant")[n % 2], "content": f"message {n}"} for n in range(400)]
    console = Console(False)
    plan = plan_of(llama, [{"messages": messages}], console, assistant=assistant, max_length=256, eval_fraction=0)

    train = plan.data.train
    trained = "".join(plan.source.tokenizer.decode(train[i].ids[train[i].trained]) for i in range(len(train)))
    assert re.findall(r"message \d+", trained) == [message["content"] for message in messages[1::2]]
    assert plan.data.longest <= 256 and all(warning.startswith("split") for warning in console.warnings)


def as_earlier_run(**settings):
    """Make the run in the folder one of format 6, whose reader gave other rows."""
    file = Path("adapter/train_settings.json")
    file.write_text(json.dumps(json.loads(file.read_text()) | {"format": 6} | settings))


@pytest.mark.long("trains five times")
def test_an_earlier_run_resumes_on_its_table_or_else_on_the_corrected_rows(train, llama, document, capsys):
    Path("old.csv").write_text("question,answer\n" + "".join(f"Question {n}?,Answer.\n" for n in range(30)))
    train(data=document, goal="answer")
    shutil.copy("old.csv", "adapter/questions.csv")
    as_earlier_run(data=plan_of(llama, "old.csv", out="other", goal="answer").settings["data"])

    assert train(data=document, goal="answer", max_steps=4, verbose=True).steps == 4
    printed = " ".join(capsys.readouterr().out.split())
    assert "differently. It continues on adapter/questions.csv" in printed and "expected Answer." in printed

    Path("adapter/questions.csv").unlink()
    assert train(data=document, goal="answer", max_steps=5, verbose=True).steps == 5
    assert "differently. It continues on the corrected rows" in " ".join(capsys.readouterr().out.split())

    with pytest.raises(FinetuneError, match="holds a run with"):
        train(data=shutil.copy(document, "other.md"), goal="answer", max_steps=6)


@pytest.mark.long("trains three times")
def test_only_an_earlier_run_on_a_chat_resumes_on_other_rows(train):
    Path("chat.txt").write_text(CHAT.replace("r 1", "call 0171 2345678"))
    assert train(data="chat.txt", assistant="B", keep_personal_data=True, run_format=6).config.goal == "memorize"
    assert train(data="chat.txt", assistant="B", max_steps=4).steps == 4

    train(data="chat.txt", assistant="B", keep_personal_data=True, overwrite=True)
    with pytest.raises(FinetuneError, match="holds a run with"):
        train(data="chat.txt", assistant="B", max_steps=4)


@pytest.mark.parametrize("option", [{"goal": "answer"}, {"assistant": "B"}])
def test_an_encoder_is_refused(train, tmp_path, option):
    Path("chat.txt").write_text(CHAT)
    with pytest.raises(FinetuneError, match="is for causal language models"):
        train(save_encoder(tmp_path / "encoder"), "chat.txt", **option)
