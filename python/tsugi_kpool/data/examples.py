"""``read_examples``: from a path, a Hub name or rows in memory to checked examples."""

import contextlib
import dataclasses
import functools
import itertools
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from .dialogue import check_dialogue, examples_of_dialogue
from .dialogue.files import is_archive, read_archive, read_file, read_folder
from .dialogue.notice import Watcher
from .dialogue.records import NAMES as DIALOGUE_FIELDS
from .dialogue.records import RecordColumns, read_records
from .dialogue.utterances import Utterance
from .files.arrow import Row
from .files.sources import Sources, is_hub_name, read_hub, read_rows
from .rows.columns import AnyColumns, Columns, InputColumns, Layout, normalize
from .rows.dialects import translate
from .rows.fields import UnknownLayout, as_option, listed
from .rows.formats import CURRENT, FORMATS
from .rows.layouts import STORED, Example, marking_pair, to_example, to_prompt, trained_turns, unmarked
from .rows.messages import MEDIA, as_answer, is_media
from .rows.report import DataError, Report, SkipRow, Unrecognized, shorten
from .rows.suggestions import input_choices, suggesting
from .rows.targets.column import stored_number
from .rows.targets.survey import Survey
from .rows.trained import Trained, TrainedColumns
from .rows.values import as_flag, is_blank

#: A path or a Hub name, or rows such as a list of dicts or a ``datasets.Dataset``.
Source = str | os.PathLike[str] | Iterable[Any]

#: Some files have a different key in every row.
_MAX_IGNORED = 100
#: The rows from whose values other columns are suggested.
_SAMPLE_ROWS = 200
#: The tables that ship in the package, so that the manual's examples need no file. A language model wrote them.
BUILTIN = "builtin:faq"
_BUILTIN_FILES = {BUILTIN: "faq.csv", "builtin:inbox": "inbox.csv", "builtin:bookings": "bookings.jsonl"}


def read_examples(
    source: Source,
    report: Report,
    *,
    columns: Mapping[str, str] | None = None,
    encoding: str | None = None,
    config: str | None = None,
    split: str = "train",
    exclude: Path | None = None,
    convert: Callable[[dict[str, Any]], Example] | None = None,
    is_legacy: bool = False,
    assistant: str | None = None,
    keep_personal_data: bool = False,
) -> Iterator[tuple[str, Example]]:
    """Yield the location and the content of each example, as ``{"messages": [...]}`` or ``{"text": ...}``.

    Args:
        source: A file, a folder, the name of a data set on the Hugging Face Hub, or an iterable of rows.
        report: Receives the counts of examples, and of everything that is skipped or ignored.
        columns: The columns of fields that have unusual names, such as ``{"answer": "Antwort"}``.
        encoding: The encoding of files that are not Unicode.
        config: The configuration of a Hub data set.
        split: The split of a Hub data set, or of a folder or a JSON object that has splits.
        exclude: A subfolder to leave out.
        convert: Builds an example from a row's fields, in place of the usual rules.
        is_legacy: Read as the release did that wrote folders of format 2, without later layouts and corrections.
        assistant: Read the source as dialogue, in which this speaker is the assistant.
        keep_personal_data: Leave the numbers, mail addresses and locations in dialogue unmasked.

    Raises:
        DataError: The data is invalid or ambiguous, or has no examples.
    """
    matcher = Columns(columns or {}, FORMATS[2] if is_legacy else CURRENT)
    sources = Sources(matcher, report, encoding, split, keeps_personal_data=keep_personal_data)
    for where, example in examples_of(source, sources, config, exclude, convert, assistant):
        yield where, unmarked(example)


def examples_of(
    source: Source,
    sources: Sources,
    config: str | None,
    exclude: Path | None,
    convert: Callable[[dict[str, Any]], Example] | None,
    assistant: str | None = None,
) -> Iterator[tuple[str, Example]]:
    """Like :func:`read_examples`, but with ``layouts.PAIR`` in the examples that have two texts."""
    name, report, columns = name_of(source), sources.report, sources.columns
    if assistant is not None or "speaker" in columns.given:
        utterances = _utterances(source, sources, config, exclude)
        yield from examples_of_dialogue(name, utterances, assistant, report, sources.keeps_personal_data)
        return
    if unused := columns.given.keys() & {"time", "thread"}:
        raise DataError(f"--columns has {min(unused)}, which is a field of dialogue. Also pass --assistant SPEAKER")

    try:
        yield from _examples_of_rows(source, sources, config, exclude, convert)
        return
    except Unrecognized as error:
        if columns.is_chosen or columns.for_encoder or isinstance(source, Iterator) or report.layouts.keys() - {"text"}:
            raise
        quiet = dataclasses.replace(sources, report=Report())
        check_dialogue(name, lambda: _utterances(source, quiet, config, exclude), error, bool(report.layouts))

    list(report.pop_remarks())  # which are about the other reading
    utterances = _utterances(source, sources, config, exclude)
    yield from examples_of_dialogue(name, utterances, None, report, sources.keeps_personal_data)


def _utterances(source: Source, sources: Sources, config: str | None, exclude: Path | None) -> list[Utterance]:
    chosen = sources.columns.given
    if unknown := chosen.keys() - DIALOGUE_FIELDS.keys():
        raise DataError(f"--columns has {min(unknown)}, but dialogue has only the fields {', '.join(DIALOGUE_FIELDS)}")

    sources = dataclasses.replace(sources, columns=RecordColumns(chosen))
    path = Path(source).expanduser() if isinstance(source, (str, os.PathLike)) else None
    if path and path.is_dir():
        return list(read_folder(path, exclude, sources, chosen))
    if path and path.is_file():
        return (read_archive if is_archive(path) else read_file)(path, sources, chosen)
    return read_records(_rows(source, sources, config, exclude), chosen, sources.report)


def _examples_of_rows(
    source: Source,
    sources: Sources,
    config: str | None,
    exclude: Path | None,
    convert: Callable[[dict[str, Any]], Example] | None,
) -> Iterator[tuple[str, Example]]:
    matcher, report, sample = sources.columns, sources.report, Survey(_SAMPLE_ROWS)
    ignored, last, watcher = set[tuple[str, str]](), None, Watcher(report)

    def ignore(noun: str, cause: str, names: Iterable[str]) -> None:
        for name in names:
            if name.strip() and (noun, name) not in ignored and len(ignored) < _MAX_IGNORED:
                ignored.add((noun, name))
                report.add("ignored", noun, cause, shorten(repr(name)))

    for where, names, values in (rows := _rows(source, sources, config, exclude)):
        sample.add(names, values)
        try:
            layout, unknown_keys = matcher.match(names), set[str]()
            fields, others = _fields(layout, names, values)
            has_labels = layout.has_labels or matcher.for_encoder
            fields = translate(fields, has_labels) if matcher.format.reads_tasks else fields
            remark = None if convert or matcher.for_encoder else _check_other_columns(others, layout.name)
            example = convert(fields) if convert else _example(fields, unknown_keys, matcher.for_encoder)
        except SkipRow as skip:
            report.add("skipped", "row", str(skip), where)
            continue
        except RecursionError:
            raise DataError(f"{where}: the row is nested too deeply") from None
        except DataError as error:
            is_open = isinstance(error, UnknownLayout) and last is None and not matcher.is_chosen
            kind = type(error) if isinstance(error, Unrecognized) else DataError
            raise kind(suggesting(f"{where}: {error}", _option_for(sample, rows) if is_open else "")) from None
        ignore("column", "not part of the layout", () if matcher.for_encoder else others)
        ignore("message key", "not understood", sorted(unknown_keys))
        for cause in () if convert else filter(None, [remark, *_untrained(example)]):
            report.add("kept", "row", cause, where)
        _count(layout, report)
        last = layout, names
        if "text" in example and not (matcher.is_chosen or matcher.for_encoder):
            watcher.add((where, names, values), example["text"])
        yield where, example
    watcher.finish()
    if last is None:
        raise Unrecognized("; ".join([f"{name_of(source)} has no examples", *report.pop_remarks()]))

    report.label_option = report.label_option or sample.option()
    if report.has_labels and not (matcher.has_chosen_input or isinstance(matcher, TrainedColumns)):
        _warn_of_unused_texts(*last, sample, report)


def _example(fields: Mapping[str, Any], unknown_keys: set[str], for_encoder: bool) -> Example:
    """An encoder keeps a row with an empty answer, because that may be a set without labels."""
    if not (for_encoder and "answer" in fields):
        return marking_pair(to_example(fields, unknown_keys), fields)

    if is_blank(fields["question"]):
        raise SkipRow("empty text")

    answer = fields["answer"]
    if isinstance(answer, tuple | set | frozenset):
        answer = as_answer([*answer], "the labels", lists=True)
    stored = "" if is_blank(answer) else stored_number(answer)
    example = to_example({**fields, "answer": "?" if stored == "" else answer}, unknown_keys)
    return marking_pair(example, fields) | {STORED: stored}


def all_rows(source: Source, encoding: str | None, config: str | None, split: str, exclude: Path) -> Iterator[Row]:
    """Yield the cells of a table, whatever the names of its columns."""
    return _rows(source, Sources(AnyColumns({}), Report(), encoding, split), config, exclude)


def _count(layout: Layout, report: Report) -> None:
    report.layouts[layout.name] += 1
    report.has_labels |= layout.has_labels
    if layout.warning:
        report.warn(layout.warning)
    if layout.choices in report.choices or len(report.choices) >= _MAX_IGNORED:
        return

    report.choices[layout.choices] = None
    report.unused_label = report.unused_label or layout.unused_label
    if len(layout.inputs) > 1:
        report.notes[f"the input has the columns {listed(layout.inputs)}"] = None
    report.notes[layout.note] = None


def _option_for(sample: Survey, rows: Iterator[Row]) -> str:
    with contextlib.suppress(DataError):
        for _, names, values in itertools.islice(rows, _SAMPLE_ROWS):
            sample.add(names, values)
    return sample.option()


def _warn_of_unused_texts(layout: Layout, names: Sequence[str], sample: Survey, report: Report) -> None:
    label, used = dict(layout.choices).get("label"), {names[column] for column in layout.columns}
    texts = [name for name in sample.texts() if name in layout.inputs or name not in used]
    if label and (unused := [name for name in texts if name not in used]):
        option = as_option(input_choices([*dict.fromkeys([*texts, *layout.inputs])]) | {"label": label})
        report.warn(f"the model does not see the text in {listed(unused)}. If new rows have it too, pass {option}")


def read_prompts(
    source: Source,
    report: Report,
    *,
    columns: Mapping[str, str] | None = None,
    encoding: str | None = None,
    config: str | None = None,
    split: str = "train",
    trained: Trained | None = None,
) -> Iterator[tuple[str, dict[str, Any], Example | None]]:
    """Yield the location of each row, its columns, and its conversation up to the answer, or None if it has none.

    The arguments are those of :func:`read_examples`. A text file has one row per line.
    """
    matcher = TrainedColumns(InputColumns, columns or {}, trained) if trained else InputColumns(columns or {})
    for where, names, values in _rows(source, Sources(matcher, report, encoding, split), config, None):
        try:
            if all(map(is_blank, values)):
                raise SkipRow("empty question")
            layout = matcher.match(names)
            fields = translate(_fields(layout, names, values)[0])
            prompt = marking_pair(to_prompt(fields), fields) if trained else to_prompt(fields)
            _count(layout, report)
        except SkipRow as skip:
            is_classified = trained is not None and trained.is_classifier
            cause = str(skip).replace("question", "text") if is_classified else str(skip)
            report.add("did not answer", "row", cause, where)
            prompt = None
        except RecursionError:
            raise DataError(f"{where}: the row is nested too deeply") from None
        except DataError as error:
            raise DataError(f"{where}: {error}") from None
        yield where, dict(zip(_distinct(names), values)), prompt


@functools.lru_cache(256)
def _distinct(names: tuple[str, ...]) -> tuple[str, ...]:
    found: list[str] = []
    for name in names:
        found.append(unused_name(name, found))
    return tuple(found)


def unused_name(name: str, taken: Sequence[str]) -> str:
    return next(each for each in (name, *(f"{name}_{n + 2}" for n in range(len(taken)))) if each not in taken)


def _fields(layout: Layout, names: Sequence[str], values: Sequence[Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the values of a row's fields, and those of its other columns."""
    fields = {name: field.read(values) for name, field in layout.fields.items()}
    used = layout.columns
    if "tools" in fields and not re.search(r"^\W*$|^(None|nan)$|name['\"]", str(fields["tools"])):
        del fields["tools"]  # an ordinary column
        used -= {*layout.fields["tools"].columns}
    return fields, {name: values[i] for i, name in enumerate(names) if i not in used}


def is_named(source: Source) -> bool:
    return isinstance(source, (str, os.PathLike))


def name_of(source: Source) -> str:
    return str(source) if is_named(source) else f"the {type(source).__name__}"


def _rows(source: Source, sources: Sources, config: str | None, exclude: Path | None) -> Iterator[Row]:
    split = sources.split
    if not isinstance(source, (str, os.PathLike)):
        return read_rows(source[split] if isinstance(source, Mapping) and split in source else source, sources)
    if name := _BUILTIN_FILES.get(str(source)):
        file = Path(__file__).with_name(name)
        return ((where.replace(str(file), str(source)), *row) for where, *row in sources.file(file))  # type: ignore[misc]
    path = Path(source).expanduser()
    if path.is_dir():
        return sources.folder(path, exclude)
    if path.is_file():
        return sources.file(path)
    if isinstance(source, str) and is_hub_name(source):
        return read_hub(source, config, sources)
    problem = "is not a regular file" if path.exists() else "does not exist"
    raise DataError(f"{source} {problem}. Pass a file, a folder, or a Hub data set as owner/name")


def _check_other_columns(others: Mapping[str, Any], layout: str) -> str | None:
    """Skip a row that its remaining columns make unfit for training. Return a remark if they only raise a doubt."""
    remark = None
    for name, value in others.items():
        key = normalize(name)
        if is_media(key, value):
            raise SkipRow(f"{MEDIA}; remove the column {name!r} to train on the text alone")
        if key in ("label", "kto_tag") and layout != "text" and as_flag(value) is False:
            if str(value).strip().lower() == "false" or key == "kto_tag" or layout == "prompt/completion":
                raise SkipRow(f"{name!r} marks the answer as rejected")
            remark = f"{name!r} is 0; remove such rows if that marks a rejected answer"
        if key.startswith(("chosen", "rejected")) and not is_blank(value):
            remark = f"preference data, of which only {layout} is trained, without any comparison"
    return remark


def _untrained(example: Example) -> Iterator[str]:
    messages = example.get("messages", [])
    if messages and messages[-1]["role"] != "assistant":
        yield "messages after the last assistant turn are not trained on"
    if messages and any(m["role"] == "assistant" and "train" not in m for m in messages[: trained_turns(messages)[0]]):
        yield "an assistant turn before the first user turn is not trained on"
