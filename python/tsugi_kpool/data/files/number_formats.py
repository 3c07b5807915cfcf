"""Show a number as Excel does in a number format, with English separators."""

import datetime
import decimal
import functools
import operator
import re
from decimal import Decimal
from typing import NamedTuple

_TOKENS = re.compile(r'"[^"]*"|\\.|[_*].|\[[^\]]*\]|general|e[+-]|.', re.IGNORECASE | re.DOTALL)
_CONDITION = re.compile(r"\[(<=|>=|<>|<|>|=)\s*(-?[\d.]+)\]")
_COMPARISONS = {
    "<=": operator.le, ">=": operator.ge, "<>": operator.ne, "<": operator.lt, ">": operator.gt, "=": operator.eq,
}  # fmt: skip
_DIGITS = ("0", "#", "?")
#: Excel rounds halves away from zero. The precision holds every digit of a float.
_CONTEXT = decimal.Context(prec=400, rounding=decimal.ROUND_HALF_UP)


class UnknownFormat(ValueError):
    """The format has a part that is not implemented, such as a fraction."""


class _Section(NamedTuple):
    #: Format codes, and literal text, which is marked by a quotation mark before it.
    tokens: list[str]
    condition: re.Match[str] | None


def general(value: float | Decimal) -> str:
    return f"{float(value):.15g}"


def format_number(value: float, number_format: str) -> str:
    section, has_sign = _section_for(value, _sections(number_format))
    tokens = section.tokens
    number = _CONTEXT.create_decimal(general(abs(value))).scaleb(2 * tokens.count("%"), _CONTEXT)

    if "general" in tokens or "@" in tokens:
        text = "".join(general(number) if token in ("general", "@") else _literal(token) for token in tokens)
    elif not any(token in _DIGITS for token in tokens):
        text = "".join(map(_literal, tokens))
    elif "e+" in tokens or "e-" in tokens:
        text = _scientific(number, tokens)
    else:
        text = _fixed(number, tokens)
    return "-" * (has_sign and re.search("[1-9]", text) is not None) + text.strip()


def format_duration(value: datetime.timedelta, number_format: str) -> str:
    """Show a duration in a format such as ``[h]:mm``, whose first unit does not wrap around."""
    match = re.fullmatch(r"\[(h+|m+|s+)\]((?::mm)?(?::ss)?)(;@)?", number_format.lower())
    if match is None or value < datetime.timedelta():
        raise UnknownFormat(number_format)

    seconds, units = round(value.total_seconds()), {"h": 3600, "m": 60, "s": 1}
    parts = [f"{seconds // units[match[1][0]]:0{len(match[1])}}"]
    parts += [f"{seconds // units[code[0]] % 60:02}" for code in match[2].split(":")[1:]]
    return ":".join(parts)


@functools.lru_cache(256)
def _sections(number_format: str) -> list[_Section]:
    sections = [_Section([], None)]
    for token in _TOKENS.findall(number_format):
        if token == ";":
            sections.append(_Section([], None))
        elif condition := _CONDITION.fullmatch(token):
            sections[-1] = sections[-1]._replace(condition=condition)
        elif token[0] in '"\\':
            sections[-1].tokens.append('"' + (token[1:-1] if token[0] == '"' else token[1:]))
        elif token.startswith("[$"):  # a currency, and a locale
            sections[-1].tokens.append('"' + token[2:-1].partition("-")[0])
        elif token[0] not in "_*[":  # padding and colors
            sections[-1].tokens.append(token.lower() if len(token) > 1 else token)
    return [section for section in sections[:3] if "@" not in section.tokens] or sections[:1]


def _section_for(value: float, sections: list[_Section]) -> tuple[_Section, bool]:
    """Return the section that shows this value, and whether a minus sign must be added."""
    if any(section.condition for section in sections):
        for section in sections:
            condition = section.condition
            if condition is None or _COMPARISONS[condition[1]](value, float(condition[2])):
                is_for_negatives = condition is not None and condition[1] == "<" and float(condition[2]) <= 0
                return section, value < 0 and not is_for_negatives
        return _Section(["general"], None), value < 0

    if value < 0 and len(sections) > 1:
        return sections[1], False
    return sections[2] if value == 0 and len(sections) > 2 else sections[0], value < 0


def _literal(token: str) -> str:
    if token == "/" or token.lower() in ("y", "m", "d", "h", "s", "e+", "e-"):
        raise UnknownFormat(token)
    return token.removeprefix('"')


def _scientific(number: Decimal, tokens: list[str]) -> str:
    position = next(index for index, token in enumerate(tokens) if token in ("e+", "e-"))
    mantissa, exponent = tokens[:position], tokens[position + 1 :]
    point = mantissa.index(".") if "." in mantissa else len(mantissa)
    step = max(sum(token in _DIGITS for token in mantissa[:point]), 1)
    decimals = sum(token in _DIGITS for token in mantissa[point:])

    power = number.adjusted() // step * step if number else 0
    if _rounded(number.scaleb(-power, _CONTEXT), decimals) >= 10**step:
        power += step
    sign = "-" if power < 0 else "+" * (tokens[position] == "e+")
    return f"{_fixed(number.scaleb(-power, _CONTEXT), mantissa)}E{sign}{_fixed(Decimal(abs(power)), exponent)}"


def _rounded(number: Decimal, decimals: int) -> Decimal:
    return number.quantize(Decimal(1).scaleb(-decimals), context=_CONTEXT)


def _fixed(number: Decimal, tokens: list[str]) -> str:
    # A comma between digits separates thousands, and one after the last digit divides by 1,000.
    places = [index for index, token in enumerate(tokens) if token in _DIGITS]
    if not places:
        raise UnknownFormat("".join(tokens))
    point = tokens.index(".") if "." in tokens else places[-1] + 1
    commas = [index for index, token in enumerate(tokens) if token == "," and index > places[0]]
    grouping = [comma for comma in commas if any(comma < place < point for place in places)]
    scaled = number.scaleb(-3 * (len(commas) - len(grouping)), _CONTEXT)

    decimals = sum(place > point for place in places)
    whole, _, fraction = f"{_rounded(scaled, decimals):f}".partition(".")
    codes = ['"' if index in commas else token for index, token in enumerate(tokens)]
    return _whole_part(whole.lstrip("0"), codes[:point], bool(grouping)) + _fraction(fraction, codes[point:])


def _whole_part(digits: str, tokens: list[str], is_grouped: bool) -> str:
    """Fill the places from the right. The first takes all digits that remain."""
    places = [index for index, token in enumerate(tokens) if token in _DIGITS]
    required = next((len(places) - rank for rank, place in enumerate(places) if tokens[place] == "0"), 0)
    cells = [*digits.zfill(required)][::-1]
    if is_grouped:
        cells = [digit + "," * (rank > 0 and rank % 3 == 0) for rank, digit in enumerate(cells)]

    shown = ["" if token in _DIGITS else _literal(token) for token in tokens]
    for rank, cell in enumerate(cells if places else ()):
        place = places[max(len(places) - 1 - rank, 0)]
        shown[place] = cell + shown[place]
    return "".join(shown) + ("" if places else digits)


def _fraction(digits: str, tokens: list[str]) -> str:
    codes = [token for token in tokens if token in _DIGITS]
    required = max((rank + 1 for rank, code in enumerate(codes) if code == "0"), default=0)
    remaining = iter(digits.rstrip("0").ljust(required, "0"))
    return "".join(next(remaining, "") if token in _DIGITS else _literal(token) for token in tokens)
