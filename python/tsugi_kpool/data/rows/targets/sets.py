"""Read the cells of a column that has several labels per row."""

import ast
import contextlib
import json
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from ..report import DataError, shorten
from ..values import as_flag, parsed
from .numbers import Written

#: These separate labels wherever labels recur around them. The weak ones are also parts of names.
_SEPARATORS, _WEAK_SEPARATORS = ",;|\n", " /+&"
_QUOTED = r""""(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'"""
_ITEM_OF_ARRAY = re.compile(rf"{_QUOTED}|[-+]?\d[\d.e+-]*|True|False", re.DOTALL)
_ITEM_OF_LIST = re.compile(rf"\s*({_QUOTED}|[^,]*?)\s*(?:,|\Z)", re.DOTALL)
_BRACKETS = re.compile(r"\[(.*)\]|\{(.*)\}|c?\(\s*((?:['\"\d].*)?)\)|set\(()\)", re.DOTALL)
#: How NumPy 2 prints the items of a Python list.
_NUMPY_SCALAR = re.compile(rf"np\.\w+\(({_QUOTED}|[^()]*)\)")
_NO_LABEL = ("none", "-", "–", "—")


def without_zero_fraction(label: str) -> str:
    """pandas writes 1.0 for 1 if its column has a gap, and NumPy writes 1."""
    return re.sub(r"\A(-?\d+)\.0?\Z", r"\1", label)


def items_of(text: str) -> list[str] | None:
    """Return the items of a list as JSON, Python, NumPy, R or PostgreSQL write it, or None for any other text.

    An object of flags gives the keys that are set.
    """
    match = _BRACKETS.fullmatch(text.strip())
    if match is None:
        return None
    if isinstance(flags := parsed(text), dict):
        are_flags = all(as_flag(value) is not None for value in flags.values())
        return [str(label) for label, value in flags.items() if as_flag(value)] if are_flags else None

    inner = _NUMPY_SCALAR.sub(r"\1", next(group for group in match.groups() if group is not None))
    is_array = not _ITEM_OF_ARRAY.sub("", inner).strip()
    items = (_ITEM_OF_ARRAY if is_array else _ITEM_OF_LIST).findall(inner)
    return [without_zero_fraction(_unquoted(item).strip()) for item in items if item]


def _unquoted(item: str) -> str:
    if re.fullmatch(_QUOTED, item, re.DOTALL):
        for parse in (json.loads, ast.literal_eval):
            with contextlib.suppress(ValueError, SyntaxError):
                return str(parse(item))
    return item


@dataclass(frozen=True)
class SetForm:
    #: Each of these characters separates labels. ``joiner`` is how the table writes the most frequent one.
    separators: str = ""
    joiner: str = ""
    #: Whether a list has a 0 or a 1 for every label.
    is_multi_hot: bool = False
    #: How the table writes a row to which no label applies.
    no_label: str = ""

    @classmethod
    def of(cls, texts: Collection[str], is_chosen: bool) -> "SetForm":
        """``is_chosen`` says that the cells are sets, so that a separator needs no evidence."""
        lists = [items for items in map(items_of, texts) if items is not None]
        plain = {text for text in texts if text and items_of(text) is None}
        separators = _evident_separators(plain, is_chosen) or (likeliest_separator(plain) if is_chosen else "")
        joiner = _joiner(separators, plain)

        parts = {part for text in plain for part in _split(text, separators) if part != text}
        words = [text for text in sorted(plain) if text.lower() in _NO_LABEL and text not in parts]
        no_label = next(iter(words), "[]" if "[]" in texts else "")
        return cls(separators, joiner, not plain and _is_multi_hot(lists), no_label)

    def read(self, text: str) -> list[str]:
        """Return the sorted labels of a cell."""
        items = items_of(text)
        if items is None:
            items = [] if text == self.no_label else _split(text, self.separators)
        elif self.is_multi_hot:
            items = [str(index) for index, item in enumerate(items) if as_flag(item)]
        return sorted(set(items) - {""})

    def write(self, labels: Sequence[str]) -> str:
        """Return a cell as the table has them. A list needs JSON if a label contains a separator."""
        if not self.joiner or any(each in label for label in labels for each in self.separators):
            return json.dumps([*labels], ensure_ascii=False)
        return self.joiner.join(labels) or self.no_label


def likeliest_separator(texts: Collection[str]) -> str:
    """Return the separator that most cells contain, if any does."""
    best = max(_SEPARATORS, key=lambda separator: sum(separator in text for text in texts))
    return best if any(best in text for text in texts) else ""


def refuse_spans(texts: Collection[str]) -> None:
    structures = [value for value in map(parsed, texts) if isinstance(value, list)]
    is_nested = any(isinstance(item, list | tuple | dict) for items in structures for item in items)

    lists = [items for items in map(items_of, texts) if items is not None]
    has_tag_per_word = 2 * sum(len(set(items)) < len(items) for items in lists) > len(texts)
    if is_nested or (has_tag_per_word and not _is_multi_hot(lists)):
        raise DataError(
            f"the answers look like spans or tags of words, such as {shorten(max(texts, key=len))}, but an encoder "
            "gives one answer for each row here. Train transformers' AutoModelForTokenClassification, and accelerate "
            "it with tsugi_kpool.use_backend(model)"
        )


def _split(text: str, separators: str) -> list[str]:
    parts = re.split(f"[{re.escape(separators)}]", text) if separators else [text]
    return [without_zero_fraction(part.strip()) for part in parts if part.strip()]


def _evident_separators(texts: Collection[str], is_chosen: bool) -> str:
    """Return the separators that leave the fewest labels. A table that people have typed may have several."""
    present = "".join(each for each in _SEPARATORS if any(each in text for text in texts))
    candidates = [each for each in (*present, present) if each and _separates_labels(each, texts)]
    if not candidates:
        least = 1 if is_chosen and not present else max(3, 0.4 * len(texts))
        candidates = [each for each in _WEAK_SEPARATORS if _joins_whole_answers(each, texts, least)]
    return min(candidates, key=lambda each: len({part for text in texts for part in _split(text, each)}), default="")


def _separates_labels(separators: str, texts: Collection[str]) -> bool:
    """Tell "red, blue" from a name with a comma, a path such as "home|garden", and a number with a comma."""
    split = [_split(text, separators) for text in texts]
    first = {part for parts in split for part in parts[:1]}
    later = {part for parts in split for part in parts[1:]}

    if 10 * sum(Written.of(text) is not None for text in texts) >= 9 * len(texts):
        are_digits_of_numbers = any(re.match(r"0\d|\d+\D", part) for part in later) or {*map(len, later)} == {3}
        if later <= {"0", "5"} or are_digits_of_numbers or any(len(set(parts)) < len(parts) for parts in split):
            return False
    return 2 * len(first & later) >= len(later) > 0 and len(first | later) < len(texts)


def _joins_whole_answers(separator: str, texts: Collection[str], least: float) -> bool:
    """Return whether enough answers are combinations of others, which "very good" beside "good" is not."""
    combined = [parts for text in texts if len(parts := _split(text, separator)) > 1]
    are_known = sum(all(part in texts for part in parts) for parts in combined)
    is_number = all(Written.of(text) for text in texts)
    return not is_number and are_known >= max(least, 0.6 * len(combined))


def _joiner(separators: str, texts: Collection[str]) -> str:
    if not separators:
        return ""
    separator = max(separators, key=lambda each: sum(each in text for text in texts))
    spellings = re.findall(f" ?{re.escape(separator)} ?", "\0".join(sorted(texts)))
    return max(dict.fromkeys(spellings), key=spellings.count, default=separator)


def _is_multi_hot(lists: Sequence[list[str]]) -> bool:
    are_flags = all(as_flag(item) is not None for items in lists for item in items)
    return len({*map(len, lists)}) == 1 and len(lists[0]) > 1 and are_flags
