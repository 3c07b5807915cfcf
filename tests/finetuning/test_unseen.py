"""A causal language model on labels, JSON and facts: its scores on unseen rows, its advice, and ``predict``."""

import csv
import json
import shlex
from pathlib import Path

import openpyxl
import peft
import pytest
import torch
import transformers

from support.causal_models import facts, save_model
from support.encoders import WORDS, labeled_rows
from tsugi_kpool import DataError, FinetuneConfig, FinetuneError, finetune, predict
from tsugi_kpool.__main__ import main
from tsugi_kpool.finetuning.models import batches, memory
from tsugi_kpool.finetuning.scoring import unrelated

pytestmark = pytest.mark.long("runs of finetune")
NEW = labeled_rows(12, seed=1)


@pytest.fixture(scope="module")
def classifier(llama, tmp_path_factory):
    """An adapter that has had only a few steps, and was trained through a format string."""
    rows = [{"Satz": row["text"], "Art": row["label"], "system": "Sort."} for row in labeled_rows(60)]
    options = {"columns": {"question": "Is: {Satz}", "answer": "Art"}, "max_steps": 4, "learning_rate": 1e-2}
    return finetune(FinetuneConfig(llama, rows, tmp_path_factory.mktemp("sorter"), dtype="float32", **options))


def read_csv(name, delimiter=","):
    with open(name, encoding="utf-8-sig", newline="") as file:
        return list(csv.DictReader(file, delimiter=delimiter))


def trained_texts(monkeypatch, model):
    """Record the examples of each training step as texts."""
    steps, losses = [], batches.Collator.losses
    tokenizer = transformers.AutoTokenizer.from_pretrained(model)

    def recording(self, examples):
        steps.append([tokenizer.decode(example.ids) for example in examples])
        return losses(self, examples)

    monkeypatch.setattr(batches.Collator, "losses", recording)
    return steps


def test_labels_are_scored_beside_the_untrained_model_and_a_baseline(classifier):
    model, untrained, baseline = classifier.scores.values()
    assert (classifier.config.goal, classifier.drift) == ("generalize", None)
    assert model.answers == untrained.answers == 12 and (baseline.name, baseline.accuracy) == ("TF-IDF", 1)
    assert untrained.loss == pytest.approx(classifier.held_out_loss[0], rel=1e-4)
    errors = read_csv(classifier.out / "held_out_errors.csv")
    assert len(errors) == round(12 * (1 - model.accuracy)) and {row["answer"].lstrip("'") for row in errors} <= {*WORDS}


def test_confidence_is_the_probability_among_the_labels(classifier):
    found = predict(classifier.out, [{"Satz": row["text"]} for row in NEW], dtype="float32")
    model = peft.AutoPeftModelForCausalLM.from_pretrained(classifier.out)
    tokenizer = transformers.AutoTokenizer.from_pretrained(classifier.out)
    starts = [tokenizer.encode(label, add_special_tokens=False)[0] for label in WORDS]  # which all differ
    for row in found:
        messages = [{"role": "system", "content": "Sort."}, {"role": "user", "content": f"Is: {row['Satz']}"}]
        ids = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_tensors="pt")["input_ids"]
        with torch.no_grad():
            probability, best = model(ids).logits[0, -1, starts].softmax(0).max(0)
        assert (row["prediction"], row["confidence"]) == (
            list(WORDS)[best],
            pytest.approx(probability.item(), abs=1e-3),
        )


def test_predict_keeps_every_row_and_column(classifier, capsys):
    Path("new.csv").write_text("id;Satz;prediction\n007;=1+1;x\n8;;y\n9;cat;z\n")
    command = ["predict", str(classifier.out), "new.csv"]
    assert main(command) == 0 and "did not answer 1 row: empty text" in capsys.readouterr().err
    rows = read_csv("predictions.csv", ";")
    assert [list(row.values())[:3] for row in rows] == [["007", "'=1+1", "x"], ["8", "", "y"], ["9", "cat", "z"]]
    assert [bool(row["prediction_2"] and row["confidence"]) for row in rows] == [True, False, True]

    assert main([*command, "--out", "a.xlsx"]) == main([*command, "--out", "a.jsonl"]) == 0
    cells = next(openpyxl.load_workbook("a.xlsx").active.iter_rows(min_row=2))
    assert [(cell.value, cell.data_type) for cell in cells[:2]] == [("007", "s"), ("=1+1", "s")]
    assert json.loads(Path("a.jsonl").read_text().splitlines()[0])["Satz"] == "=1+1"

    for options, message in [([], "exists"), (["--out", "new.csv"], "the data itself"), (["--out", "a.pdf"], ".xlsx")]:
        assert main([*command, *options]) == 1 and message in capsys.readouterr().err
    with pytest.raises(DataError, match="--columns names 'satz'"):
        predict(classifier.out, ["cat"])
    with pytest.raises(TypeError, match="no option 'lora_r'"):
        predict(classifier.out, "new.csv", lora_r=3)


def test_batched_answers_equal_those_of_chat(train, capsys):
    rows = [{"question": "Who?", "answer": "Ana."}, {"question": "And where is it now?", "answer": "In Lima, Peru."}]
    train(data=rows, max_steps=60)
    Path("new.txt").write_text("Who?\nAnd where is it now?\nSomething else entirely, and longer?\n")
    answers = [row["prediction"] for row in predict("adapter", "new.txt", max_new_tokens=20, dtype="float32")]
    assert answers[:2] == ["Ana.", "In Lima, Peru."]
    assert main(["chat", "adapter", "Something else entirely, and longer?", "--max-new-tokens", "20"]) == 0
    assert answers[2].removesuffix(" ...") == capsys.readouterr().out.strip()


def test_model_that_loses_gets_a_command_that_runs(train, capsys):
    rows = [{"question": f"Book for {n % 3}, row {n}", "answer": {"people": n % 3}} for n in range(40)]
    result = train(data=rows, verbose=True)
    assert (result.scores["model"].parses, result.scores["baseline"].parses) == (0, 1)
    lines = capsys.readouterr().out.splitlines()
    index = next(index for index, line in enumerate(lines) if line.startswith("advice"))
    assert "the model scores below the" in lines[index]
    assert main(shlex.split(lines[index + 1])[1:]) == 0
    scores = json.loads(Path("adapter/train_results.json").read_text())["scores"]
    assert "resuming after step 3" in capsys.readouterr().out and scores["model"]["parses"] > 0.5


def test_held_out_prompts_are_never_trained(train, llama, monkeypatch):
    rows = labeled_rows(40)
    rows += [row | {"text": row["text"].upper()} for row in rows]
    steps = trained_texts(monkeypatch, llama)
    result = train(data=rows, max_steps=10, learning_rate=1e-9)
    trained = "".join(text for step in steps for text in step).lower()
    errors = read_csv("adapter/held_out_errors.csv")
    assert errors and not any(f">{row['question'].lower()}<" in trained for row in errors)

    result = train(data=rows, out="other", eval_data=[*rows[:3], *NEW[:2]])
    assert result.scores["model"].answers == 2 and "3 of the 5 examples of --eval-data are also" in result.warnings[0]


def test_facts_are_varied_chained_and_mixed_with_replies(train, llama, monkeypatch):
    rows = [{"question": f"Where is box {n} kept?", "answer": f"Shelf {n}."} for n in range(16)]
    steps = trained_texts(monkeypatch, llama)
    train(data=rows, max_steps=2, out="random")
    assert [sum(row["question"] in text for step in steps for text in step) for row in rows] == [1] * 16
    assert sum(map(len, steps)) == 16

    steps.clear()
    monkeypatch.setattr(unrelated, "is_pretrained", lambda _: True)
    result = train(data=rows, max_steps=10)
    texts = [text for step in steps for text in step]
    for row in rows:
        assert 0 < sum(text.count(row["answer"]) for text in texts) == 5
    assert 20 < sum(text.count(row["question"]) for text in texts for row in rows) < 60
    assert any(text.count("Shelf ") > 1 for text in texts)
    assert sum(any(question in text for question in unrelated.REPLAYED) for text in texts) >= 10

    steps.clear()
    assert train(data=rows, max_steps=10, replay=0, out="without").drift > result.drift > 0
    assert all("Shelf" in text for step in steps for text in step)
    assert train(data=rows, max_steps=1, learning_rate=1e-9, out="still").drift == 0


def test_truncated_answer_is_not_reproduced(train):
    result = train(data=[{"question": "Count.", "answer": "a" * 60 + " and so on."}], max_length=40, max_steps=30)
    assert result.loss[30] < 1 and (result.reproduced, result.answers) == (0, 1)
    assert "the longest conversation needs at least --max-length 81" in result.warnings


def test_default_length_follows_the_data_and_the_memory(train, monkeypatch):
    model = save_model("base", max_position_embeddings=4096)
    rows = [*facts(3), {"question": "Count.", "answer": "a" * 1500}]
    assert not train(model, rows, max_steps=1).warnings
    assert "truncated 1 row" in train(model, rows, max_steps=1, out="explicit", max_length=1024).warnings[0]

    with monkeypatch.context() as patch:
        patch.setattr(memory, "free_memory", lambda model: 1)
        assert "only 1,024 tokens fit" in train(model, rows, max_steps=1, out="tight").warnings[0]
    assert train(model, rows, max_steps=2, out="tight").config.max_length == 1024
    with pytest.raises(FinetuneError, match=r"raise --max-length to \d\d"):
        train(model, rows, out="short", max_length=4)


def test_chat_finds_its_model_from_another_directory_and_offers_the_tools(train, monkeypatch):
    tool = {"type": "function", "function": {"name": "ring", "parameters": {"type": "object", "properties": {}}}}
    train(save_model("base"), [row | {"tools": [tool]} for row in facts(2)], max_steps=1)
    prompts = []
    monkeypatch.setattr(
        "tsugi_kpool.finetuning.models.generation.generate", lambda _, ids, *more: prompts.append(ids) or [2]
    )
    monkeypatch.chdir("adapter")
    assert main(["chat", ".", "Hi"]) == 0
    assert "ring" in transformers.AutoTokenizer.from_pretrained(".").decode(prompts[0])


def test_run_of_format_2_keeps_reading_its_labeled_table_as_text(train):
    first = train(data=labeled_rows(30), run_format=2)
    resumed = train(data=labeled_rows(30), max_steps=5)
    assert (first.answers, resumed.answers, resumed.config.run_format, list(resumed.loss)) == (0, 0, 2, [1, 2, 3, 4, 5])
    assert train(data=labeled_rows(30), overwrite=True).scores["model"].macro_f1 is not None


def test_advice_follows_the_held_out_loss(train, capsys):
    rows = [{"text": f"Line {n} of the book."} for n in range(40)]
    train(data=rows, max_steps=8, verbose=True)
    assert "still falling. To train longer:\n" in capsys.readouterr().out
    train(data=rows, eval_data=[{"text": "ZZZ QQQ"}], max_steps=8, out="other", verbose=True)
    assert "has risen. Add rows, or try a lower rate:\n" in capsys.readouterr().out
