"""Compile Ollama's Go template to a Jinja template that gives the same prompts, with tools and in both modes.

The Go template becomes a macro, statement by statement. ``ollama.jinja`` builds the values that Ollama passes to it.
"""

import itertools
from collections import ChainMap
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from ..errors import UnsupportedError
from .go_expressions import Value, as_text, compile_pipeline
from .go_syntax import Action, Node, fields_in, parse, reasoning_tags, until_response
from .template import quoted

#: A call with many operands can be far longer in Jinja than in Go.
_MAX_COMPILED_CHARACTERS = 2_000_000


class Settings(NamedTuple):
    """What the compiled template needs besides the Go code. Ollama itself never closes the last answer."""

    #: The stop token that closes the last answer.
    closing: str = ""
    #: What the Go template prints after the last answer, and the closing replaces.
    surplus: str = ""
    #: Whether the Go template prints only the text or only the calls of an answer that has both.
    drops_text_or_calls: bool = False
    #: Whether a whole tool is printed as JSON, as in Ollama 0.30 and later, instead of as a Go struct.
    has_json_tools: bool = False


def to_jinja(template: str, settings: Settings) -> str:
    """Raise ``UnsupportedError`` for syntax that is not known. An unknown function fails only where it is called."""
    nodes = parse(template)
    fields = fields_in(nodes)
    has_messages = "Messages" in fields
    if has_messages:
        macros = _macro("go_last", nodes)
    else:  # such a template describes one exchange, and the last one ends with its response
        nodes += [] if "Response" in fields else [Action([".Response"])]
        macros = _macro("go_exchange", nodes) + _macro("go_last", until_response(nodes)[0])
    if (size := sum(map(len, macros))) > _MAX_COMPILED_CHARACTERS:
        raise UnsupportedError(
            f"Ollama's template has {size:,} characters in Jinja, and the limit is {_MAX_COMPILED_CHARACTERS:,}"
        )

    tags = reasoning_tags(nodes) or ("", "")
    values = {**settings._asdict(), "has_messages": has_messages, "opens": tags[0], "closes": tags[1]}
    constants = [f"{{%- set go_{name} = {_constant(value)} -%}}" for name, value in values.items()]
    # A run is resumed only with the same text of its template, so that of the other models must not change.
    files = ["typescript.jinja", "ollama.jinja"] if "toTypeScriptType" in template else ["ollama.jinja"]
    runtime = [Path(__file__).with_name(file).read_text(encoding="utf-8") for file in files]
    return "\n".join([*constants, *macros, *runtime])


def _constant(value: str | bool) -> str:
    return quoted(value) if isinstance(value, str) else str(value).lower()


def _macro(name: str, nodes: Sequence[Node]) -> list[str]:
    scope = ChainMap(dict.fromkeys("$.", Value("root")))
    body = ["{%- set go = namespace() -%}", *_Compiler().statements(nodes, scope)]
    return [f"{{%- macro {name}(root) -%}}", *_indented(body), "{%- endmacro -%}"]


def _indented(lines: Sequence[str] | Iterator[str]) -> list[str]:
    return [f"  {line}" for line in lines]


class _Compiler:
    """Each declaration gets its own attribute of the namespace ``go``, so that Jinja's scopes do not matter."""

    def __init__(self) -> None:
        self._numbers = itertools.count()

    def statements(self, nodes: Sequence[Node], outer: ChainMap[str, Value]) -> Iterator[str]:
        scope = outer.new_child()
        for node in nodes:
            if isinstance(node, str):
                yield f"{{{{- {quoted(node)} -}}}}"
            elif node.words[0] in ("if", "with"):
                yield from self._condition(node, scope.new_child())
            elif node.words[0] == "range":
                yield from self._loop(node, scope.new_child())
            elif node.words in (["break"], ["continue"]):
                yield f"{{%- {node.words[0]} -%}}"
            else:
                targets, value = _split(node.words, scope)
                if targets:
                    yield self._assign(targets[0], targets[-1], value, scope)
                else:
                    yield f"{{{{- {as_text(value, 'go_action')} -}}}}"

    def _condition(self, node: Action, scope: ChainMap[str, Value]) -> Iterator[str]:
        targets, value = _split(node.words[1:], scope)
        if targets:
            yield self._assign(targets[0], targets[-1], value, scope)
            value = scope[targets[0]]

        inner = scope.new_child()
        if node.words[0] == "with":
            yield self._assign(".", ":=", value, inner)
        yield f"{{%- if {value.code} -%}}"
        yield from _indented(self.statements(node.body, inner))
        yield from self._otherwise(node, scope)

    def _loop(self, node: Action, scope: ChainMap[str, Value]) -> Iterator[str]:
        targets, value = _split(node.words[1:], scope)
        inner = scope.new_child()
        yield self._assign("items", ":=", value, inner)

        items = inner["items"].code
        keys = f"{items}.keys() | list | sort(case_sensitive=true) if {items} is mapping else range({items} | length)"
        element = Value(f"{items}[key]")
        # The properties of a tool are a map in Go, and a list with their keys here.
        key = Value(f"{element.code}['#key'] if {element.code} is mapping and '#key' in {element.code} else key")

        body = [self._assign(".", ":=", element, inner)]
        for name, each in zip(reversed(targets[:-1]), (element, key)):
            body.append(self._assign(name, targets[-1], each, inner))
        body += self.statements(node.body, inner)

        yield f"{{%- if {items} -%}}"
        yield from _indented([f"{{%- for key in ({keys}) -%}}", *_indented(body), "{%- endfor -%}"])
        yield from self._otherwise(node, scope)

    def _otherwise(self, node: Action, scope: ChainMap[str, Value]) -> Iterator[str]:
        if node.otherwise:
            yield "{%- else -%}"
            yield from _indented(self.statements(node.otherwise, scope))
        yield "{%- endif -%}"

    def _assign(self, name: str, operator: str, value: Value, scope: ChainMap[str, Value]) -> str:
        if operator == ":=":
            scope[name] = Value(f"go.v{next(self._numbers)}", value.field)
        elif name not in scope:
            raise UnsupportedError(f"Ollama's template assigns to {name}, which it has not declared")
        return f"{{%- set {scope[name].code} = {value.code} -%}}"


def _split(words: list[str], scope: ChainMap[str, Value]) -> tuple[list[str], Value]:
    """Return the variables that an action assigns, followed by its operator, and the value of its pipeline."""
    count = next((index + 1 for index, word in enumerate(words[:3]) if word in (":=", "=")), 0)
    return words[:count], compile_pipeline(words[count:], scope)
