"""Columns that are suggested from their values, read as in training, or read as an earlier release did."""

import json
import re
import shlex
from pathlib import Path

import pytest

from support.encoders import labeled_rows
from tsugi_kpool.__main__ import main
from tsugi_kpool.data import DataError, Report, read_examples
from tsugi_kpool.data.examples import read_prompts
from tsugi_kpool.data.rows.formats import FORMATS
from tsugi_kpool.data.rows.trained import Trained
from tsugi_kpool.util.readers import column_names

ROWS = labeled_rows(30)
#: For each table, the first line of ``train --dry-run --json`` in each release, or null if it refused the table.
RELEASED = json.loads((Path(__file__).parents[2] / "released" / "tables.json").read_text())


def last_option(text):
    return shlex.split(re.findall(r"--columns ('[^']*'|\S+)", text)[-1])[0]


@pytest.mark.parametrize(
    ("name", "header", "line", "expected"),
    [
        ("a.tsv", "", "{text}\t{label}", "text=1,label=2"),
        ("a.csv", "v1,v2\n", "{label},{text}", "text=v2,label=v1"),
        ("a.csv", "Nr;Ihr Anliegen;Note\n", "{n};{text};{n}.5", "text=Ihr Anliegen,label=Note"),
        ("a.txt", "id\tA1\tB1\tjudgment\n", "{n}\t{text}\tno {text}\t{label}", "text=A1,text_pair=B1,label=judgment"),
        ("a.csv", "label,title,body\n", "{label},new topic {n},{text}", "text=title,text_pair=body,label=label"),
        ("a.jsonl", "", '{{"id": {n}, "句": "这是第{n}个很好的句子", "y": "{label}"}}', "text=句,label=y"),
    ],
)
def test_values_give_the_complete_option(tmp_path, name, header, line, expected):
    file, report = tmp_path / name, Report()
    file.write_text(header + "".join(line.format(n=n, **row) + "\n" for n, row in enumerate(ROWS)), encoding="utf-8")
    try:
        list(read_examples(file, report))
        message = next(report.pop_remarks())
    except DataError as error:
        message = str(error)

    assert last_option(message) == expected
    assert len(list(read_examples(file, Report(), columns=column_names(expected)))) == len(ROWS)


@pytest.mark.parametrize("header", RELEASED)
def test_table_is_read_as_the_last_release_did_that_accepted_it(tmp_path, capsys, header):
    (file := tmp_path / "a.jsonl").write_text(json.dumps({name: f"the {name}" for name in header.split()}))

    def read(*options):
        assert main(["train", str(file), "--dry-run", "--json", *options]) == 0
        out, err = capsys.readouterr()
        return json.loads(out), err

    older, newer = RELEASED[header]["c60e533"], RELEASED[header]["e27c224"]
    example, output = read()
    assert example == (newer or older) and read("--run-format", "2")[0] == older
    assert ("warning   only" in output) == (newer is None)
    if newer not in (None, older):
        assert read("--columns", last_option(output))[0] == older


def prompt(trained_on, row, columns=None):
    list(read_examples([dict.fromkeys(trained_on.split(), "x")], report := Report()))
    trained = Trained(layouts=[*map(dict, report.choices)], is_classifier=report.has_labels)
    [(*_, found)] = read_prompts([row], report := Report(), columns=columns, trained=trained)
    return found["messages"][-1]["content"], bool([*report.pop_remarks()])


@pytest.mark.parametrize(
    ("trained_on", "row", "expected", "warns"),
    [
        ("text label", {"query": "q", "body": "b", "Text": "t", "messages": "m"}, "t", False),
        ("question sentence label", {"sentence": "s", "question": "q"}, "q\n\ns", False),
        ("review label", "t", "t", False),
        ("text label", {"review": "r"}, "r", True),
        ("question A B answer", {"B": "b", "A": "a", "question": "q"}, "q\n\nA. a\nB. b", False),
        ("question answer", {"question": "q", "context": "c"}, "q\n\nc", False),
        ("instruction input output", {"instruction": "i"}, "i", True),
    ],
)
def test_prompt_has_the_trained_columns(trained_on, row, expected, warns):
    assert prompt(trained_on, row) == (expected, warns)


@pytest.mark.parametrize(
    ("trained_on", "row", "columns"),
    [
        ("question sentence label", {"question": "q"}, None),
        ("question sentence label", {"question": "q", "body": "b"}, None),
        ("premise hypothesis label", "t", None),
        ("premise hypothesis label", {"x": "a", "y": "b"}, {"text": "x"}),
        ("text label", {"query": "q", "body": "b"}, None),
    ],
)
def test_classifier_stops_without_a_trained_column(trained_on, row, columns):
    with pytest.raises(DataError, match=f"trained with --columns .?text={trained_on.split()[0]}"):
        prompt(trained_on, row, columns)


def test_classifier_of_format_3_gets_both_texts():
    trained = Trained(FORMATS[3], is_classifier=True)
    [(*_, found)] = read_prompts([{"question": "q", "sentence": "s"}], Report(), trained=trained)
    assert found["messages"][0]["content"] == "q\n\ns"
