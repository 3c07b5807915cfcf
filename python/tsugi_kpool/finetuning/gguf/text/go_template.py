"""Render a conversation without tools as Ollama's Go template would. Any syntax that is not known here is refused."""

import ast
import operator
import re
from collections import ChainMap
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from ..errors import UnsupportedError

_STRING = r'"(?:\\.|[^"\\])*"|`[^`]*`'
_ACTION = re.compile(
    rf'(?:\s*\{{\{{-\s|\{{\{{)(/\*.*?\*/|(?:{_STRING}|[^"`])*?)(?:\s-\}}\}}\s*|\}}\}})', re.DOTALL | re.ASCII
)
_WORD = re.compile(rf"{_STRING}|:=|\)[.\w]*|[(=|]|[^\s(),:=|]+")
_FUNCTIONS: dict[str, Callable[..., object]] = {
    **{name: getattr(operator, name) for name in ("ne", "lt", "le", "gt", "ge")},
    "eq": lambda first, *others: first in others,
    "and": lambda *values: next((value for value in values if not value), values[-1]),
    "or": lambda *values: next(filter(None, values), values[-1]),
    "not": operator.not_,
    "len": len,
    "index": operator.getitem,
    "slice": lambda items, start=0, stop=None: items[start:stop],
}
_EMPTY = dict.fromkeys(("System", "Prompt", "Response", "Suffix", "Tools", "ToolCalls", "Images", "Thinking"), "")
_END = "\0"
#: The variables, and under "." the current value.
Scope = ChainMap[str, object]


class _Action(NamedTuple):
    words: list[str]
    body: Sequence["str | _Action"] = ()
    otherwise: Sequence["str | _Action"] = ()


def render(template: str, turns: Sequence[str], system: str | None = None) -> str:
    """Return the prompt for turns that begin and end with the user's."""
    try:
        nodes, _ = _parse(enumerate(_ACTION.split(template)))
        if ".Messages" in template:
            roles = ([("system", system)] if system else []) + [*zip(["user", "assistant"] * len(turns), turns)]
            messages = [_EMPTY | {"Role": role, "Content": text} for role, text in roles]
            return _execute(nodes, System=system or "", Messages=messages)

        # An older template describes one exchange, and the last one ends before its response.
        nodes += [] if ".Response" in template else [_Action([".Response"])]
        exchanges = zip([system or "", *[""] * len(turns)], turns[::2], [*turns[1::2], _END])
        texts = (_execute(nodes, System=own, Prompt=prompt, Response=response) for own, prompt, response in exchanges)
        return "".join(texts).partition(_END)[0]
    except (LookupError, TypeError, ValueError, SyntaxError) as error:
        raise UnsupportedError(f"Ollama's template uses {error}, which is not supported") from error


def _parse(pieces: Iterator[tuple[int, str]]) -> tuple[list[str | _Action], list[str]]:
    """Read texts and actions, which alternate, up to ``else`` or ``end``. Return them, and the words of that action."""
    nodes: list[str | _Action] = []
    for index, piece in pieces:
        if index % 2 == 0:
            nodes.append(piece)
        elif not piece.startswith("/*"):
            words = _WORD.findall(piece)
            if words[0] in ("else", "end"):
                return nodes, words
            nodes.append(_parse_block(words, pieces) if words[0] in ("if", "with", "range") else _Action(words))
    return nodes, []


def _parse_block(words: list[str], pieces: Iterator[tuple[int, str]]) -> _Action:
    body, (closing, *chained) = _parse(pieces)
    if closing == "end":
        return _Action(words, body)
    return _Action(words, body, [_parse_block(chained, pieces)] if chained else _parse(pieces)[0])


def _execute(nodes: Sequence[str | _Action], **values: object) -> str:
    return "".join(_run(nodes, ChainMap(dict.fromkeys("$.", _EMPTY | values))))


def _run(nodes: Sequence[str | _Action], scope: Scope) -> Iterator[str]:
    for node in nodes:
        if isinstance(node, str):
            yield node
            continue

        match node.words:
            case ["if" | "with" as keyword, *words]:
                value = _call(iter(words), scope)
                inner = scope.new_child({".": value} if value and keyword == "with" else {})
                yield from _run(node.body if value else node.otherwise, inner)
            case ["range", *words]:
                yield from _loop(node, words, scope)
            case [name, ":=", *words]:
                scope[name] = _call(iter(words), scope)
            case [name, "=", *words]:
                owner = [each for each in scope.maps if name in each][0]
                owner[name] = _call(iter(words), scope)
            case words:
                yield str(_call(iter(words), scope))


def _loop(node: _Action, words: list[str], scope: Scope) -> Iterator[str]:
    names = words[: words.index(":=")] if ":=" in words else []
    items = _call(iter(words[len(names) + bool(names) :]), scope)
    if not (items and isinstance(items, list)):
        yield from _run(node.otherwise, scope.new_child())
        return

    for index, item in enumerate(items):
        yield from _run(node.body, scope.new_child({".": item, **dict(zip(names[::-1], (item, index)))}))


def _call(words: Iterator[str], scope: Scope) -> object:
    """Evaluate a value, or a function with its arguments, up to a closing parenthesis and the fields after that."""
    values, fields = [], ""
    for word in words:
        if word.startswith(")"):
            fields = word[1:]
            break
        values.append(_call(words, scope) if word == "(" else _value(word, scope))

    first, *arguments = values
    return _field(first(*arguments) if callable(first) else first, fields)


def _value(word: str, scope: Scope) -> object:
    if word[0] in "$.":
        name, _, fields = word.partition(".")
        return _field(scope[name or "."], fields)
    if word[0] == "`":
        return word[1:-1]
    if word[0] == '"':  # in Go, \x gives a byte
        return ast.literal_eval(f"b{word}").decode() if r"\x" in word else ast.literal_eval(word)
    if word in ("true", "false"):
        return word == "true"
    return int(word) if word.lstrip("-").isdigit() else _FUNCTIONS[word]


def _field(value: object, path: str) -> object:
    for name in filter(None, path.split(".")):
        if not isinstance(value, dict):
            raise KeyError(name)
        value = value[name]
    return value
