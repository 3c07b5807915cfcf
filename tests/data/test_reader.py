"""Every form of a file gives the clean file's examples, or an error or a remark with its location."""

from __future__ import annotations

import csv
import gzip
import io
import json
import lzma
import random
import sys
import tracemalloc
import unicodedata
from pathlib import Path

import pytest

from tsugi_kpool.data import DataError, Report, read_examples
from tsugi_kpool.data.files import json_files

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

PAIRS = [("Where is the café?", 'In "Lisbon", by the river.'), ("Price; net?", "1.50"), ("List two", "one\ntwo")]


def chat(*contents: str, system: str = "") -> dict:
    messages = [{"role": ("user", "assistant")[i % 2], "content": text} for i, text in enumerate(contents)]
    return {"messages": [{"role": "system", "content": system}] * bool(system) + messages}


def table(header=("question", "answer"), rows=PAIRS, **dialect) -> str:
    file = io.StringIO()
    csv.writer(file, lineterminator="\n", **dialect).writerows([header, *rows])
    return file.getvalue()


def lines(rows) -> str:
    return "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows)


EXPECTED = [chat(*pair) for pair in PAIRS]
ROWS = [{"question": question, "answer": answer} for question, answer in PAIRS]
CSV, JSONL = table(), lines(ROWS)


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read(name: str, content: str | bytes | None = None, **options) -> tuple[list[dict], str]:
    if content is not None:
        Path(name).write_bytes(content.encode() if isinstance(content, str) else content)
    report = Report()
    return [example for _, example in read_examples(name, report, **options)], "\n".join(report.pop_remarks())


SAME = {
    "clean.csv": CSV,
    "upper.CSV": table(("QUESTION ", " Answer:")),
    **{f"delimiter{i}.csv": table(delimiter=delimiter) for i, delimiter in enumerate(";\t|")},
    "tabs.tsv": table(delimiter="\t"),
    "commas.tsv": CSV,
    "excel-unicode.txt": table(delimiter="\t").encode("utf-16"),
    "no-suffix": CSV,
    "declared.csv": "sep=^\n" + table(delimiter="^"),
    "quoted.csv": table(quoting=csv.QUOTE_ALL),
    "spaced.csv": CSV.replace("?,", " ?, ").replace(" ?", "? ").replace('river."', 'river." '),
    "crlf.csv": CSV.replace("\n", "\r\n"),
    "cr.csv": CSV.replace("\n", "\r"),
    "blank-rows.csv": "\n\n" + CSV.replace("1.50\n", "1.50\n\n  \n,\n,,,\n") + "\x1a",
    "title.csv": 'Our "FAQ, 2024\nExported by;Ana\n,\n' + CSV,
    "title-like-column.csv": "Text\n\n" + table(delimiter=";"),
    "title-like-header.csv": "Question, Answer\n" + CSV,
    "fenced.csv": f"```csv\n{CSV}```\n",
    "reordered.csv": table(("", "answer", "user", "question"), [(0, a, "ana", q) for q, a in PAIRS]),
    "trailing-delimiter.csv": table(("question", "answer", ""), [(*pair, "") for pair in PAIRS]),
    "trailing-in-rows.csv": table(rows=[(*pair, "") for pair in PAIRS]),
    "concatenated.csv": "\ufeff" + table(rows=PAIRS[:1]) + "\ufeff" + table(rows=PAIRS[1:]),
    "nfd.csv": unicodedata.normalize("NFD", CSV).replace("is the", "is\xa0the"),
    **{f"{code}.csv": CSV.encode(code) for code in ("utf-8-sig", "utf-16", "utf-16-be", "utf-32", "cp1252")},
    **{f"{code}.jsonl": JSONL.encode(code) for code in ("utf-8-sig", "utf-16", "utf-16-le", "cp1252")},
    "packed.csv.gz": gzip.compress(CSV.encode(), mtime=0),
    "packed.jsonl.xz": lzma.compress(JSONL.encode()),
    "packed.csv.zst": zstd.compress(CSV.encode()),
    "packed-but-not-named-so.csv": lzma.compress(CSV.encode()),
    "letters.csv": table(("Q", "A")),
    "plural.csv": table(("Questions", "Answers")),
    "no-header.csv": table(PAIRS[0], PAIRS[1:]),
    "no-header.tsv": table(PAIRS[0], PAIRS[1:], delimiter="\t"),
    "messages.csv": table(["messages"], [[json.dumps(row["messages"])] for row in EXPECTED]),
    "pandas.csv": table(["id", "messages"], [[0, repr(row["messages"])] for row in EXPECTED]),
    "lines.json": JSONL,
    "lines.txt": JSONL,
    "array.jsonl": json.dumps(ROWS),
    "indented.json": json.dumps(ROWS, indent=2),
    "objects.json": "".join(json.dumps(row, indent=2) for row in ROWS),
    "wrapped.json": json.dumps({"version": 1, "data": ROWS}),
    "commented.jsonl": "// export\n```json\n" + JSONL.replace("}\n", "},\r \n") + "```",
    "number.jsonl": JSONL.replace('"1.50"', "1.50"),
    "messages.jsonl": lines(row | {"prompt": "ignored"} for row in EXPECTED),
    "capitals.jsonl": lines(EXPECTED).replace("messages", "Messages").replace("role", "ROLE").replace("user", "User "),
    "bare.jsonl": lines(row["messages"] for row in EXPECTED),
    "bare.json": json.dumps([row["messages"] for row in EXPECTED]),
    "parts.jsonl": lines(chat([{"type": "text", "text": q}], a) for q, a in PAIRS),
    "sharegpt.json": json.dumps(
        [{"conversations": [{"from": "human", "value": q}, {"from": "gpt", "value": a}]} for q, a in PAIRS]
    ),
    "alpaca.jsonl": lines({"instruction": q, "input": None, "output": a, "text": "ignored"} for q, a in PAIRS),
    "input.jsonl": lines({"input": q, "output": a, "system": float("nan")} for q, a in PAIRS),
    "completion.jsonl": lines({"prompt": q, "completion": a} for q, a in PAIRS),
    "trl.jsonl": lines({"prompt": row["messages"][:1], "completion": row["messages"][1:]} for row in EXPECTED),
}


@pytest.mark.parametrize("name", SAME)
def test_form_gives_the_clean_examples(name):
    assert read(name, SAME[name])[0] == EXPECTED


QA = "question,answer\n"
VALUES = {
    "system.csv": ("System Prompt,question,answer\nBe brief.,a,b\n,c,d", [chat("a", "b", system="Be brief."), chat("c", "d")]),
    "system.jsonl": (lines([chat("a", "b") | {"system": "S"}]), [chat("a", "b", system="S")]),
    "alpaca.csv": ("instruction,input,output\nAdd,1 2,3", [chat("Add\n\n1 2", "3")]),
    "dolly.csv": ("instruction,context,response\nAdd,1 2,3", [chat("Add\n\n1 2", "3")]),
    "history.jsonl": ('{"instruction": "c", "output": "d", "history": [["a", "b"]]}', [chat(*"abcd")]),
    "falsy.jsonl": ('{"prompt": "a", "completion": 0}{"prompt": "b", "completion": false}', [chat("a", "0"), chat("b", "false")]),
    "missing-words.csv": (QA + "NA,None\nnull,007", [chat("NA", "None"), chat("null", "007")]),
    "quotation.csv": (QA + 'Motto?,"Less is more" is ours.\nSize?,5" wide', [chat("Motto?", '"Less is more" is ours.'), chat("Size?", '5" wide')]),
    "quotation.tsv": ('question\tanswer\n"Hi", he said\tb', [chat('"Hi", he said', "b")]),
    "code.csv": (QA + 'a,"    if x:\n        y\n"', [chat("a", "    if x:\n        y")]),
    "long.csv": (QA + "a," + "b" * 200_000, [chat("a", "b" * 200_000)]),
    "markdown.csv": ("| question | answer |\n|---|:---:|\n| a | b |", [chat("a", "b")]),
    "one-column.csv": ('Text\nHello, world\n"a ""b"""', [{"text": "Hello, world"}, {"text": 'a "b"'}]),
    "dashes.csv": (QA + "-" * 99 + "a,b", [chat("-" * 99 + "a", "b")]),
    "prose.txt": ("Text, images\nand more", [{"text": "Text, images\nand more"}]),
    "text.csv": ("id;text\n1;Hello", [{"text": "Hello"}]),
    "plain.txt": ("\nText \r\nb\r\n \r\n\r\n[c]\0\n", [{"text": "Text\nb\n\n[c]"}]),
    "code-after-a-blank-line.csv": (QA + 'a,"\n    x = 1\n    y = 2"', [chat("a", "    x = 1\n    y = 2")]),
    "verbatim.jsonl": (lines([{"prompt": " a\r\n", "completion": "\n  e\u0301\xa0\ufeff "}, chat("#N/A", " b")]), [chat(" a\r\n", "\n  e\u0301\xa0\ufeff "), chat("#N/A", " b")]),
    "object.jsonl": ('{"question": "a", "answer": {"n": 2, "é": [1.5, null, "3"]}}', [chat("a", '{"n": 2, "é": [1.5, null, "3"]}')]),
    "objects.jsonl": ('{"question": "a", "answer": [{"n": 2}]}', [chat("a", '[{"n": 2}]')]),
    "squad.jsonl": ('{"question": "a", "answers": {"text": ["b", "c"], "answer_start": [0, 2]}}', [chat("a", "b")]),
    "text-beside-letters.csv": ("text,a\nHello,1", [{"text": "Hello"}]),
    "separator.jsonl": ('{"text": "a\u2028b"}', [{"text": "a\u2028b"}]),
}  # fmt: skip


@pytest.mark.parametrize("name", VALUES)
def test_values(name):
    content, expected = VALUES[name]
    assert read(name, content)[0] == expected


ERRORS = {
    "extra.csv": (CSV + "a,In Lisbon, near the river.\n", "line 6: 3 fields, but the header has 2; 'near the river.'"),
    "extra-unnamed.csv": ("question,answer,\na,b,\nc,d, e\n", "line 3: 3 fields"),
    "extra-shifted.csv": ("question,answer,system\na,b, c,\nd,e,\n", "line 2: 4 fields"),
    "extra-shifted-alone.csv": ("question,answer,system\na,b, c,\n", "line 2: 4 fields"),
    "short.csv": ("Title\n" + QA + "a,b\nc\n", "line 4: 1 field, but the header has 2, so 'answer' is missing"),
    "unclosed.csv": (QA + 'a,"b\nc,d\n', "line 2: a quote in this row is not closed"),
    "unclosed-last.csv": (QA + 'a,b\nc,"d', "line 3: a quote in this row is not closed"),
    "unclosed-then-quoted.csv": (QA + 'a,"b\nc,"d"\n', "line 2: a quote in this row is not closed"),
    "inner-quotes.csv": (QA + 'a,"He said "hi" to me"\n', "line 2: text follows a closing quote"),
    "backslashes.csv": (QA + 'a,"Say \\"hi\\""\n', "line 2: text follows a closing quote"),
    "no-header.csv": ("Lima,Peru\n", "without a header, question=1,answer=2"),
    "preferences.jsonl": ('{"prompt": "a", "chosen": "b", "rejected": "c"}', "line 1: this is preference data"),
    "call.jsonl": (
        '{"messages": [{"role": "assistant", "tool_calls": [{"id": "1"}]}]}',
        "expected a name and arguments",
    ),
    "flag.jsonl": (
        '{"messages": [{"role": "assistant", "train": "maybe"}]}',
        "has train 'maybe', expected true or false",
    ),
    "cut.csv.xz": (lzma.compress(CSV.encode())[:-30] + b"0" * 30, "could not be read"),
    "cut.csv.zst": (SAME["packed.csv.zst"][:-9], "could not be read"),
    "other-names.csv": ("Title\nFrage;Antwort\na, b;c\n", "line 2: unknown layout: found 'Frage', 'Antwort'"),
    "no-answer.csv": ("question,text\na,b\n", "line 1: no answer column"),
    "twice.csv": ("question,answer,Answer\na,b,c\n", "line 1: the columns 'answer', 'Answer' could each be"),
    "twice-titled.csv": ("Text\nprompt,answer,output\na,b,c\n", "line 2: the columns 'answer', 'output'"),
    "rivals.jsonl": ('{"prompt": "a", "output": "b", "response": "c"}', "line 1: the columns 'output', 'response'"),
    "twice.jsonl": ('{"prompt": "a", "answer": "b", "answer": "c"}', "line 1: the columns 'answer', 'answer'"),
    "missing.jsonl": (JSONL + '{"question": "a"}', "line 4: no answer column"),
    "syntax.jsonl": (JSONL + '\n{"question": "a" "answer": "b"}', "line 5: invalid JSON: Expecting ','"),
    "brace.jsonl": ('{"text": "a"\n' + JSONL, "line 1: invalid JSON on line 2"),
    "quote.jsonl": ('{"text": "a}\n' + JSONL, "line 1: invalid JSON: Unclosed quote"),
    "cut.jsonl": (JSONL[:-5], "line 3: invalid JSON"),
    "cut.json": (json.dumps(ROWS)[:-1], "line 1: invalid JSON, this array is never closed"),
    "deep.json": ("[" * 100_000, "line 1: invalid JSON, nested too deeply"),
    "scalar.jsonl": (JSONL + "null", "line 4: the row is None"),
    "list.jsonl": ('{"question": "a", "answer": ["b", "c"]}', "line 1: the answer is ['b', 'c'], expected text"),
    "role.jsonl": (lines([chat("a", "b")]).replace("assistant", "agent"), "line 1: message 2 has the role 'agent'"),
    "no-role.jsonl": ('{"messages": [{"content": "a"}]}', "line 1: message 1 has no role"),
    "not-a-list.jsonl": ('{"messages": "hello"}', "line 1: the conversation is 'hello', expected a list"),
    "systems.jsonl": (lines([chat("a", "b", system="S") | {"system": "T"}]), "line 1: the system column differs"),
    "mixed-encodings.csv": (CSV.encode() + "Où?,Là\n".encode("cp1252"), "line 6: not valid UTF-8"),
    "cut-utf-16.csv": (CSV.encode("utf-16")[:-1], "line 5: not valid UTF-16"),
    "empty.csv": ("", "has no examples"),
    "header.csv": (QA, "has no examples"),
    "all-skipped.csv": (QA + "a,\n", "has no examples; skipped 1 row: empty answer"),
    "sheet.csv": (b"PK\x03\x04...", "is an OpenDocument, PowerPoint or ZIP file"),
    "page.xml": ("<p>Hello</p>", "unknown format"),
    "cut.csv.gz": (SAME["packed.csv.gz"][:-9], "could not be read"),
    "absent.csv": (None, "does not exist"),
    "folder/absent.csv": (None, "does not exist"),
}


@pytest.mark.parametrize("name", ERRORS)
def test_error_names_file_line_and_cause(name):
    content, message = ERRORS[name]
    with pytest.raises(DataError) as error:
        read(name, content)
    assert str(error.value).startswith(name) and message in str(error.value)


def with_answer(**fields) -> dict:
    return {"messages": [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"} | fields]}


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        ({"question": "a", "answer": " \n\u200b "}, "empty answer"),
        ({"question": "a", "answer": None}, "empty answer"),
        ({"question": "", "answer": "b"}, "empty question"),
        ({"instruction": "", "input": "", "output": "b"}, "empty question"),
        (chat("a", "", "c", "d"), "empty answer"),
        (chat("a", system="S"), "no assistant turn"),
        ({"messages": None}, "no assistant turn"),
        ({"messages": chat("a", "b")["messages"][1:]}, "no user turn before the answer"),
        ({"text": ""}, "empty text"),
        ({}, "no fields"),
        ({"text": "a\0b"}, "NUL or invalid Unicode character"),
        ({"text": "a\ud83d"}, "NUL or invalid Unicode character"),
        (with_answer(weight=0), "no answer is marked for training"),
        (with_answer(weight=0.5), "message weights other than 0 and 1 are not supported"),
        (with_answer(images=["cat.jpg"]), "images, audio and video are not supported"),
        (
            chat("a", "b") | {"images": ["cat.jpg"]},
            "images, audio and video are not supported; remove the column 'images' to train on the text alone",
        ),
        (chat("a", "b") | {"label": False}, "'label' marks the answer as rejected"),
        ({"prompt": "a", "completion": "b", "label": 0}, "'label' marks the answer as rejected"),
        (with_answer(content=[{"type": "image"}]), "images, audio and video are not supported"),
    ],
)
def test_unusable_rows_are_skipped_with_a_count(row, cause):
    examples, remarks = read("a.jsonl", JSONL + (json.dumps(row) + "\n") * 5)
    assert examples == EXPECTED
    assert remarks == f"skipped 5 rows: {cause} (a.jsonl, line 4; a.jsonl, line 5; a.jsonl, line 6; ...)"


@pytest.mark.parametrize(
    ("name", "content", "remark"),
    [
        ("a.csv", CSV, ""),
        ("a.csv", "FAQ\n" + CSV, "ignored 1 line: above the header (a.csv, line 1)"),
        ("a.csv", "id,question,answer\n1,a,b", "ignored 1 column: not part of the layout ('id')"),
        (
            "a.csv",
            CSV.encode("cp1252"),
            "decoded 1 file: not Unicode, so cp1252 is assumed; see --encoding (a.csv: 'café')",
        ),
        ("a.csv", QA + 'a,"Open\nHeight?,6"\n', "kept 1 row: a quoted field seems to contain other rows"),
        ("a.csv", CSV + "a,#NAME?", "skipped 1 row: a spreadsheet's error value"),
        ("a.csv", "question,answer,tools,image\na,b,a hammer,", "ignored 2 columns"),
        (
            "a.csv",
            table(PAIRS[0], PAIRS[1:]),
            "read 1 table: no header, so 'Where is the café?' starts the first example",
        ),
        ("a.jsonl", lines([with_answer(score=3, refusal=None)]), "ignored 1 message key: not understood ('score')"),
        ("a.jsonl", lines([chat("a", "b") | {"images": [], "label": True}]), "ignored 2 columns"),
        (
            "a.jsonl",
            lines([chat("a", "b") | {"rejected": "c"}]),
            "ignored 1 column: not part of the layout ('rejected')\nkept 1 row: preference data",
        ),
        ("a.jsonl", lines([chat(*"abc")]), "kept 1 row: messages after the last assistant turn are not trained on"),
    ],
)
def test_remarks(name, content, remark):
    remarks = read(name, content)[1]
    assert remarks.startswith(remark) and bool(remarks) == bool(remark)


@pytest.mark.parametrize(
    ("encoding", "text"),
    [
        ("cp1251", "Где офис?"),
        ("cp1250", "Łódź była"),
        ("shift-jis", "どこですか"),
        ("gbk", "办公室"),
        ("mac-roman", "café"),
    ],
)
def test_code_page_of_a_few_words_is_assumed_unless_it_is_named(encoding, text):
    examples, remarks = read("a.csv", f"text\n{text}".encode(encoding))
    assert examples == [{"text": text}] and "is assumed; see --encoding" in remarks
    assert read("a.csv", encoding=encoding) == ([{"text": text}], "")


@pytest.mark.parametrize(
    ("encoding", "question", "answer"),
    [
        ("cp1251", "Где находится офис?", "В Лиссабоне рядом с рекой."),
        ("koi8-r", "Где находится офис?", "В Лиссабоне рядом с рекой."),
        ("cp1250", "Kiedy się otwiera w Łodzi?", "O dziewiątej będzie już czynne, była też środa."),
        ("cp1254", "Şube saat kaçta açılıyor?", "Mağaza sabah dokuzda açılır ve akşam altıda kapanır."),
        ("cp1250", "Kdy otevírá pobočka?", "Otevírá ráno v devět a zavírá večer. V neděli je zavřeno."),
        ("cp1250", "Mikor nyit az üzlet?", "Hétfőn és kedden délelőtt nyit a bejárat előtt."),
        ("cp1257", "Kada atidaromas skyrius?", "Dirba nuo devynių. Šeštadienį nedirba dėl remonto."),
        ("cp1253", "Πού είναι το γραφείο", "Στη Λισαβόνα κοντά στο ποτάμι."),
        ("shift-jis", "オフィスはどこですか", "リスボンの川の近くです。"),
        ("gbk", "办公室在哪里？", "在里斯本的河边。"),
        ("cp949", "사무실은 어디에 있습니까?", "리스본에 있습니다."),
        ("cp1252", "“Größe” – wie groß?", "Ça coûte 5 € … l’été, ¿no?"),
    ],
)
def test_code_pages_are_detected(encoding, question, answer):
    content = table(rows=[(question, answer)] * 6)
    examples, remarks = read("a.csv", content.encode(encoding))
    assert examples == [chat(question, answer)] * 6 and "is assumed" in remarks
    with pytest.raises(DataError, match="line 9: not valid UTF-8"):
        read("a.csv", content.encode() + content.encode(encoding))


def test_columns_select_fields():
    content = "Frage;Antwort;answer\na;b;c\n"
    assert read("a.csv", content, columns={"question": "frage", "answer": "Antwort"})[0] == [chat("a", "b")]
    assert read("a.csv", columns={"text": "answer"})[0] == [{"text": "c"}]
    with pytest.raises(DataError, match="--columns names 'body'"):
        read("a.csv", columns={"text": "body"})
    assert read("b.csv", "7;b;a\n8;2;3\n", columns={"question": "3", "answer": "2"})[0] == [
        chat("a", "b"),
        chat("3", "2"),
    ]
    assert read("pandas.csv", "0,1\na,b\n", columns={"question": "0", "answer": "1"})[0] == [chat("a", "b")]


@pytest.mark.parametrize("delimiter", ",;\t|")
def test_any_valid_table_is_read_exactly(delimiter):
    generator = random.Random(0)
    rows = [
        [f"{generator.choice('x,;|')}{''.join(generator.choices('a,;|# ' + chr(34) + chr(10), k=6))}y" for _ in "qa"]
        for _ in range(300)
    ]
    assert read("a.csv", table(rows=rows, delimiter=delimiter))[0] == [chat(*row) for row in rows]


@pytest.mark.parametrize("indent", [None, 1])
def test_json_rows_may_span_reads(indent, monkeypatch):
    monkeypatch.setattr(json_files, "_CHUNK", 7)
    rows = [chat("é😀" * n, "b") | {"flag": True} for n in range(1, 120)]
    assert read("a.json", json.dumps(rows, indent=indent))[0] == [{"messages": row["messages"]} for row in rows]
    with pytest.raises(DataError, match="line 120: invalid JSON"):
        read("a.jsonl", lines(rows) + "{oops}")


@pytest.mark.parametrize("separator", ["\n", "\n\n"])
def test_plain_text_is_cut_into_passages_without_loss(separator):
    text = separator.join(f"Sentence {n}." for n in range(2000))
    passages = [example["text"] for example in read("a.txt", text)[0]]
    assert separator.join(passages) == text and max(map(len, passages)) < 3100


def test_folder_reads_data_files_in_order():
    files = {"train/b.jsonl": lines(ROWS[1:]), "train/a.csv": table(rows=PAIRS[:1]), "test.csv": CSV, "README.md": "Hi"}
    files |= {".git/a.txt": "x", "out/a.json": "x", "logo.png": "x", "train/empty.csv": ""}
    for name, text in files.items():
        Path("data", name).parent.mkdir(parents=True, exist_ok=True)
        Path("data", name).write_text(text, encoding="utf-8")
    examples, remarks = read("data", exclude=Path("data/out"))
    assert examples == EXPECTED
    assert read("data/train", exclude=Path("."))[0] == EXPECTED
    assert "2 files: not a data file" in remarks and "1 file: not the training split" in remarks


def test_parquet():
    arrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    for rows in (EXPECTED, [{"Question": q, "Answer": a} for q, a in PAIRS]):
        parquet.write_table(arrow.Table.from_pylist(rows), "a.parquet", row_group_size=2)
        assert read("a.parquet")[0] == EXPECTED
    parquet.write_table(arrow.table({"prompt": ["a", "b"], "completion": [42, None]}), "a.parquet")
    assert read("a.parquet") == ([chat("a", "42")], "skipped 1 row: empty answer (a.parquet, row 2)")
    with pytest.raises(DataError, match="a.parquet is not a valid Parquet file"):
        read("a.parquet", Path("a.parquet").read_bytes()[:-9])


def test_hub_name_is_loaded_by_datasets(monkeypatch, tmp_path):
    """A local repository stands in for the Hub."""
    datasets = pytest.importorskip("datasets")
    Path("repository").mkdir()
    Path("repository/train.jsonl").write_text(lines(EXPECTED), encoding="utf-8")
    load, folders = datasets.load_dataset, {"owner/chats": str(tmp_path / "repository")}
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(datasets, "load_dataset", lambda name, *a, **k: load(folders[name], *a, **k, cache_dir="cache"))
    assert read("owner/chats")[0] == EXPECTED
    with pytest.raises(DataError, match='could not be loaded from the Hub: Unknown split "test"'):
        read("owner/chats", split="test")


@pytest.mark.long("reads large files")
@pytest.mark.sample(1)
@pytest.mark.parametrize("name", ["a.csv", "a.jsonl", "a.json", "a.txt"])
def test_memory_does_not_grow_with_the_file(name):
    rows = [{"question": f"{n}" * 250, "answer": "b" * (n % 2)} for n in range(6000)]
    contents = {"a.csv": table(rows=[row.values() for row in rows]), "a.jsonl": lines(rows), "a.json": json.dumps(rows)}
    Path(name).write_text(contents.get(name, "word word word word word word word word word word\n" * 100_000))
    tracemalloc.start()
    count = sum(1 for _ in read_examples(name, Report()))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert count > 1000 and peak < 2e6 < Path(name).stat().st_size / 2
