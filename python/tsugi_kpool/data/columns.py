"""Recognize the layout of a row from the names of its columns."""

import functools
import re
import unicodedata
from collections.abc import Mapping, Sequence

from .report import DataError, shorten

#: The column names of each field. The second group counts only if the row has no name from the first.
NAMES = {
    "messages": ("messages conversations", "conversation dialogue dialog chat"),
    "question": ("question instruction prompt", "query input user human"),
    "answer": ("answer output completion response", "assistant reply"),
    "context": ("input", "context"),
    "system": ("system system_prompt system_message", ""),
    "history": ("history", ""),
    "tools": ("tools", "functions"),
    "reasoning": ("", ""),
    "text": ("text", ""),
}
#: Names that count only if the row has no layout without them.
_LAST_RESORT = {
    "question": "q questions instructions prompts queries inputs",
    "answer": "a answers outputs completions responses replies",
    "text": "texts",
}
_EXPECTED = "messages, conversations, instruction/output, prompt/completion, question/answer or text"


class UnknownLayout(DataError):
    """The columns match no layout."""


@functools.lru_cache(1024)
def normalize(name: str) -> str:
    """Make a column name or a role independent of letter case, spacing and surrounding punctuation."""
    return "_".join(re.findall(r"[^\W_]+", unicodedata.normalize("NFKC", name).casefold()))


class Columns:
    """Maps the fields of a layout to columns. ``chosen`` holds the user's choices, which take precedence."""

    #: The fields that define a layout.
    REQUIRED = ("messages", "question", "answer", "text")

    def __init__(self, chosen: Mapping[str, str]):
        self._chosen = {field: normalize(name) for field, name in chosen.items()}
        #: Whether columns are chosen by number, as in a table without a header.
        self.is_numbered = bool(chosen) and all(name.isdecimal() for name in self._chosen.values())
        self.is_chosen = bool(chosen)
        self.match = functools.lru_cache(256)(self._match)

    def _match(self, names: tuple[str, ...]) -> dict[str, int]:
        """Return the column index of each field. Raise ``DataError`` if there is no layout, or more than one."""
        try:
            return self._match_with(names, {})
        except UnknownLayout:
            return self._match_with(names, _LAST_RESORT)

    def _match_with(self, names: tuple[str, ...], more: Mapping[str, str]) -> dict[str, int]:
        keys = [normalize(name) for name in names]
        found: dict[str, list[int]] = {}
        for field, usual in NAMES.items():
            taken = {*self._chosen.values(), *(keys[i] for indexes in found.values() for i in indexes)}
            groups = (*usual, more.get(field, ""))
            wanted = [{self._chosen[field]}] if field in self._chosen else [set(g.split()) - taken for g in groups]
            if indexes := next(filter(None, ([i for i, key in enumerate(keys) if key in w] for w in wanted)), None):
                found[field] = indexes
        if missing := [name for field, name in self._chosen.items() if field not in found]:
            raise UnknownLayout(f"--columns names {missing[0]!r}, but the columns are {_listed(names)}")
        fields = [field for field in self._layout(found, names, keys) if field in found]
        for field in fields:
            if len(found[field]) > 1:
                rivals = [names[i] for i in found[field]]
                raise DataError(
                    f"the columns {_listed(rivals)} could each be the {field}. Rename one, or choose with "
                    f"--columns {field}=NAME"
                )
        return {field: found[field][0] for field in fields}

    def _layout(self, found: Mapping[str, list[int]], names: Sequence[str], keys: Sequence[str]) -> Sequence[str]:
        has_pair = "question" in found and "answer" in found
        if "text" in self._chosen:
            return ["text"]
        if "messages" in found and "answer" not in self._chosen:
            is_certain = "messages" in self._chosen or keys[found["messages"][0]] in NAMES["messages"][0].split()
            if is_certain or not (has_pair or "text" in found):
                return "messages", "system", "tools"
        if has_pair:
            return "question", "answer", "context", "system", "history", "tools", "reasoning"
        halves = [f for f in ("question", "answer") if f in found and keys[found[f][0]] not in ("user", "human")]
        if "text" in found and not halves:
            return ["text"]
        if "chosen" in keys and "rejected" in keys:
            raise UnknownLayout(
                "this is preference data. To train on its chosen answers alone, pass --columns answer=chosen (or "
                "messages=chosen); to learn from the comparison, use TRL's DPOTrainer"
            )
        problem = f"no {'answer' if halves == ['question'] else 'question'} column" if halves else "unknown layout"
        raise UnknownLayout(
            f"{problem}: found {_listed(names)}, expected {_EXPECTED}. For other names, pass "
            "--columns question=NAME,answer=NAME or --columns text=NAME, and without a header, question=1,answer=2"
        )


def _listed(names: Sequence[str]) -> str:
    return shorten(", ".join(map(repr, names)), 200) or "no columns"
