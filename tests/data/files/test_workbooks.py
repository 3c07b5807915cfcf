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
        ((15, '0"%"'), "15%"),
        ((7.5, r"0.0\%"), "7.5%"),
        ((0.125, "0.##%"), "12.5%"),
        ((0.125, "0%"), "13%"),
        ((2.5, '0" kg"'), "3 kg"),
        ((1.005, "$0.00"), "$1.01"),
        ((1500, '#,###" €"'), "1,500 €"),
        ((1234567.891, "#,##0.0"), "1,234,567.9"),
        ((0.5, "#.00"), ".50"),
        ((1250000, '0.00,,"M"'), "1.25M"),
        ((1250000, '#,##0,"k"'), "1,250k"),
        ((1230456, "0000-0000"), "0123-0456"),
        ((12, 'General" kg"'), "12 kg"),
        ((12, "@"), "12"),
        ((-0.001, "0.00"), "0.00"),
        ((-1234, "#,##0_);[Red](#,##0)"), "(1,234)"),
        ((0, '0;-0;"free"'), "free"),
        ((0, '_("$"* #,##0.00_);_("$"* \\(#,##0.00\\);_("$"* "-"??_);_(@_)'), "$-"),
        ((5550100, "[<=9999999]###-####;(###) ###-####"), "555-0100"),
        ((2125550100, "[<=9999999]###-####;(###) ###-####"), "(212) 555-0100"),
        ((0.00012345, "0.00E+00"), "1.23E-04"),
        ((99999, "0.0E+0"), "1.0E+5"),
        ((datetime.timedelta(hours=37.5), "[h]:mm"), "37:30"),
        ((datetime.timedelta(seconds=3725), "[mm]:ss"), "62:05"),
        ("one_x000D_\ntwo", "one\ntwo"),
    ],
)
def test_values(tmp_path, cell, text):
    assert read(tmp_path / "a.xlsx", only=[["question", "answer"], ["a", cell]])[0] == [("a", text)]


def test_sheet_without_a_header(tmp_path):
    pairs, remarks = read(tmp_path / "a.xlsx", only=[["When do you open?", "At nine."], ["Why?", "Because."]])
    assert pairs == [("When do you open?", "At nine."), ("Why?", "Because.")] and "no header" in remarks
    with pytest.raises(DataError, match="row 1: unknown layout: found 'Frage', 'Antwort'"):
        read(tmp_path / "a.xlsx", only=[["Frage", "Antwort"], ["a", "b"]])


def test_unknown_format_is_reported(tmp_path):
    pairs, remarks = read(tmp_path / "a.xlsx", only=[["question", "answer"], ["a", (0.5, "# ?/?")]])
    assert pairs == [("a", "0.5")] and "the number format '# ?/?' is not understood" in remarks


def test_merged_cell_serves_all_its_rows_except_in_a_begun_run(tmp_path):
    workbook = openpyxl.Workbook()
    for row in [["Our FAQ"], ["question", "answer"], ["a", 2.5], ["b"], [], ["c"]]:
        workbook.active.append(row)
    workbook.active["B3"].number_format = "0"
    workbook.active.merge_cells("A1:B1")
    workbook.active.merge_cells("B3:B5")
    workbook.save(tmp_path / "a.xlsx")

    for is_legacy, expected in [(False, [["a", "3"], ["b", "3"]]), (True, [["a", "2"]])]:
        examples = read_examples(tmp_path / "a.xlsx", Report(), is_legacy=is_legacy)
        assert [[message["content"] for message in example["messages"]] for _, example in examples] == expected
