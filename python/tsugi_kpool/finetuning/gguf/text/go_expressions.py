"""Compile the pipelines of a Go template to expressions of Jinja, which may call the macros of ``ollama.jinja``."""

import re
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from .go_syntax import string_of
from .template import quoted

_COMPARISONS = {"ne": "!=", "lt": "<", "le": "<=", "gt": ">", "ge": ">="}
_CONSTANTS = {"true": "true", "false": "false", "nil": "none"}
#: The macros that print the fields whose Go type has a ``String`` method.
_PRINTERS = {"Arguments": "go_json", "Tools": "go_tools", "Type": "go_type"}
_METHODS = ("String", "ToTypeScriptType")
_VERB = re.compile(r"(%\*?.)", re.DOTALL)
#: ``print`` and ``eq`` repeat the code of their operands, so nested calls grow exponentially without this limit.
_MAX_OPERAND_CHARACTERS = 1000


class Value(NamedTuple):
    code: str
    #: The field from which the value was read, which tells its Go type.
    field: str = ""
    #: The text of a string literal.
    literal: str | None = None


#: The variables, and under "." the current value.
Scope = Mapping[str, Value]


def compile_pipeline(words: Sequence[str], scope: Scope) -> Value:
    """Compile what is not supported to an error, so that only the conversations that reach it fail."""
    try:
        return _pipeline(deque(words), scope)
    except (LookupError, TypeError, ValueError, SyntaxError, RecursionError):
        cause = f"Ollama's template uses {{{{ {' '.join(words)} }}}}, which is not supported"
        return Value(f"raise_exception({quoted(cause)})")


def as_text(value: Value, printer: str = "go_text") -> str:
    """Return an expression for what Go prints. The macro ``printer`` is for values without a ``String`` method."""
    if value.literal is not None:
        return value.code
    return f"{_PRINTERS.get(value.field, printer)}({value.code})"


def _pipeline(words: deque[str], scope: Scope) -> Value:
    """Consume the words up to a closing parenthesis. Each command gets the previous result as its last argument."""
    result = _command(words, scope, [])
    while words and words[0] == "|":
        words.popleft()
        result = _command(words, scope, [result])
    return result


def _command(words: deque[str], scope: Scope, piped: list[Value]) -> Value:
    name = words.popleft() if words[0][0].isalpha() and words[0] not in _CONSTANTS else None
    arguments = []
    while words and words[0][0] not in "|)":
        arguments.append(_operand(words, scope))
    arguments += piped

    if name is None:
        (value,) = arguments
        return value
    return _call(name, arguments)


def _operand(words: deque[str], scope: Scope) -> Value:
    word = words.popleft()
    if word == "(":
        inner = _pipeline(words, scope)
        return _field(inner, words.popleft().removeprefix(")"))
    if word[0] in "$.":
        name, _, fields = word.partition(".")
        return _field(scope[name or "."], fields)
    if word[0] in '"`':
        text = string_of(word)
        return Value(quoted(text), literal=text)
    if word in _CONSTANTS:
        return Value(_CONSTANTS[word])
    return _call(word, []) if word[0].isalpha() else Value(f"({int(word)})")


def _field(value: Value, path: str) -> Value:
    for name in filter(None, path.split(".")):
        if name in _METHODS:
            raise KeyError(name)
        value = Value(f"{value.code}[{quoted(name)}]", name)
    return value


def _call(name: str, arguments: list[Value]) -> Value:
    if any(len(each.code) > _MAX_OPERAND_CHARACTERS for each in _repeated_operands(name, arguments)):
        raise ValueError(name)

    codes = [each.code for each in arguments]
    if name in _COMPARISONS:
        left, right = codes
        return Value(f"({left} {_COMPARISONS[name]} {right})")
    if name in _FORMATTERS:
        return Value(f"({_FORMATTERS[name](*arguments)})")
    return Value(f"({_FUNCTIONS[name](*codes)})", arguments[0].field if name == "slice" else "")


def _repeated_operands(name: str, arguments: list[Value]) -> list[Value]:
    if name == "print" and len(arguments) > 1:
        return [each for each in arguments if each.literal is None]
    return arguments[:1] if name == "eq" and len(arguments) > 2 else []


def _print(*values: Value) -> str:
    """Go puts a space between two operands if neither is a string."""
    parts = [as_text(values[0])]
    for before, value in zip(values, values[1:]):
        if before.literal is None and value.literal is None:
            parts.append(f"('' if {before.code} is string or {value.code} is string else ' ')")
        parts.append(as_text(value))
    return " ~ ".join(parts)


def _printf(format: Value, *values: Value) -> str:
    if format.literal is None:
        raise ValueError(format.code)

    remaining = deque(values)
    parts = []
    for piece in _VERB.split(format.literal):
        if piece in ("%s", "%v", "%d"):
            parts.append(as_text(remaining.popleft()))
        elif piece == "%q":
            parts.append(f"({remaining.popleft().code} | tojson)")
        elif piece == "%*s":  # with which templates add numbers, by the length of the result
            parts.append(f"go_padded({remaining.popleft().code}, {as_text(remaining.popleft())})")
        elif piece == "%%" or not piece.startswith("%"):
            parts.append(quoted(piece.replace("%%", "%")))
        else:
            raise KeyError(piece)
    return " ~ ".join(parts)


_FORMATTERS: dict[str, Callable[..., str]] = {
    "print": _print,
    "printf": _printf,
    "println": lambda *values: " ~ ' ' ~ ".join(map(as_text, values) if values else ["''"]) + r" ~ '\n'",
}
_FUNCTIONS: dict[str, Callable[..., str]] = {
    "eq": lambda first, second, *more: " or ".join(f"{first} == {other}" for other in (second, *more)),
    "and": lambda first, *others: " and ".join([first, *others]),
    "or": lambda first, *others: " or ".join([first, *others]),
    "not": lambda value: f"not {value}",
    "len": lambda items: f"{items} | length",
    "index": lambda items, *keys: items + "".join(f"[{key}]" for key in keys),
    "slice": lambda items, start="0", stop="": f"{items}[{start}:{stop}]",
    "json": lambda value: f"go_json({value})",
    "toTypeScriptType": lambda value: f"go_typescript({value})",
    "currentDate": lambda *format: "strftime_now('%Y-%m-%d')",
}
