"""Excel workbooks give the cells that Excel displays."""

from __future__ import annotations

import datetime

import openpyxl
import pytest

from tsugi_kpool.data import DataError, Report, read_examples


def read(path, **sheets):
    """Write sheets of rows, in which a cell may be a (value, number format) pair. Return the pairs and the remarks."""
    workbook, report = openpyxl.Workbook(), Report()
    for name, rows in sheets.items():
        sheet = workbook.create_sheet(name)
        sheet.sheet_state = "hidden" if name == "hidden" else "visible"
        for number, row in enumerate(rows, 1):
            for column, cell in enumerate(row, 1):
                value, layout = cell if isinstance(cell, tuple) else (cell, None)
                written = sheet.cell(number, column, value)
                written.number_format = layout or written.number_format
    workbook.save(path)
    pairs = [tuple(message["content"] for message in example["messages"]) for _, example in read_examples(path, report)]
    return pairs, "\n".join(report.pop_remarks())


def test_visible_sheets_with_known_columns_are_read(tmp_path):
    pairs, remarks = read(
        tmp_path / "a.xlsx",
        notes=[["Written by", "Ana"]],
        first=[
            ["Our FAQ"],
            [],
            [None, "Answers", "Questions"],
            [1, " b\xa0c ", "a"],
            [],
            [2, None, "d"],
            [3, "#REF!", "e"],
        ],
        hidden=[["question", "answer"], ["secret", "secret"]],
        second=[["Q", "A"], ["f", "g\nh"]],
    )
    assert pairs == [("a", "b c"), ("f", "g\nh")]
    assert "ignored 2 sheets" in remarks and "empty answer" in remarks and "sheet 'first', row 6" in remarks


@pytest.mark.parametrize(
    ("cell", "text"),
    [
        (3, "3"),
        (0.1 + 0.2, "0.3"),
        ((1.5, "0.00"), "1.50"),
        ((0.15, "0%"), "15%"),
        ((1234.5, "#,##0.00\\ [$€-407]"), "1,234.50 €"),
        ((-12, '"$"#,##0'), "-$12"),
        ((501, "00000"), "00501"),
        (datetime.datetime(2024, 3, 9), "2024-03-09"),
        (datetime.time(8, 45), "08:45"),
        (True, "TRUE"),
    ],
)
def test_values(tmp_path, cell, text):
    assert read(tmp_path / "a.xlsx", only=[["question", "answer"], ["a", cell]])[0] == [("a", text)]


def test_sheet_without_a_header(tmp_path):
    pairs, remarks = read(tmp_path / "a.xlsx", only=[["When do you open?", "At nine."], ["Why?", "Because."]])
    assert pairs == [("When do you open?", "At nine."), ("Why?", "Because.")] and "no header" in remarks
    with pytest.raises(DataError, match="row 1: unknown layout: found 'Frage', 'Antwort'"):
        read(tmp_path / "a.xlsx", only=[["Frage", "Antwort"], ["a", "b"]])
