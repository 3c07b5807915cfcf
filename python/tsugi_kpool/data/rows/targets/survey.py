"""Find the texts and the target of a table by their values, where the names of its columns do not decide."""

import enum
import functools
import json
import random
import re
import statistics
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ..columns import LABEL_NAMES
from ..fields import Marks, as_mark, as_option, chosen_fields, listed, normalize
from ..report import DataError, counted
from ..suggestions import input_choices, median_words
from ..values import is_blank
from .column import CellError, TargetCell, TargetKind, doubt_about, read_column, stored_number

#: Fewer rows than these suggest nothing.
_MIN_ROWS = 6
_MAX_CHARACTERS, _MAX_LISTED = 300, 8
#: The words of a text that is clearly one, and of a title.
_SENTENCE_WORDS, _TITLE_WORDS = 4, 2
_NAME_OF_METADATA = re.compile(
    r"(^|_)(id|ids|idx|index|uid|uuid|key|no|nr|unnamed|url|link|path|file|filename|date|time|timestamp|created|updated|"
    r"split|fold|user|username|author|reviewer|annotator|worker|email|phone)($|_)|^$"
)
_NAME_OF_SIDE_TEXT = re.compile(r"name|address|location|director|actors|cast|source|note|comment(s$)")
_LIKELY_TARGET = re.compile(r"label|class|categor|sentiment|polarity|intent|emotion|rating|stars")
_POSSIBLE_TARGET = re.compile(r"target|topic|tags?$|genre|score|grade|spam|price|amount")
_DATE_OR_ADDRESS = re.compile(
    r"\d{1,4}[-/.]\d{1,2}[-/.]\d{1,4}|\d{1,2}:\d\d|\w+://|\S+\.[a-z]{3,4}$|.*\b\d\d:\d\d:\d\d"
)
_SPLITS = {"train", "training", "test", "dev", "val", "valid", "validation"}
_HOW_TO_CHOOSE = "Pass --columns text=NAME,label=NAME, or without a header, text=1,label=2"


class Rank(enum.IntEnum):
    """How much a candidate looks like the target, by its name."""

    OTHER, POSSIBLE, COLUMN_PER_LABEL, LIKELY, USUAL_NAME = range(5)


class Candidate(NamedTuple):
    """A column that could be predicted."""

    #: The value of ``label=`` in ``--columns``.
    choice: str
    kind: TargetKind
    description: str
    rank: Rank


class Survey:
    """A random sample of up to ``size`` rows, because a table may be sorted by its labels."""

    def __init__(self, size: int):
        self._size, self._draw = size, random.Random(0)
        self._sample: list[tuple[int, dict[str, TargetCell]]] = []
        self._seen = 0
        #: The location of each row that has entered the sample.
        self._places: dict[int, str] = {}

    def add(self, names: Sequence[str], values: Sequence[object], where: str = "") -> None:
        slot = self._seen if self._seen < self._size else self._draw.randrange(self._seen + 1)
        if slot < self._size:
            self._sample[slot : slot + 1] = [(self._seen, dict(zip(names, map(_cell_of, values))))]
            self._places[self._seen] = where
        self._seen += 1

    def choose(self, source: str, chosen: Mapping[str, str], kind: TargetKind | None) -> dict[str, str]:
        """Complete the user's ``--columns``, if the table has one sensible reading. Otherwise list its readings."""
        names = [*self._columns]
        if len(names) < 2:
            has = f"only {listed(names)}" if names else "no rows"
            raise DataError(f"{source} has {has}, but an encoder needs texts and their labels")
        taken = {names[column] for choice in chosen.values() for column in chosen_fields(choice, names)[0].columns}
        texts, candidates = self._readings([name for name in names if name not in taken], kind)

        if chosen.keys() & {"text", "question"}:
            texts = []
        elif not texts:
            raise DataError(f"{source} has no column of texts among {listed(names)}. {_HOW_TO_CHOOSE}")
        inputs = {**(input_choices(texts) if texts else {}), **chosen}
        if chosen.keys() & {"label", "answer"}:
            return inputs

        if not candidates:
            if cause := self._bad_cell([name for name in names if name not in taken]):
                raise DataError(cause)
            raise DataError(f"{source} has no column of labels or numbers among {listed(names)}. {_HOW_TO_CHOOSE}")
        if len(texts) <= 2 and _has_clear_winner(candidates):
            return inputs | {"label": candidates[0].choice}

        options = [f"  {as_option(inputs | {'label': each.choice})}\n    {each.description}" for each in candidates]
        shown = options[:_MAX_LISTED] + [f"  and {len(options) - _MAX_LISTED} more"] * (len(options) > _MAX_LISTED)
        raise DataError("\n".join([f"{source} can be read in several ways. Pass one of these options:", *shown]))

    def _bad_cell(self, names: Sequence[str]) -> str | None:
        """Describe the cell that keeps the likeliest column from being the target, if there is one."""
        for name in sorted(reversed(names), key=lambda name: -_rank_of(normalize(name))):
            try:
                read_column(Counter(self._columns[name]), name)
            except CellError as error:
                number = min(number for number, row in self._sample if row.get(name) == error.cell)
                return f"{self._places[number]}: in the column {name!r}, {error}"
            except DataError:
                continue
        return None

    def option(self) -> str:
        """Return the likeliest option that trains a classifier on this table, or "" if it has no text or no label."""
        texts, candidates = self._unguided
        return as_option(input_choices(texts) | {"label": candidates[0].choice}) if texts and candidates else ""

    def texts(self) -> list[str]:
        return self._unguided[0]

    @functools.cached_property
    def _unguided(self) -> tuple[list[str], list[Candidate]]:
        """The readings if the user has chosen nothing."""
        return self._readings([*self._columns], None) if self._rows >= _MIN_ROWS else ([], [])

    @property
    def _rows(self) -> int:
        return len(self._sample)

    @functools.cached_property
    def _columns(self) -> dict[str, list[TargetCell]]:
        columns: dict[str, list[TargetCell]] = {}
        for _, row in sorted(self._sample, key=lambda each: each[0]):
            for name, cell in row.items():
                columns.setdefault(name, []).append(cell)
        return columns

    def _readings(self, names: Sequence[str], kind: TargetKind | None) -> tuple[list[str], list[Candidate]]:
        """Return the columns of texts, and the possible targets."""
        free = [name for name in names if not self._is_metadata(name)]
        candidates = self._candidates(free, kind)
        targets = {each.choice for each in candidates}
        return self._texts([name for name in free if name not in targets]), candidates

    def _values(self, name: str) -> list[str]:
        return [cell.text for cell in self._columns[name] if cell.text]

    def _is_metadata(self, name: str) -> bool:
        values = self._values(name)
        if values and None not in self._marks(name):  # a label may have any name, and be too rare for the sample
            return False
        if len(set(values)) < 2:
            return True

        words = normalize(re.sub("(?<=[a-z])(?=[A-Z])", " ", name))
        if _rank_of(words) is not Rank.OTHER:
            return False

        is_located = 2 * sum(_DATE_OR_ADDRESS.match(value) is not None for value in values) > len(values)
        is_short = median_words(values) < _SENTENCE_WORDS + 1
        is_split = {value.lower() for value in values} <= _SPLITS
        return (is_short and bool(_NAME_OF_METADATA.search(words) or is_located)) or is_split or _is_serial(values)

    def _marks(self, name: str) -> set[bool | None]:
        return {as_mark(cell.text) for cell in self._columns[name]}

    def _candidates(self, names: Sequence[str], kind: TargetKind | None) -> list[Candidate]:
        """Return the possible targets, with the likeliest first. Tables tend to end with theirs."""
        marks = [name for name in names if self._marks(name) in ({False}, {True, False})]
        ticked = sum(True in self._marks(name) for name in marks)
        are_labels = ticked > 2 or (ticked == 2 and kind == "label sets")
        found = (self._candidate(name, kind) for name in reversed(names) if not (are_labels and name in marks))
        candidates = [each for each in found if each]

        if ticked > 1 and kind != "numbers":
            description = f"{counted(ticked, 'label')}, one column for each"
            rank = Rank.COLUMN_PER_LABEL if are_labels else Rank.OTHER
            candidates.append(Candidate(Marks.choice_of(marks), "label sets", description, rank))
        of_kind = [each for each in candidates if each.kind == kind]
        return sorted(of_kind or candidates, key=lambda each: -each.rank)

    def _candidate(self, name: str, kind: TargetKind | None) -> Candidate | None:
        cells = Counter(self._columns[name])
        try:
            reading = read_column(cells, name)
        except DataError:
            return None

        answers = Counter(answer for cell in cells.elements() if (answer := reading.answers[cell]) is not None)
        if 2 * answers.total() < self._rows:
            return None
        found = "numbers" if kind == reading.other == "numbers" else reading.target.kind
        description = _describe(found, answers, name)
        return Candidate(name, found, description, _rank_of(normalize(name))) if description else None

    def _texts(self, names: Sequence[str]) -> list[str]:
        """Return the columns of sentences with their titles, or else the longest of the short texts."""
        filled = [name for name in names if 2 * len(self._values(name)) >= self._rows and None in self._marks(name)]
        words = {name: median_words(self._values(name)) for name in filled}
        own = [name for name in filled if not (_NAME_OF_SIDE_TEXT.search(normalize(name)) or self._are_names(name))]
        if any(words[name] >= _SENTENCE_WORDS for name in own):
            return [name for name in own if words[name] >= _TITLE_WORDS]
        return sorted((name for name in filled if words[name] >= 1), key=words.__getitem__)[-1:]

    def _are_names(self, name: str) -> bool:
        values = self._values(name)
        are_capitalized = 2 * sum(map(str.istitle, values)) > len(values)
        return are_capitalized and median_words(values) < _SENTENCE_WORDS and "title" not in normalize(name)


def _rank_of(name: str) -> Rank:
    if name in LABEL_NAMES:
        return Rank.USUAL_NAME
    if _LIKELY_TARGET.search(name):
        return Rank.LIKELY
    return Rank.POSSIBLE if _POSSIBLE_TARGET.search(name) else Rank.OTHER


def _has_clear_winner(candidates: Sequence[Candidate]) -> bool:
    """A name that only suggests a target does not decide against another column."""
    certain = [each for each in candidates if each.rank in (Rank.COLUMN_PER_LABEL, Rank.USUAL_NAME)]
    return len(candidates) == 1 or certain == [candidates[0]]


def _describe(kind: TargetKind, answers: Counter[str], name: str) -> str | None:
    """Return None for a column whose answers are too varied to be labels."""
    if kind == "numbers":
        numbers = [float(answer) for answer in answers if re.fullmatch(r"-?[\d.e+-]+", answer)]
        return f"numbers from {min(numbers):g} to {max(numbers):g}" if numbers else "numbers"

    labels = answers
    if kind == "label sets":
        labels = Counter(label for answer in answers.elements() for label in json.loads(answer))
    are_sentences = median_words([*labels]) > _SENTENCE_WORDS and 20 * len(labels) > labels.total()
    if len(labels) < 2 or 2 * len(labels) > labels.total() or are_sentences or doubt_about(labels, name):
        return None
    return counted(len(labels), "label") + ", several per row" * (kind == "label sets")


def _is_serial(values: Sequence[str]) -> bool:
    """Return whether these are the rising or falling numbers of the rows."""
    if len(set(values)) < len(values) or not all(value.isdecimal() and len(value) < 30 for value in values):
        return False
    numbers = [*map(int, values)]
    is_dense = max(numbers) - min(numbers) < len(numbers)
    return is_dense or numbers == sorted(numbers) or statistics.median(numbers) > 1e9


def _cell_of(value: object) -> TargetCell:
    """Conversations and other nested values are neither texts nor targets."""
    if isinstance(value, list | dict):
        is_flat = isinstance(value, list) and not any(isinstance(item, list | dict) for item in value)
        return TargetCell(json.dumps(value, ensure_ascii=False, default=str) if is_flat else "")
    return TargetCell("" if is_blank(value) else str(value).strip()[:_MAX_CHARACTERS], stored_number(value))
