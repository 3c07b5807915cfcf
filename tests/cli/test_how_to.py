"""The manual's guides run as written, on their pretrained models, and give about the results that they show."""

import csv
import json
import re
import shlex
from pathlib import Path

import pytest

from support import forked
from support.manual import DOCS
from tsugi_kpool.__main__ import main

pytestmark = [pytest.mark.long("trains pretrained models"), pytest.mark.timeout(1800)]
PAGE = "\n".join((DOCS / name).read_text("utf-8") for name in ("train.md", "labels.md"))


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def commands_of(title):
    section = PAGE.partition(f"## {title}")[2].partition("\n#")[0]
    return [*map(shlex.split, re.findall(r"(?m)^    tsugi-kpool (.*)", section))]


def python(*arguments):
    done = forked.run(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


def follow(title):
    return [python("-m", "tsugi_kpool", *command) for command in commands_of(title)]


def accuracy(folder):
    return json.loads(Path(folder, "train_results.json").read_text())["scores"]["model"]["accuracy"]


@pytest.mark.parametrize("title", ["Train a classifier", "Extract fields"])
def test_built_in_table_has_the_shown_goal(title, capsys):
    assert main([*commands_of(title)[0], "--dry-run"]) == 0
    assert re.search(r"(?m)^(goal|target) .*", capsys.readouterr().out)[0] in PAGE


@pytest.mark.exhaustive
def test_classifier():
    Path("new.csv").write_text(re.search(r"```text\n(text\n[^`]*)", PAGE)[1])
    follow("Train a classifier")
    rows = [*csv.reader(Path("sorted.csv").read_text("utf-8-sig").splitlines())]
    assert len(rows) == 3 and all(f"| {text} | {label} |" in PAGE for text, label, _ in rows)
    assert accuracy("inbox") > 0.7


@pytest.mark.exhaustive
def test_json():
    _, answer = follow("Extract fields")
    assert json.loads(answer) and answer in PAGE and accuracy("bookings") > 0.8


@pytest.mark.exhaustive
def test_qlora():
    assert "NF4" in follow("Train in 4 bits")[0] and accuracy("qlora") > 0.7
