"""``predict`` gives the user's own cells back as they were, one row for each row."""

import datetime
import tracemalloc
from pathlib import Path

import openpyxl
import pytest
import transformers

from support.encoders import save_encoder
from tsugi_kpool import predict
from tsugi_kpool.__main__ import main
from tsugi_kpool.finetuning import prediction


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    kind, labels = transformers.AutoModelForSequenceClassification, {0: "@a", 1: "@b"}
    return save_encoder(tmp_path_factory.mktemp("model"), auto_class=kind, id2label=labels)


def answered(model, name, text):
    Path(name).write_text(text, encoding="utf-8")
    assert main(["predict", model, name, "--out", f"out-{name}"]) == 0
    return Path(f"out-{name}").read_text("utf-8-sig").splitlines()


def test_workbook_keeps_types_digits_and_formats(model):
    cells = [("cat", "General"), (1234.567, "#,##0"), (0.1249, "0%"), (7, "000"), (True, "General"), ("007", "General")]
    cells.append((datetime.datetime(2026, 3, 4, 5, 6), "dd.mm.yyyy"))
    workbook = openpyxl.Workbook()
    workbook.active.append(["text", *"uvwxyz"])
    for column, (value, layout) in enumerate(cells, 1):
        workbook.active.cell(3, column, value).number_format = layout
    workbook.save("a.xlsx")

    assert main(["predict", model, "a.xlsx", "--out", "b.xlsx"]) == 0
    _, empty, row = openpyxl.load_workbook("b.xlsx").active.iter_rows()
    assert [(cell.value, cell.number_format) for cell in row[:-2]] == cells and not any(cell.value for cell in empty)
    assert predict(model, "a.xlsx", "b.csv")[1]["u"] == 1234.567
    assert "cat,1234.567,0.1249,007,TRUE,007,2026-03-04 05:06,'@" in Path("b.csv").read_text("utf-8")


def test_csv_keeps_its_delimiter_and_every_cell_that_cannot_run(model):
    kept = ["-3,50", "-12%", "+2", "-1.5e-05", "+44 20 7946", "@ana hello!", "- a towel"]
    active = ["=A1", "@SUM(A1)", "-2+cmd|x!A0", "+[a.xlsx]b"]
    _, *lines = answered(model, "a.csv", "n;text\n" + "".join(f"{cell};cat\n" for cell in kept + active))
    assert [line.split(";")[0] for line in lines] == kept + [f"'{cell}" for cell in active]
    assert all(line.split(";")[2].startswith("'@") for line in lines)


def test_empty_rows_keep_their_places(model):
    lines = answered(model, "a.csv", 'text\n\ncat\n\ntext\n""\n\n')
    assert [line.split(",")[0] for line in lines[1:]] == ["", "cat", "", "text", ""]
    rows = predict(model, ["cat", float("nan"), None, {}, "dog"])
    assert [bool(row["prediction"]) for row in rows] == [True, False, False, False, True]


def test_json_keeps_its_digits(model):
    line = '{"text": "cat", "price": 1.50, "more": [{"id": 12345678901234567890.10}, null, true]'
    assert answered(model, "a.jsonl", line + "}")[0].startswith(f'{line}, "prediction": "@')


@pytest.mark.long("traces allocations")
def test_memory_does_not_grow_with_the_rows(model, monkeypatch):
    def peak(rows):
        Path("a.csv").write_text("text,note\n" + f"cat,{'x' * 10_000}\n" * rows)
        tracemalloc.start()
        try:
            assert main(["predict", model, "a.csv", "--out", "b.jsonl"]) == 0
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    monkeypatch.setattr(prediction, "_CHUNK", 64)
    predict(model, ["cat"])
    assert peak(2000) < peak(200) + 5_000_000  # the file grows by 18 MB
