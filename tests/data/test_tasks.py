"""Tables for a task: labels, several inputs, and the files of other tools. All rows are model-written."""

import json
from pathlib import Path

import datasets
import pandas
import pyarrow
import pytest

from tsugi_kpool.cli.options import read_options
from tsugi_kpool.data import DataError, Report, read_examples
from tsugi_kpool.data.examples import read_prompts
from tsugi_kpool.data.files.spreadsheets import write_csv
from tsugi_kpool.data.rows.fields import FAILURE_COLUMNS

Q, A = "Where is the key?", "Under the mat."


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, content):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    text = content if isinstance(content, str) else "".join(json.dumps(row) + "\n" for row in content)
    Path(name).write_text(text, encoding="utf-8")
    return name


def read(source, *flags, report=None, **options):
    """Return the texts of each example. ``flags`` are values of ``--columns``."""
    arguments = [word for flag in flags for word in ("--columns", flag)]
    columns = getattr(read_options(["train", "m", "d", *arguments]), "columns", None)
    examples = [example for _, example in read_examples(source, report or Report(), columns=columns, **options)]
    return [[row["text"]] if "text" in row else [m["content"] for m in row["messages"]] for row in examples]


@pytest.mark.parametrize(
    "header",
    ["text,label", "Text,Category", "sentence,label", "review,sentiment", "utterance,intent", "question,class"],
)
def test_labels_are_the_answers(header):
    report = Report()
    assert read(write("a.csv", f"id,{header}\n7,Cold soup,bad\n8,A view,0"), report=report) == [
        ["Cold soup", "bad"],
        ["A view", "0"],
    ]
    assert report.has_labels


def test_labeled_table_says_how_to_get_plain_text():
    report = Report()
    read(write("a.csv", "Text,label\nCold soup,bad"), report=report)
    assert report.summary().endswith("To train on the texts alone, pass --columns text=Text")
    assert read("a.csv", "text=Text") == read("a.csv", is_legacy=True) == [["Cold soup"]]


@pytest.mark.parametrize(
    ("row", "flags", "expected"),
    [
        ({"text": "a", "label": 1, "label_text": "good"}, [], ["a", "good"]),
        ({"text": "a", "label": False}, [], ["a", "false"]),
        ({"text": "a", "intents": ["x", "y"]}, [], ["a", '["x", "y"]']),
        ({"text": "a", "labels": []}, [], ["a", "[]"]),
        ({"user": "ana", "text": "a", "label": "b"}, [], ["a", "b"]),
        ({"premise": "a", "hypothesis": "b", "label": "c"}, [], ["a\n\nb", "c"]),
        ({"question": "a", "sentence": "b", "label": "c"}, [], ["a\n\nb", "c"]),
        ({"dialogue": "A: Tea?", "summary": "b", "topic": "c"}, [], ["A: Tea?", "b"]),
        ({"Body": "a", "Question": "b", "Answer": 9}, [], ["b\n\na", "9"]),
        ({"Question": "a", "A": "b", "B": "c", "Answer": "B"}, [], ["a\n\nA. b\nB. c", "B"]),
        ({"question": "a", "choices": ["b", "c"], "answer": 1}, [], ['a\n\n["b", "c"]', "1"]),
        ({"instruction": "", "input": "a", "output": "b"}, [], ["a", "b"]),
        ({"text": "a", "text_pair": "b", "label": "c"}, [], ["a\n\nb", "c"]),
        ({"x": "a", "y": "b", "z": "c"}, ["text=y,text_pair=x,label=z"], ["b\n\na", "c"]),
        ({"x": "a", "body": "b", "z": "c"}, ["text=x,answer=z"], ["a", "c"]),
        ({"text": "a", "Art": "b"}, ["answer=Art"], ["a", "b"]),
        ({"x": "a", "y": "b", "answer": "c"}, ["context=x", "question=y"], ["b\n\na", "c"]),
        ({"q": "a", "x": "b", "y": "c", "answer": "d"}, ["context=x,context=y"], ["a\n\nb\nc", "d"]),
        ({"en": "a", "de": "b"}, [r"question=Say, now:\n{en} {{x}},answer=de"], ["Say, now:\na {x}", "b"]),
        ({"t": {"en": "a", "de": "b"}}, ["question=t.en,answer=t.de"], ["a", "b"]),
        ({"t.en": "a", "t": {"en": "b"}}, ["question=t.en,answer={t.en}!"], ["a", "a!"]),
        ({"question": "a", "answer": ["b", "c"]}, ["answer={answer}"], ["a", '["b", "c"]']),
    ],
)  # fmt: skip
def test_inputs_and_target(row, flags, expected):
    assert read([row], *flags) == [expected]


@pytest.mark.parametrize(
    ("row", "flags", "message"),
    [
        ({"review": "a", "topic": "b", "sentiment": "c"}, [], "could each be the answer. .* --columns answer=NAME"),
        ({"x": "a", "y": "b"}, ["text=x,question=x,label=y"], "has both text and question"),
        ({"chat": "A: Tea?"}, [], "expected a list. If it is a text, pass --columns text=NAME"),
        ({"a": "x", "b": "y"}, ["question={a} {c},answer=b"], "--columns names 'c', but the columns are 'a', 'b'"),
        ({"t": {"en": "a"}}, ["question=t.en,answer=t.de"], "row 1: --columns names the key 'de'"),
    ],
)
def test_ambiguous_or_wrong_columns(row, flags, message):
    with pytest.raises(DataError, match=message):
        read([row], *flags)


def test_format_string_of_blank_columns_is_an_empty_question():
    assert read([{"x": "", "y": "b"}, {"x": "a", "y": "b"}], "question=Say {x},answer=y") == [["Say a", "b"]]


SCHEMA = {"type": "object", "properties": {"a": {"type": "number"}}}
ADD = {"name": "add", "parameters": SCHEMA}
TOOL_USE = {
    "gemini": {
        "systemInstruction": {"role": "system", "parts": [{"text": "S"}]},
        "contents": [
            {"role": "user", "parts": [{"text": Q}]},
            {"role": "model", "parts": [
                {"text": "R", "thought": True},
                {"functionCall": {"name": "add", "args": {"a": 1}}},
            ]},
            {"role": "user", "parts": [{"functionResponse": {"name": "add", "response": {"sum": 3}}}]},
            {"role": "model", "parts": [{"text": A}]},
        ],
        "tools": [{"functionDeclarations": [ADD]}],
    },
    "bedrock": {
        "schemaVersion": "bedrock-conversation-2024",
        "system": [{"text": "S"}],
        "messages": [
            {"role": "user", "content": [{"text": Q}]},
            {"role": "assistant", "content": [
                {"reasoningContent": {"reasoningText": {"text": "R"}}},
                {"toolUse": {"toolUseId": "1", "name": "add", "input": {"a": 1}}},
            ]},
            {"role": "user", "content": [{"toolResult": {"toolUseId": "1", "content": [{"json": {"sum": 3}}]}}]},
            {"role": "assistant", "content": [{"text": A}]},
        ],
        "toolConfig": {"tools": [{"toolSpec": {"name": "add", "inputSchema": {"json": SCHEMA}}}]},
    },
    "llama-factory": {
        "messages": [
            {"role": "system", "content": [{"type": "text", "value": "S"}], "loss_weight": 0.0},
            {"role": "user", "content": [{"type": "text", "value": Q}], "loss_weight": 0.0},
            {"role": "assistant", "loss_weight": 1.0, "content": [
                {"type": "reasoning", "value": "R"},
                {"type": "tool_call", "value": '{"name": "add", "arguments": {"a": 1}}'},
            ]},
            {"role": "tool", "content": [{"type": "text", "value": '{"sum": 3}'}], "loss_weight": 0.0},
            {"role": "assistant", "content": [{"type": "text", "value": A}], "loss_weight": 1.0},
        ],
        "tools": json.dumps([ADD]),
    },
}  # fmt: skip


@pytest.mark.parametrize("name", TOOL_USE)
def test_conversation_of_another_tool(name):
    [(_, example)] = read_examples(write("a.jsonl", [TOOL_USE[name]]), Report())
    turns = [(message["role"], message["content"]) for message in example["messages"]]
    assert turns == [("system", "S"), ("user", Q), ("assistant", ""), ("tool", '{"sum": 3}'), ("assistant", A)]
    call = example["messages"][2]
    assert (call["reasoning_content"], call["tool_calls"][0]["function"]) == (
        "R",
        {"name": "add", "arguments": {"a": 1}},
    )
    assert example["tools"] == [{"type": "function", "function": ADD}]


def test_parts_with_an_image_are_skipped():
    row = {
        "contents": [{"role": "user", "parts": [{"fileData": {"fileUri": "a.png"}}]}, {"role": "model", "parts": []}]
    }
    with pytest.raises(DataError, match="content other than text"):
        read([row])


@pytest.mark.parametrize("flag", ["answer=chosen", "question=conversations,answer=chosen"])
def test_chosen_message_of_preference_data(flag):
    answers = {"chosen": {"from": "gpt", "value": A}, "rejected": {"from": "gpt", "value": "No idea."}}
    assert read([{"conversations": [{"from": "human", "value": Q}], **answers}], flag) == [[Q, A]]


def test_squad_in_every_form():
    question = {"id": "1", "question": Q, "answers": [{"text": A, "answer_start": 0}]}
    article = {
        "title": "Keys",
        "paragraphs": [{"context": "C", "qas": [question, {"question": "Why?", "answers": []}]}],
    }
    for row in ({"version": "2", "data": [article]}, article, {"context": "C", **question}):
        assert read(write("a.json", [row])) == [[f"{Q}\n\nC", A]]


def test_object_with_splits_and_rows_as_arrays():
    write("a.json", [{"oos_val": [["x", "y"]], "val": [["c", "d"]], "train": [["a", "b"]]}])
    assert (read("a.json"), read("a.json", split="test")) == ([["a", "b"]], [["c", "d"]])
    assert read([("1", "a", "b")], "question=2,answer=3") == [["a", "b"]]


def test_tsv_without_quoting_keeps_its_quotation_marks():
    rows = [['"It rains, she said.', "a"], ['"Yes."', 'b"'], ["Why?", '"c']]
    assert read(write("a.tsv", "question\tanswer\n" + "".join(f"{q}\t{a}\n" for q, a in rows))) == rows
    assert read(write("b.tsv", 'question\tanswer\n"""Yes."""\t"a\nb"\n')) == [['"Yes."', "a\nb"]]


def test_arrow_and_parquet_give_the_names_of_labels():
    features = datasets.Features(
        {"text": datasets.Value("string"), "label": datasets.ClassLabel(names=["bad", "good"])}
    )
    train = datasets.Dataset.from_dict({"text": ["a", "b", "c"], "label": [1, 0, -1]}, features)
    datasets.DatasetDict(train=train, test=train.select([1])).save_to_disk("saved")
    train.to_parquet("a.parquet")
    with pyarrow.ipc.new_file("a.arrow", train.data.schema) as file:
        file.write_table(train.data.table)

    for source in (train, "saved", "saved/train", "a.parquet", "a.arrow"):
        assert read(source) == [["a", "good"], ["b", "bad"]]
    assert read("saved", split="test") == [["b", "bad"]]
    assert read("a.parquet", "question=text,answer=label", is_legacy=True)[0] == ["a", "1"]


def test_data_frame_with_arrays():
    messages = [{"role": "user", "content": Q}, {"role": "assistant", "content": A, "weight": 1}]
    pandas.DataFrame([{"messages": messages}]).to_parquet("a.parquet")
    assert read(pandas.read_parquet("a.parquet")) == [[Q, A]]


@pytest.mark.parametrize(
    ("names", "split", "expected"),
    [
        ("all.jsonl train.jsonl valid.jsonl", "train", "train.jsonl"),
        ("all.jsonl train.jsonl valid.jsonl", "test", "valid.jsonl"),
        ("dev.jsonl test/a.jsonl train-0.jsonl", "test", "test/a.jsonl"),
        ("dev.jsonl test.jsonl train.jsonl", "dev", "dev.jsonl"),
        ("more.jsonl train.jsonl", "train", "more.jsonl train.jsonl"),
        ("a.jsonl b.jsonl", "test", "a.jsonl b.jsonl"),
        ("wiki.test.txt wiki.train.txt", "train", "wiki.train.txt"),
        ("by-train.txt driving-test.txt", "train", "by-train.txt driving-test.txt"),
        ("a.mdx api/README.md test.md train.md", "train", "a.mdx api/README.md test.md train.md"),
    ],
)
def test_folder_gives_the_split_that_is_asked_for(names, split, expected):
    for name in names.split():
        write(f"data/{name}", [{"text": name}] if name.endswith("jsonl") else name)
    assert read("data", split=split) == [[name] for name in expected.split()]


def test_documents_are_text_even_if_they_start_like_data():
    pages = {
        "a.md": '```json\n{"name": "x"}\n```\nThis is the config.',
        "b.md": "| Input | Output |\n| --- | --- |\n| 1 | 2 |\n\nThat is all.",
        "c.md": '{"port": 80}',
    }
    for name, text in (pages | {"docs.json": '{"theme": "dark"}'}).items():
        write(f"docs/{name}", text)
    assert read("docs", report=(report := Report())) == [[text] for text in pages.values()]
    assert "docs.json" in next(report.pop_remarks())
    assert read(write("table.md", "| question | answer |\n| --- | --- |\n| a | b |\n")) == [["a", "b"]]


def test_word_in_a_list_is_not_a_header():
    with pytest.raises(DataError, match="line 1: unknown layout: found 'english', 'german'"):
        read(write("a.csv", "english,german\ntable,Tisch\ntext,Schrift\ntree,Baum"))


def test_failed_answers_teach_the_expected_ones():
    answers = ["- a towel", "+44 20", "=SUM(A1)", "@desk", "'=quoted", "-5", "'tis"]
    write_csv(Path("a.csv"), [FAILURE_COLUMNS, *(("row 1", answer, answer, "wrong") for answer in answers)])
    assert read("a.csv") == [[answer, answer] for answer in answers]
    cells = pandas.read_csv("a.csv", dtype=str)["expected"].tolist()
    assert cells == ["'- a towel", "'+44 20", "'=SUM(A1)", "'@desk", "''=quoted", "-5", "'tis"]


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        ("a", ["a"]),
        ({"id": 1, "review": "a"}, ["a"]),
        ({"text": "a", "label": "b"}, ["a"]),
        ({"question": "a", "context": "b", "answer": "c"}, ["a\n\nb"]),
        ({"premise": "a", "hypothesis": "b"}, ["a\n\nb"]),
        ({"messages": [{"role": r, "content": r} for r in ("system", "user", "assistant")]}, ["system", "user"]),
        ({"text": " "}, None),
    ],
)
def test_prompt_of_a_row_is_the_one_that_training_has(row, expected):
    [(_, columns, prompt)] = read_prompts([row], Report())
    assert (prompt and [message["content"] for message in prompt["messages"]]) == expected
    assert columns == (row if isinstance(row, dict) else {"text": row})
