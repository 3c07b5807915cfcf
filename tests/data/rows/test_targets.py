"""A target column gives the same answers in every form in which people and programs write it."""

import csv
import json
import random
from collections import Counter
from pathlib import Path

import numpy as np
import openpyxl
import pandas
import pytest

from tsugi_kpool import DataError, FinetuneConfig
from tsugi_kpool.data.rows.targets.column import TargetCell, read_column
from tsugi_kpool.finetuning import reading
from tsugi_kpool.finetuning.console import Console
from tsugi_kpool.finetuning.scoring.score import pairs_of

LABELS = ["billing", "late delivery", "account", "app"]
WORDS = "the my parcel card is was late please help today again still not very".split()
SEEDS = range(4)


@pytest.fixture
def read(monkeypatch, tmp_path):
    """Returns the answers that an encoder gets, and the warnings."""

    def column_for(config, console):
        return reading.TargetColumn(reading.KINDS.get(config.problem_type))

    def run(data, **options):
        console = Console(False)
        examples, _ = reading.read_data(FinetuneConfig("encoder", data, **options), console)
        run.warnings, run.examples = "\n".join(console.warnings), examples
        return [pair.answer for _, example in examples for pair in pairs_of(example)]

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(reading, "_target_column_for", column_for)
    return run


def sentences(count, seed=0):
    draw = random.Random(seed)
    return [" ".join(draw.choices(WORDS, k=9)) for _ in range(count)]


def table(columns, delimiter=",", name="rows.csv"):
    with open(name, "w", encoding="utf-8", newline="") as file:
        csv.writer(file, delimiter=delimiter).writerows([[*columns], *zip(*columns.values())])
    return name


def labeled(cells, name="label", **options):
    return table({"text": sentences(len(cells)), name: cells}, **options)


def workbook(values, number_format):
    book = openpyxl.Workbook()
    book.active.append(["text", "label"])
    for text, value in zip(sentences(len(values)), values):
        book.active.append([text, value])
        book.active.cell(book.active.max_row, 2).number_format = number_format
    book.save("rows.xlsx")
    return "rows.xlsx"


def random_sets(seed):
    draw = random.Random(seed)
    return [draw.sample(LABELS, draw.choice([0, 1, 1, 2, 3])) for _ in range(draw.randint(60, 200))]


def spelled(sets):
    return [json.dumps(sorted(each)) for each in sets]


SET_FORMS = {
    **{f"joined by {joiner!r}": joiner.join for joiner in (",", ", ", "; ", "|", " | ", "\n", " / ", "+")},
    "commas and []": lambda labels: ",".join(labels) or "[]",
    "commas and none": lambda labels: ", ".join(labels) or "None",
    "a last comma": lambda labels: "".join(f"{label}," for label in labels),
    "any separator": lambda labels: random.choice([", ", ";"]).join(labels),
    "JSON": json.dumps,
    "flags": lambda labels: json.dumps({label: label in labels for label in LABELS}),
    "list": str,
    "tuple": lambda labels: str(tuple(labels)),
    "set": lambda labels: str(set(labels)),
    "array": lambda labels: str(np.array(labels)),
    "array of objects": lambda labels: str(np.array(labels, object)),
    "list of NumPy strings": lambda labels: str([*np.array(labels)]),
    "unquoted list": lambda labels: f"[{', '.join(labels)}]",
    "PostgreSQL": lambda labels: "{" + ",".join(f'"{each}"' if " " in each else each for each in labels) + "}",
    "R": lambda labels: f"c({json.dumps(labels)[1:-1]})",
}


@pytest.mark.parametrize("form", SET_FORMS)
def test_sets_in_one_column(read, form):
    for seed in SEEDS:
        sets = random_sets(seed)
        assert read(labeled([*map(SET_FORMS[form], sets)], delimiter=",;\t,"[seed])) == spelled(sets)
        assert read.warnings == ""


@pytest.mark.parametrize("kind", [list, tuple, set, np.array])
def test_sets_in_memory(read, kind):
    sets = random_sets(0)
    assert read(pandas.DataFrame({"text": sentences(len(sets)), "label": [*map(kind, sets)]})) == spelled(sets)


def test_no_label_column_is_lost_to_its_name_or_the_sample(read, monkeypatch):
    monkeypatch.setattr(reading, "_SURVEYED_ROWS", 30)
    sets = [[name for name, period in [("phone", 2), ("time", 3), ("user", 5)] if n % period == 0] for n in range(900)]
    sets[-1] = ["rare"]
    columns = {label: [int(label in each) for each in sets] for label in ("phone", "time", "user", "rare")}
    assert read(table({"request": sentences(900), **columns})) == spelled(sets)

    with pytest.raises(DataError, match=r"label=stars\n.*\n.*label=phone\+time\+user\+rare"):
        read(table({"request": sentences(900), "stars": [*"12345"] * 180, **columns}))


@pytest.mark.parametrize("marks", [(0, 1), ("FALSE", "TRUE"), ("", "x"), ("no", "Yes"), (0.0, 1.0)])
def test_one_column_per_label(read, marks):
    for sets in map(random_sets, SEEDS):
        columns = {label: [marks[label in each] for each in sets] for label in LABELS}
        columns = {"id": range(len(sets)), "comment": sentences(len(sets)), **columns}
        pandas.DataFrame(columns).to_parquet("rows.parquet")
        pandas.DataFrame(columns).to_excel("rows.xlsx", index=False)
        for data in table(columns), "rows.parquet", "rows.xlsx", pandas.DataFrame(columns):
            assert read(data) == spelled(sets)

    chosen = read(table(columns), columns="text=comment,label=app+billing")
    assert chosen == spelled({"app", "billing"} & {*each} for each in sets)


def test_column_of_marks_with_another_value_is_named(read):
    with pytest.raises(DataError, match="line 3: the column 'b' has '-1', expected 0 or 1"):
        read(table({"text": sentences(2), "a": [0, 1], "b": [1, -1]}), columns="text=text,label=a+b")


@pytest.mark.parametrize("write", [list, np.array, lambda row: np.array(row, float), lambda row: np.array(row, bool)])
def test_vectors_of_marks(read, write):
    sets = random_sets(0)
    cells = [str(write([int(label in each) for label in LABELS])) for each in sets]
    assert read(labeled(cells)) == spelled([str(LABELS.index(label)) for label in each] for each in sets)


@pytest.mark.parametrize("write", [str, lambda row: str(np.array(row)), lambda row: ",".join(map(str, row))])
def test_sets_of_indexes(read, write):
    sets = [[7 * LABELS.index(label) for label in each] for each in random_sets(0)]
    assert read(labeled([*map(write, sets)])) == spelled(map(str, each) for each in sets)


def european(text):
    return text.translate(str.maketrans(",.", ".,"))


NUMBER_FORMS = {
    "plain": str,
    "exponent": "{:.8e}".format,
    "grouped": "{:,.2f}".format,
    "dollars": lambda value: f"{'-' * (value < 0)}${abs(value):,.2f}",
    "accounting": lambda value: f"(${-value:,.2f})" if value < 0 else f" ${value:,.2f} ",
    "decimal comma": lambda value: european(str(value)),
    "euros": lambda value: european(f"{value:,.2f}\xa0€"),
    "French": lambda value: f"{value:,.2f} EUR".replace(",", "\u202f").replace(".", ","),
    "Swiss": lambda value: f"CHF {value:,.2f}".replace(",", "'"),
    "weight": "{} kg".format,
    "percent": "{}%".format,
    "true minus": lambda value: str(value).replace("-", "−"),
}


def random_numbers(seed):
    draw = random.Random(seed)
    return [round(draw.uniform(-0.1, 1) * 10 ** draw.randint(1, 2 + seed), 2) for _ in range(draw.randint(60, 300))]


@pytest.mark.parametrize("form", NUMBER_FORMS)
def test_numbers_in_any_form(read, form):
    for seed in SEEDS:
        numbers = random_numbers(seed)
        cells = [*map(NUMBER_FORMS[form], numbers), "", "NA", "n/a", "-"]
        assert [*map(float, read(labeled(cells, delimiter=",;\t;"[seed])))] == numbers
        assert f"skipped 4 rows: no answer (rows.csv, line {len(numbers) + 2};" in read.warnings


@pytest.mark.parametrize("write", ["{:,}".format, "${:,}".format, lambda value: european(f"{value:,} €")])
@pytest.mark.parametrize("limits", [(1, 5000), (2000, 90_000), (500, 3_000_000)])
def test_whole_numbers_with_thousands(read, write, limits):
    numbers = random.Random(0).sample(range(*limits), 200)
    try:
        assert [*map(float, read(labeled([*map(write, numbers)])))] == numbers
    except DataError as error:
        assert limits == (2000, 90_000) and write(1) == "1" and "may mark thousands or decimals" in str(error)


@pytest.mark.parametrize("number_format", ["General", "0", "#,##0", '"$"#,##0.00', "#,##0.0 [$€-407]", "0.0,\\K", "0%"])
def test_workbook_gives_its_stored_numbers(read, number_format):
    numbers = random_numbers(2)
    stored = [value / 100 for value in numbers] if "%" in number_format else numbers
    assert [*map(float, read(workbook(stored, number_format)))] == pytest.approx(numbers)


def test_workbook_keeps_displayed_codes(read):
    assert read(workbook([1.11, 1.2, 2.1, 3.11, 10.5, 12.0, 47.11] * 9, "00.00"))[:3] == ["01.11", "01.20", "02.10"]


def test_row_of_totals_is_skipped(read):
    numbers = [abs(value) for value in random_numbers(1)]
    assert [*map(float, read(labeled([*numbers, round(sum(numbers), 2)])))] == numbers
    assert "the total of all rows" in read.warnings


HALVES = [str(n / 2) for n in range(11)]
MEASURED = [str(round(random.Random(n).gauss(60, 15))) for n in range(600)]


@pytest.mark.parametrize(
    ("cells", "name", "kind", "other"),
    [
        ("01.11 01.12 02.10 10.71 47.11 62.01 86.10".split() * 9, "label", "labels", "numbers"),
        ([*(f"{400 + n}.{n % 10}" for n in range(30)), "V58.61"] * 9, "diagnosis", "labels", "numbers"),
        ("1.1 1.2 1.3 1.10 2.1 2.2 2.3".split() * 9, "section", "labels", "numbers"),
        ([*"1.1 1.2 1.3 2.1 2.2 2.3 3.1 3.2 3.3 4.1".split(), "other"] * 9, "section", "labels", "numbers"),
        ("100 250 500 750 1,000 2,500 5,000".split() * 9, "band", "labels", "numbers"),
        ("$4.99 $9.99 $14.99 $19.99 $29.99 $49.99".split() * 9, "plan", "labels", "numbers"),
        ([*"12345"] * 9, "rating", "labels", "numbers"),
        ([*map(str, range(77))] * 2, "label", "labels", "numbers"),
        ([str(10001 + 977 * n) for n in range(40)] * 5, "office", "labels", "numbers"),
        (MEASURED, "label", "labels", "numbers"),
        (MEASURED, "runtime", "numbers", "labels"),
        ([*map(str, range(101))] * 4, "Metascore", "numbers", "labels"),
        (HALVES * 9, "label", "numbers", "labels"),
        ([each.replace(".", ",") for each in HALVES] * 9, "label", "numbers", "labels"),
        ([f"{n // 10},{n % 10}" for n in range(50)], "label", "numbers", None),
        ([f"{8 * n} GB" for n in range(1, 25)] * 9, "size", "numbers", "labels"),
        ([f"{n / 4} GB" for n in range(1, 25)] * 9, "size", "numbers", "labels"),
        ([f"{8 * n} GB" for n in range(1, 99)], "size", "numbers", None),
        ("billing/refund login/billing login/refund billing refund login".split(), "label", "label sets", "labels"),
        (['["billing", "refund"]', '["billing"]', '["login"]'] * 9, "label", "label sets", None),
        (["good", "very good", "bad", "very bad"], "label", "labels", None),
        (["Sci/Tech", "Sports", "NA", "None"], "label", "labels", None),
        (["food,drink", "rent", "food"], "label", "labels", "label sets"),
        ([f"{a}|{b}" for a in "ab" for b in "xyz"], "label", "labels", None),
        (["(0, 10]", "(10, 20]", "(none)"], "label", "labels", None),
    ],
)
def test_kind_and_the_other_plausible_one(cells, name, kind, other):
    found = read_column(Counter(map(TargetCell, cells)), name)
    assert (found.target.kind, found.other) == (kind, other)
    assert kind != "labels" or {*found.answers.values()} == {*cells}


def test_missing_values_among_labels(read):
    assert read(labeled(["1.0", "", "2", "NA", "2.0"])) == ["1", "2", "2"]
    assert read(labeled(["EU", "", "NA"])) == ["EU", "NA"]
    assert read(labeled(["['a']", "['b']"])) == ["a", "b"]
    assert read(labeled(["[Bug]", "[Idea]"])) == ["[Bug]", "[Idea]"]


@pytest.mark.parametrize(
    ("cells", "message"),
    [
        ([*map(str, random_numbers(0)), "ca. 12"], r"line \d+: the answer is 'ca. 12', expected a number"),
        ([*map("${}".format, range(100, 200)), "12 €"], r"'12 €', expected one in \$"),
        ([f"{n}{'KM'[n % 2]}" for n in range(100)], "100 of the 100 answers differ in 'label'.*in one unit"),
        (sentences(50, 1), "so they are not labels.*causal language model.*single_label_classification"),
        ([f"tag{n}; tag{n + 100}" for n in range(50)], "several labels, pass --problem-type multi_label"),
        (['["O", "B-PER", "O"]'], "AutoModelForTokenClassification"),
        (["", ""], "no row with a label or a number"),
    ],
)
def test_implausible_column_stops_with_its_cause(read, cells, message):
    with pytest.raises(DataError, match=message):
        read(labeled(cells))


def test_chosen_kind_wins(read):
    assert read(labeled(HALVES), problem_type="single_label_classification") == HALVES
    assert read(labeled(["1", "5"]), problem_type="regression") == ["1.0", "5.0"]
    assert read(labeled(["a;b", "c", ""]), problem_type="multi_label_classification") == spelled(["ab", "c", ""])
    assert read(labeled(["a b", "a", "b"]), problem_type="multi_label_classification") == spelled(["ab", "a", "b"])


ROWS = 90
COLUMNS = {
    "review": sentences(ROWS),
    "headline": [" ".join(text.split()[:3]) for text in sentences(ROWS, 1)],
    "rating": sorted([*"12345"] * (ROWS // 5)),
    "price": [f"${value:.2f}" for value in np.random.default_rng(0).uniform(1, 99, ROWS)],
    "team": [*"abc"] * (ROWS // 3),
    "category": [*"xy"] * (ROWS // 2),
    "": range(ROWS),
    "ticketId": random.Random(0).sample(range(10**6), ROWS),
    "split": ["train", "test", "train"] * (ROWS // 3),
    "day": ["2024-03-01", "2024-03-02"] * (ROWS // 2),
    "written by": [f"{a}nna {b}erg" for a in "ABCDEFGHIJ" for b in "KLMNOPQRS"],
    "image_url": [f"pictures/{n}.jpg" for n in range(ROWS)],
    "History": ["reopened twice"] * ROWS,
    "System": ["ERP"] * ROWS,
}
OTHERS = ["", "ticketId", "split", "day", "written by", "image_url", "History", "System"]


@pytest.mark.parametrize(
    ("names", "chosen", "found"),
    [
        ("review rating", None, "text=review label=rating"),
        ("price review", None, "text=review label=price"),
        ("headline review team", None, "text=headline text_pair=review label=team"),
        ("headline team category", None, "text=headline label=category"),
        ("review team rating", "label=team", "text=review label=team"),
        ("headline review team", "text=headline", "text=headline label=team"),
    ],
)
def test_table_with_one_reading_needs_no_options(read, names, chosen, found):
    columns = {name: COLUMNS[name] for name in [*OTHERS[:4], *names.split(), *OTHERS[4:]]}
    rows = pandas.DataFrame(columns).to_dict("records")
    for data in table(columns), table(columns, "\t", "rows.txt"), rows, iter(rows):
        assert len(read(data, columns=chosen)) == ROWS
        assert read.examples.layouts == [dict(pair.split("=") for pair in found.split())]
        assert read.warnings == "" and len(read.examples.row(0)[1]["messages"]) == 2


def test_table_without_a_header(read):
    columns = {COLUMNS[name][0]: COLUMNS[name][1:] for name in ("team", "review")}
    assert read(table(columns, "\t")) == COLUMNS["team"]


@pytest.mark.parametrize("above", ["", "Reviews of May, all shops\n", "Reviews,,\n,,\n"])
def test_header_below_a_title_and_above_texts_of_several_lines(read, above):
    texts = [text.replace(" ", "\n", above == "") for text in COLUMNS["review"]]
    rows = Path(table({"id": range(ROWS), "review": texts, "team": COLUMNS["team"]}))
    rows.write_bytes(above.encode() + rows.read_bytes())
    assert read(rows) == COLUMNS["team"]


def test_other_tables_list_their_candidates(read):
    with pytest.raises(DataError) as raised:
        read(table({name: COLUMNS[name] for name in ("review", "rating", "team", "price", *OTHERS)}))
    _, *lines = (line.strip() for line in str(raised.value).splitlines())
    assert lines[::2] == [f"--columns text=review,label={name}" for name in ("rating", "price", "team")]
    assert lines[1] == lines[5].replace("3", "5") == "5 labels" and lines[3].startswith("numbers from 1.")

    for names, lacking in (["review", "split"], "labels or numbers"), (["team", "price", "day"], "texts"):
        with pytest.raises(DataError, match=f"no column of {lacking} among"):
            read(table({name: COLUMNS[name] for name in names}))


@pytest.mark.parametrize(("line", "cell"), [(9, "#DIV/0!"), (2, "EUR"), (46, "12 kg")])
def test_a_bad_cell_is_named_as_the_cause(read, line, cell):
    rows = [[f"a flat with {n} rooms near the park", f"{100 + 7.25 * n}"] for n in range(45)]
    rows[line - 2][1] = cell
    with open("flats.csv", "w", newline="") as file:
        csv.writer(file).writerows([["description", "rent"], *rows])

    with pytest.raises(DataError, match=f"^flats.csv, line {line}: in the column 'rent', the answer is '{cell}'"):
        read("flats.csv")


def test_an_empty_table_is_named_as_the_cause(read):
    Path("flats.csv").write_text("description,rent\n")
    with pytest.raises(DataError, match="flats.csv has no rows"):
        read("flats.csv")
