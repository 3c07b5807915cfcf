"""Parse Go's templates into a tree, and find in it what Ollama infers from a template."""

import ast
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ..errors import UnsupportedError

_STRING = r'"(?:\\.|[^"\\])*"|`[^`]*`'
_OPENING = r"(?:(?<!\s)\s+)?\{\{-\s|\{\{"
_CODE = rf'/\*.*?\*/|(?!/\*)(?:{_STRING}|[^"`])*?'
_CLOSING = r"\s-\}\}\s*|\}\}"
#: An action with the whitespace that it trims. Its group is the code between the braces. An action that is not closed
#: has no group and takes the rest of the template, so that the search for its end is not repeated for later ones.
ACTION = re.compile(rf"(?:{_OPENING})({_CODE})(?:{_CLOSING})|\{{\{{.*", re.DOTALL | re.ASCII)
#: These limits are far above what a chat template needs.
MAX_CHARACTERS, MAX_DEPTH = 200_000, 100
_WORD = re.compile(rf"{_STRING}|:=|\)[.\w]*|[(=|]|[^\s(),:=|]+")
_ESCAPE = re.compile(r"((?:\\x..|\\[0-7]{3})+)|\\u.{4}|\\U.{8}|\\.")


class Action(NamedTuple):
    """The words between double braces. ``if``, ``with`` and ``range`` also have the nodes that they enclose."""

    words: list[str]
    body: Sequence["Node"] = ()
    otherwise: Sequence["Node"] = ()


Node = str | Action


def parse(template: str) -> list[Node]:
    if len(template) > MAX_CHARACTERS:
        raise UnsupportedError(
            f"Ollama's template has {len(template):,} characters, and the limit is {MAX_CHARACTERS:,}"
        )
    pieces = ACTION.split(template)
    if None in pieces:
        raise UnsupportedError("Ollama's template has a {{ that is not closed")

    nodes, closing = _parse(enumerate(pieces), depth=0)
    if closing:
        raise UnsupportedError(f"Ollama's template has an {closing[0]} outside of any block")
    return nodes


def _parse(pieces: Iterator[tuple[int, str]], depth: int) -> tuple[list[Node], list[str]]:
    """Read texts and actions, which alternate, up to ``else`` or ``end``. Return them, and the words of that action."""
    nodes: list[Node] = []
    for index, piece in pieces:
        is_text = index % 2 == 0
        if is_text and piece:
            nodes.append(piece)
        if is_text or piece.startswith("/*"):
            continue

        words = _WORD.findall(piece)
        if not words or words[0] in ("define", "template", "block"):
            raise UnsupportedError(f"Ollama's template uses {{{{ {piece.strip()} }}}}, which is not supported")
        if words[0] in ("else", "end"):
            return nodes, words
        nodes.append(_parse_block(words, pieces, depth + 1) if words[0] in ("if", "with", "range") else Action(words))
    return nodes, []


def _parse_block(words: list[str], pieces: Iterator[tuple[int, str]], depth: int) -> Action:
    if depth > MAX_DEPTH:
        raise UnsupportedError(f"Ollama's template nests more than {MAX_DEPTH} blocks, counting each else if")

    body, closing = _parse(pieces, depth)
    if not closing:
        raise UnsupportedError(f"Ollama's template does not end its {' '.join(words)}")
    if closing[0] == "end":
        return Action(words, body)
    if chained := closing[1:]:
        return Action(words, body, [_parse_block(chained, pieces, depth + 1)])
    return Action(words, body, _parse(pieces, depth)[0])


def string_of(word: str) -> str:
    """Return the value of a string literal. Go's hexadecimal and octal escapes give bytes."""

    def unescape(match: re.Match[str]) -> str:
        if match[1]:
            return bytes(ast.literal_eval(f'b"{match[0]}"')).decode()
        return str(ast.literal_eval(f'"{match[0]}"'))

    return word[1:-1] if word[0] == "`" else _ESCAPE.sub(unescape, word[1:-1])


def literal_of(text: str) -> str:
    """Return a string literal that has only printable ASCII characters, and neither braces nor further quotes."""
    return '"' + "".join(f"\\x{byte:02x}" for byte in text.encode()) + '"'


def fields_in(nodes: Sequence[Node]) -> set[str]:
    """Return the names of all fields that the template reads, such as "Tools"."""
    fields: set[str] = set()
    for node in nodes:
        if isinstance(node, Action):
            fields.update(name for word in node.words if word[0] in "$." for name in word.split(".")[1:])
            fields |= fields_in([*node.body, *node.otherwise])
    return fields


def reasoning_tags(nodes: Sequence[Node], is_in_messages: bool = False) -> tuple[str, str] | None:
    """Return the texts around a message's ``.Thinking``. Ollama lets a model reason only if there are such texts."""
    tags = None
    for node in nodes:
        if isinstance(node, str):
            continue
        if is_in_messages and ".Thinking" in node.words:
            first, last = nodes[0], nodes[-1]
            if isinstance(first, str) and isinstance(last, str) and first.strip() and last.strip():
                tags = first.strip(), last.strip()

        is_inside = ".Messages" in node.words if node.words[0] == "range" else is_in_messages
        tags = reasoning_tags(node.otherwise, is_inside) or reasoning_tags(node.body, is_inside) or tags
    return tags


def until_response(nodes: Sequence[Node]) -> tuple[list[Node], bool]:
    """Return the nodes through the first action that prints ``.Response``, and whether there is one."""
    kept: list[Node] = []
    for node in nodes:
        if isinstance(node, str):
            kept.append(node)
            continue

        body, is_cut = until_response(node.body)
        otherwise: list[Node] = []
        if not is_cut:
            otherwise, is_cut = until_response(node.otherwise)
        kept.append(Action(node.words, body, otherwise))

        if is_cut or (".Response" in node.words and node.words[0] not in ("if", "with", "range")):
            return kept, True
    return kept, False
