"""Errors, and the counts of everything that was read, skipped or changed."""

import importlib
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Any

#: The number of locations that are listed for each cause.
_LISTED = 3
#: The most characters in a line or a value, which bounds memory. A long novel has a tenth of that.
MAX_ROW = 2**24
TOO_LONG = f"a row has more than {MAX_ROW:,} characters. Split it, or check that this is the right file"


class DataError(ValueError):
    """The data is invalid or ambiguous. The message names the file, the line and the cause."""


class Unrecognized(DataError):
    """The data is in none of the usual layouts. It may still be dialogue."""


class SkipRow(Exception):
    """A row is well-formed, but cannot be trained on. The message is the cause."""


def counted(count: int, noun: str) -> str:
    ending = "es" if noun.endswith("ss") else "s"
    return f"{count:,} {noun}{'' if count == 1 else ending}"


def shorten(text: str, width: int = 60) -> str:
    return text if len(text) <= width else text[: width - 3] + "..."


def require(module: str, purpose: str) -> Any:
    try:
        return importlib.import_module(module)
    except ImportError as error:
        raise DataError(f'reading {purpose} needs {error.name}: pip install "tsugi-kpool[train]"') from None


class Report:
    """Counts examples by layout, and remarks by cause. Its size does not depend on the number of rows."""

    def __init__(self) -> None:
        self.layouts: Counter[str] = Counter()
        #: Whether a column's name says that the answers are labels, and how to read the columns in another way.
        self.has_labels, self.notes = False, dict[str, None]()
        #: The values of ``--columns`` that would read the rows in the same way, for a few layouts.
        self.choices: dict[tuple[tuple[str, str], ...], None] = {}
        #: A label column that was not read, and the option for a classifier that the values suggest.
        self.unused_label, self.label_option = "", ""
        #: The passages of texts for which questions were derived.
        self.passages = 0
        #: Whether the rows are people's messages, which must be neither memorized nor stored.
        self.is_private = False
        #: Whether the text was extracted or decoded in a way that has changed since folders of format 6.
        self.has_corrected_reader = False
        #: The delimiter of the last CSV file.
        self.delimiter = ","
        self._counts: Counter[tuple[str, str, str]] = Counter()
        self._locations: defaultdict[tuple[str, str, str], list[str]] = defaultdict(list)
        #: Remarks that concern no particular row, and whether each is still to be shown.
        self._warnings: dict[str, bool] = {}

    def warn(self, sentence: str) -> None:
        self._warnings.setdefault(sentence, True)

    def withdraw(self, start: str) -> None:
        """Forget the warnings that begin like this."""
        self._warnings = {each: is_new for each, is_new in self._warnings.items() if not each.startswith(start)}

    def add(self, action: str, noun: str, cause: str, where: str) -> None:
        """Count one remark, such as ``add("skipped", "row", "empty answer", "qa.csv, line 3")``."""
        key = action, noun, cause
        self._counts[key] += 1
        if len(self._locations[key]) < _LISTED:
            self._locations[key].append(where)

    def rename(self, old: str, new: str) -> None:
        """Replace a path in the locations of all remarks."""
        for locations in self._locations.values():
            locations[:] = [location.replace(old, new) for location in locations]

    def has_cause(self, start: str) -> bool:
        """Return whether a remark's cause begins like this."""
        return any(cause.startswith(start) for _, _, cause in self._counts)

    def skip_counted(self, cause: str, where: str) -> None:
        """Skip a row that already counts as an example."""
        self.layouts[self.layouts.most_common(1)[0][0]] -= 1
        self.add("skipped", "row", cause, where)

    def summary(self) -> str:
        counts = f"{counted(sum(self.layouts.values()), 'example')} ({', '.join(self.layouts)})"
        return "\n".join([counts, *filter(None, self.notes)])

    def pop_remarks(self) -> Iterator[str]:
        """Yield one sentence for each cause, and forget it."""
        yield from [sentence for sentence, is_new in self._warnings.items() if is_new]
        self._warnings = dict.fromkeys(self._warnings, False)
        for key in list(self._counts):
            (action, noun, cause), count = key, self._counts.pop(key)
            locations = self._locations.pop(key) + ["..."] * (count > _LISTED)
            yield f"{action} {counted(count, noun)}: {cause} ({'; '.join(locations)})"
