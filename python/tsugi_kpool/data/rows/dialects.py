"""Translate the rows of Gemini, Bedrock, Anthropic, LLaMA-Factory and SQuAD to the spellings of ``messages.py``."""

from collections.abc import Iterator, Mapping
from typing import Any, TypeGuard

from .messages import Message, as_answer
from .values import as_text, is_blank, parsed

#: A value of a JSON file.
Json = Any
_CALLS = ("functionCall", "function_call", "toolUse")
_RESULTS = ("functionResponse", "function_response", "toolResult")


def translate(fields: Mapping[str, Json], has_labels: bool = False) -> dict[str, Json]:
    """Return the fields of a row, with every value in a spelling that ``layouts.to_example`` reads."""
    fields = dict(fields)
    if "messages" in fields:
        fields["messages"] = parsed(fields["messages"])
    if "answer" in fields:
        fields["answer"] = _answer(fields["answer"], has_labels)
    if "question" in fields and is_blank(fields["question"]):  # Alpaca's instruction is optional
        fields["question"] = fields.pop("context", None)

    for name in ("messages", "question", "answer"):
        if _is_objects(fields.get(name)):
            fields[name] = [message for item in fields[name] for message in _messages(item)]
    if "system" in fields:
        fields["system"] = _system(fields["system"])
    if "tools" in fields:
        fields["tools"] = _tools(parsed(fields["tools"]))
    return fields


def squad_rows(value: Mapping[str, Json]) -> Iterator[dict[str, Json]] | None:
    """Return one row for each question of a file or an article in SQuAD's original format, or None for other rows."""
    articles = value.get("data", [value])
    if not (_is_objects(articles) and all(_is_objects(article.get("paragraphs")) for article in articles)):
        return None
    paragraphs = [paragraph for article in articles for paragraph in article["paragraphs"]]
    if not all(isinstance(paragraph.get("qas"), list) for paragraph in paragraphs):
        return None
    return (
        {"context": paragraph.get("context"), "question": item.get("question"), "answers": item.get("answers")}
        for paragraph in paragraphs
        for item in paragraph["qas"]
        if isinstance(item, dict)
    )


def _is_objects(value: Json) -> TypeGuard[list[Message]]:
    return isinstance(value, list) and bool(value) and all(isinstance(item, dict) for item in value)


def _answer(value: Json, has_labels: bool) -> Json:
    if _is_objects(value) and {"text", "answer_start"} <= value[0].keys():
        return value[0]["text"]
    if isinstance(value, dict) and ({"from", "value"} <= value.keys() or {"role", "content"} <= value.keys()):
        return [value] if value.get("from", value.get("role")) in ("gpt", "assistant", "function_call") else value
    if has_labels and isinstance(value, list):  # several labels, or none
        return as_answer(value, "the labels", lists=True)
    return value


def _system(value: Json) -> Json:
    parts = value.get("parts") if isinstance(value, dict) else value
    if not (_is_objects(parts) and all("text" in part for part in parts)):
        return value
    return "\n".join(as_text(part["text"], "the system prompt") for part in parts)


def _tools(value: Json) -> Json:
    tools = value.get("tools", [value]) if isinstance(value, dict) else value
    if not _is_objects(tools):
        return value

    found = []
    for tool in tools:
        if isinstance(spec := tool.get("toolSpec"), dict):
            schema = spec.get("inputSchema")
            rest = {key: item for key, item in spec.items() if key != "inputSchema"}
            found.append(rest | ({"parameters": parsed(schema.get("json"))} if isinstance(schema, dict) else {}))
        elif isinstance(functions := tool.get("functionDeclarations", tool.get("function_declarations")), list):
            found += functions
        else:
            found.append(tool)
    return found


def _messages(item: Message) -> list[Message]:
    """Return a message, after any results of tools that are among its parts."""
    if not item.keys() & {"role", "from"}:  # an answer in JSON
        return [item]
    if "loss_weight" in item:
        item = {"weight" if key == "loss_weight" else key: value for key, value in item.items()}
    parts = item.get("parts", item.get("content"))
    if not _is_objects(parts):
        return [item]

    results, calls, others = [], [], []
    for part in parts:
        if (result := _result(part)) is not None:
            results.append(result)
        elif (call := _call(part)) is not None:
            calls.append(call)
        else:
            others.append(_text(part))

    message = {key: value for key, value in item.items() if key != "parts"} | {"content": others}
    if calls:
        message["tool_calls"] = calls
    return [*results, message] if calls or others else results


def _inner(part: Message, keys: tuple[str, ...], kind: str) -> Message | None:
    """Return what a part holds under one of these keys, or the part itself if it has this type."""
    found = next((part[key] for key in keys if key in part), part if part.get("type") == kind else None)
    return found if isinstance(found, dict) else None


def _call(part: Message) -> Json:
    if part.get("type") == "tool_call" and "value" in part:
        return parsed(part["value"])
    if (call := _inner(part, _CALLS, "tool_use")) is None:
        return None
    arguments = call.get("args", call.get("input"))
    return {"id": call.get("toolUseId", call.get("id")), "name": call.get("name"), "arguments": arguments}


def _result(part: Message) -> Message | None:
    if (result := _inner(part, _RESULTS, "tool_result")) is None:
        return None
    content = result.get("response", result.get("content"))
    if _is_objects(content) and all(each.keys() & {"json", "text"} for each in content):
        values = (each.get("json", each.get("text")) for each in content)
        content = "\n".join(as_answer(value, "a tool's result", lists=True) for value in values)
    identity = result.get("toolUseId", result.get("tool_use_id", result.get("id")))
    return {"role": "tool", "content": content, "name": result.get("name"), "tool_call_id": identity}


def _text(part: Message) -> Message:
    if part.get("type") in ("text", "reasoning") and "value" in part:
        return {"type": part["type"], "text": part["value"]}
    if part.get("thought") is True:
        return {"type": "reasoning", "text": part.get("text")}
    if isinstance(reasoning := part.get("reasoningContent"), dict) and isinstance(reasoning.get("reasoningText"), dict):
        return {"type": "reasoning", "text": reasoning["reasoningText"].get("text")}
    return part
