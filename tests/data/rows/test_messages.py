"""Tool calls, reasoning and flags in every spelling give the same messages."""

from __future__ import annotations

import json

import pytest

from tsugi_kpool.data import DataError, Report, read_examples

SCHEMA = {"name": "add", "parameters": {"type": "object", "properties": {"a": {"type": "number", "maximum": 9}}}}
FUNCTION = {"name": "add", "arguments": {"a": 1.5, "b": "2"}}
AS_STRING = FUNCTION | {"arguments": json.dumps(FUNCTION["arguments"])}
QUESTION, RESULT, ANSWER = (
    {"role": r, "content": c} for r, c in [("user", "Q"), ("tool", '{"sum": 3}'), ("assistant", "A")]
)
CALL = {"role": "assistant", "content": "", "tool_calls": [{"type": "function", "function": FUNCTION}]}
TOOL_USE = {"messages": [QUESTION, CALL, RESULT, ANSWER], "tools": [{"type": "function", "function": SCHEMA}]}


def read(row, tmp_path):
    """Return the example of a JSON file, which must also be that of the row in memory, and must read as itself."""
    (tmp_path / "a.jsonl").write_text(json.dumps(row))
    [(_, example)] = read_examples(tmp_path / "a.jsonl", Report())
    assert [each for _, each in read_examples([row, example], Report())] == [example] * 2
    return example


def share_gpt(*turns):
    return [{"from": name, "value": value} for name, value in turns]


@pytest.mark.parametrize(
    "row",
    [
        TOOL_USE,
        TOOL_USE | {"messages": [QUESTION, {"role": "assistant", "content": None, "tool_calls": [{"function": AS_STRING}]}, RESULT, ANSWER]},
        TOOL_USE | {"messages": [QUESTION, CALL, RESULT | {"content": {"sum": 3}}, ANSWER]},
        {"messages": [QUESTION, {"role": "assistant", "function_call": AS_STRING}, RESULT | {"role": "function"}, ANSWER], "functions": [SCHEMA]},
        {"conversations": share_gpt(("human", "Q"), ("function_call", json.dumps(FUNCTION)), ("observation", RESULT["content"]), ("gpt", "A")), "tools": json.dumps([SCHEMA])},
        {"prompt": [QUESTION], "completion": [CALL, RESULT, ANSWER], "tools": TOOL_USE["tools"]},
    ],
    ids=["transformers", "openai", "object as result", "functions", "sharegpt", "trl"],
)  # fmt: skip
def test_tool_use(row, tmp_path):
    assert read(row, tmp_path) == TOOL_USE


def test_consecutive_calls_join_the_text_before_them(tmp_path):
    turns = share_gpt(("human", "Q"), ("gpt", "A"), *[("function_call", json.dumps(FUNCTION))] * 2)
    assert read({"conversations": turns}, tmp_path)["messages"] == [
        QUESTION,
        ANSWER | {"tool_calls": CALL["tool_calls"] * 2},
    ]


def test_arrow_does_not_add_null_arguments():
    datasets = pytest.importorskip("datasets")
    other = CALL | {"tool_calls": [{"type": "function", "function": {"name": "now", "arguments": {"zone": "UTC"}}}]}
    rows = [{"messages": [QUESTION, CALL]}, {"messages": [QUESTION, other]}]
    assert [example for _, example in read_examples(datasets.Dataset.from_list(rows), Report())] == rows


@pytest.mark.parametrize(
    "fields",
    [
        *({key: "R"} for key in ("reasoning_content", "reasoning", "thinking")),
        {"content": [{"type": "thinking", "thinking": "R"}, {"type": "text", "text": "A"}]},
    ],
)
def test_reasoning(fields, tmp_path):
    assert read({"messages": [QUESTION, ANSWER | fields]}, tmp_path)["messages"][1] == ANSWER | {
        "reasoning_content": "R"
    }


@pytest.mark.parametrize(
    "flag", [{"weight": 0}, {"weight": 0.0}, {"train": False}, {"loss": "False"}, {"masked": True}, None]
)
def test_answers_that_are_only_context(flag, tmp_path):
    row = {"messages": [QUESTION, ANSWER | flag, QUESTION, ANSWER | {"weight": 1}]} if flag else None
    row = row or {"prompt": [QUESTION, ANSWER, QUESTION], "completion": [ANSWER]}
    assert read(row, tmp_path)["messages"] == [QUESTION, ANSWER | {"train": False}, QUESTION, ANSWER]


@pytest.mark.parametrize(
    ("data", "message"), [([], "has no examples"), (["a"], "row 1: the row is 'a'"), ({"a": 1}, "expected a path")]
)
def test_bad_rows_in_memory(data, message):
    with pytest.raises(DataError, match=message):
        list(read_examples(data, Report()))
