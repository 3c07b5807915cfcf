"""Write and read the values of Ollama's Modelfile, which has no escapes and drops some characters."""

import re
from collections.abc import Iterator

from ..errors import UnsupportedError
from .go_syntax import ACTION, literal_of, string_of

#: Three quotes at the end of a line would end a value.
_EARLY_END = re.compile(r'"""(?=\s*[\r\n])')
_COMMAND = re.compile(r"^(?:PARAMETER +(?P<parameter>\w+)|(?P<command>[A-Z]+)) +(?P<line>[^\n]*)", re.MULTILINE)
#: Each kind of quote, and where it ends a value.
_ENDS = {quote: re.compile(rf"{quote} *\r?$", re.MULTILINE) for quote in ('"""', '"')}
MAX_CHARACTERS = 10_000_000


def is_dropped(character: str) -> bool:
    """Return whether Ollama's parser removes this character from a Modelfile."""
    return not (character.isprintable() or character in "\n\r\t")


def storable(text: str) -> str:
    """Return the closest text that a Modelfile can hold."""
    spaced = re.sub(r"[^\S\n\r\t]", " ", text)
    kept = "".join(character for character in spaced if not is_dropped(character))
    return _EARLY_END.sub("'''", kept) or " "


def storable_template(template: str) -> str:
    """Return a Go template that prints the same, and that a Modelfile can hold. Nearly every template is unchanged."""

    def escape_text(text: str) -> str:
        return "".join("{{ " + literal_of(each) + " }}" if is_dropped(each) else each for each in text)

    def escape_string(match: re.Match[str]) -> str:
        return literal_of(string_of(match[0])) if any(map(is_dropped, match[0])) else match[0]

    pieces, end = [], 0
    for action in ACTION.finditer(template):
        pieces.append(escape_text(template[end : action.start()]))
        pieces.append(re.sub(r'"(?:\\.|[^"\\])*"|`[^`]*`', escape_string, action[0]))
        end = action.end()
    pieces.append(escape_text(template[end:]))
    return _EARLY_END.sub('"""{{/**/}}', "".join(pieces))


def command(name: str, text: str) -> str:
    return f'{name} """{storable(text)}"""'


def parameter(name: str, value: object) -> str:
    if isinstance(value, str):
        return command(f"PARAMETER {name}", value) if '"' in value else f'PARAMETER {name} "{storable(value)}"'
    is_whole = isinstance(value, float) and value.is_integer()
    return f"PARAMETER {name} {str(value).lower().removesuffix('.0' * is_whole)}"


def commands_in(modelfile: str) -> Iterator[tuple[str, str]]:
    """Yield the name and the value of each command. Commands are in upper case, and parameters in lower case."""
    if len(modelfile) > MAX_CHARACTERS:
        raise UnsupportedError(f"its Modelfile has {len(modelfile):,} characters, and the limit is {MAX_CHARACTERS:,}")

    ends = dict(_ENDS)
    position = 0
    while match := _COMMAND.search(modelfile, position):
        value, position = _quoted_value(modelfile, match.start("line"), ends) or _plain_value(match)
        yield match["parameter"] or match["command"], value


def _quoted_value(modelfile: str, start: int, ends: dict[str, re.Pattern[str]]) -> tuple[str, int] | None:
    """Return the value and the position after it, or None if no quote encloses it.

    A kind of quote that does not end is removed from ``ends``, because it cannot end for a later command either.
    """
    for quote in [quote for quote in ends if modelfile.startswith(quote, start)]:
        if end := ends[quote].search(modelfile, start + len(quote)):
            return modelfile[start + len(quote) : end.start()], end.end()
        del ends[quote]
    return None


def _plain_value(match: re.Match[str]) -> tuple[str, int]:
    return match["line"].removesuffix("\r").rstrip(" "), match.end()
