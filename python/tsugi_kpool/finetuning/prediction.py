"""``predict``: answer new rows with a trained model."""

import contextlib
import io
import itertools
import json
import os
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from ..data import DataError, Example, Report
from ..data.examples import Source, is_named, name_of, read_prompts, unused_name
from ..data.json_files import Number
from ..data.report import counted
from ..data.spreadsheets import PREDICTION, write_csv, write_workbook
from ..util import system
from .config import FinetuneConfig
from .console import Console
from .errors import FinetuneError

if TYPE_CHECKING:
    from .models.source import ModelSource
    from .tasks.base import Prediction

SUFFIXES = (".csv", ".tsv", ".xlsx", ".jsonl")
#: The fields of ``FinetuneConfig`` that apply.
OPTIONS = (
    "columns", "encoding", "max_length", "dataset_config", "dataset_train_split",
    "chat_template", "load_in_4bit", "dtype", "use_cpu", "trust_remote_code",
)  # fmt: skip
Table = list[dict[str, object]]
#: A row's location, its columns, and its conversation if it has one.
_Row = tuple[str, dict[str, object], Example | None]


def predict(
    model: str | os.PathLike[str],
    data: Source,
    out: str | os.PathLike[str] | None = None,
    *,
    max_new_tokens: int = 256,
    verbose: bool = False,
    **options: object,
) -> Table:
    """Answer each row of ``data``, as ``tsugi-kpool predict`` does.

    Args:
        model: The folder or Hub name of an adapter, a merged model or any other model that ``train`` takes.
        data: A file, a folder, a Hub data set, or rows in memory, which may be strings. Rows need no answers.
        out: A .csv, .tsv, .xlsx or .jsonl file for the result.
        max_new_tokens: The most tokens of an answer that is not a label. A longer one ends in " ...".
        verbose: Print the progress.
        **options: Fields of :class:`FinetuneConfig` for reading the data and loading the model, such as ``columns``.
            By default, a row becomes a prompt as it did in training.

    Returns:
        The rows in their order, with their own columns and ``prediction``. A classifier gives only labels that it was
        trained on, and adds its ``confidence``. A row without a text has None in both.

    Raises:
        DataError: The data is invalid.
        FinetuneError: The model cannot be loaded, or ``out`` cannot take the result.

    Example:
        >>> predict("intents", ["My card has not arrived."])
        [{'text': 'My card has not arrived.', 'prediction': 'card_arrival', 'confidence': 0.93}]
    """
    if unknown := sorted(options.keys() - {*OPTIONS}):
        raise TypeError(f"predict() has no option {unknown[0]!r}, expected one of {', '.join(OPTIONS)}")
    if isinstance(max_new_tokens, bool) or not isinstance(max_new_tokens, int) or max_new_tokens < 1:
        raise ValueError(f"max_new_tokens is {max_new_tokens!r}, expected a whole number of at least 1")
    config = FinetuneConfig.from_dict({"model": model, "data": data, **options})
    file = None if out is None else _checked(Path(out).expanduser(), data)

    console = Console(verbose)
    with console.capturing():
        from .models.source import open_model

        source = open_model(config)
        with contextlib.redirect_stderr(sys.stderr if verbose else io.StringIO()):  # a Hub data set's progress bars
            rows = _read(config, source.chat_settings().get("columns"), report := Report())
        console.say("data", f"{name_of(data)}: {counted(len(rows), 'row')} ({', '.join(report.layouts)})")

        answers: dict[int, Prediction] = {}
        try:
            for index, prediction in _answer(config, source, rows, max_new_tokens, report, console):
                answers[index] = prediction
        except BaseException:
            if answers and file is not None:
                incomplete = file.with_stem(f"{file.stem}-incomplete")
                _write(_table(rows, answers, source), incomplete)
                console.say("saved", f"the {counted(len(answers), 'answer')} so far in {incomplete}")
            raise
        table = _table(rows, answers, source)
    if file is not None:
        _save(table, file)
        console.say("saved", f"{counted(len(table), 'row')} in {file}")
    return table


def _save(table: Table, file: Path) -> None:
    """Keep the answers even if the user has opened the file while they were computed."""
    if not system.is_open_elsewhere(file):
        _write(table, file)
        return

    others = (file.with_stem(f"{file.stem}-{number}") for number in itertools.count(2))
    other = next(each for each in others if not each.exists())
    _write(table, other)
    raise FinetuneError(f"--out {file} is open in another program, so the answers are in {other}")


def _checked(file: Path, data: Source) -> Path:
    """Refuse a file that cannot be written, before any row is answered."""
    if file.suffix.lower() not in SUFFIXES:
        raise FinetuneError(f"--out {file} must end in {', '.join(SUFFIXES)}")
    if is_named(data) and file.resolve() == Path(str(data)).expanduser().resolve():
        raise FinetuneError(f"--out {file} is the data itself. Choose another file")
    if file.is_dir() or not os.access(file.parent, os.W_OK):
        raise FinetuneError(f"--out {file} cannot be written. Choose a file in a folder that exists")
    if system.is_open_elsewhere(file):
        raise FinetuneError(f"--out {file} is open in another program. Close it, or choose another file")
    return file


def _read(config: FinetuneConfig, trained: Mapping[str, str] | None, report: Report) -> list[_Row]:
    """Read the rows with the columns that the user names, or else with those of training if the rows have them."""
    data = config.data
    data = list(data) if isinstance(data, Iterator) else data

    def read(columns: Mapping[str, str] | None) -> list[_Row]:
        inputs = {field: name for field, name in (columns or {}).items() if field not in ("answer", "reasoning")}
        split, subset = config.dataset_train_split, config.dataset_config
        return list(read_prompts(data, report, columns=inputs, encoding=config.encoding, config=subset, split=split))

    try:
        rows = read(config.columns or trained)
    except DataError:
        # Without its format string, a prompt would silently differ from those of training.
        if config.columns or not trained or any("{" in name for name in trained.values()):
            raise
        rows = read(None)
    if not rows:
        raise DataError(f"{name_of(data)} has no rows")
    return rows


def _answer(
    config: FinetuneConfig, source: "ModelSource", rows: list[_Row], most: int, report: Report, console: Console
) -> Iterator[tuple[int, "Prediction"]]:
    """Yield the index of each row that gets an answer, and that answer."""
    from .models.model import fast_matmuls, find_device, load_for_inference
    from .tasks import task_for

    source.fit_conversations(config)
    task = task_for(source, report)
    model, description = load_for_inference(task.load(config, find_device(config)), source, config)
    console.say("model", description)

    settings = source.chat_settings()
    asked = [index for index, (_, _, prompt) in enumerate(rows) if prompt]
    prompts = [(where, _as_trained(prompt, settings)) for where, _, prompt in rows if prompt]
    with fast_matmuls():
        for position, prediction in console.progress(task.answer(model, prompts, most), len(prompts), "answering"):
            yield asked[position], prediction
    console.warn(*report.pop_remarks())


def _table(rows: list[_Row], answers: Mapping[int, "Prediction"], source: "ModelSource") -> Table:
    is_classifier = source.is_encoder or bool(source.labels())
    taken = list(dict.fromkeys(name for _, columns, _ in rows for name in columns))
    names = [unused_name(name, taken) for name in (PREDICTION, "confidence")[: 1 + is_classifier]]
    return [
        {name: _plain(value) for name, value in columns.items()} | dict(zip(names, answers.get(index, (None, None))))
        for index, (_, columns, _) in enumerate(rows)
    ]


def _as_trained(prompt: Example, settings: Mapping[str, object]) -> Example:
    """Add the system prompt and the tools of most training rows, unless the row has its own."""
    messages = prompt["messages"]
    if settings.get("system") and messages[0]["role"] != "system":
        messages = [{"role": "system", "content": settings["system"]}, *messages]
    tools = prompt.get("tools") or settings.get("tools")
    return {"messages": messages} | ({"tools": tools} if tools else {})


def _plain(value: object) -> object:
    """Return a value in Python's own types."""
    if isinstance(value, dict):
        return {key: _plain(item) for key, item in value.items()}
    if isinstance(value, list):
        return [*map(_plain, value)]
    if isinstance(value, Number):
        return json.loads(value)
    return str(value) if isinstance(value, str) else value


def _write(table: Table, file: Path) -> None:
    partial, suffix = file.with_name(f".{file.name}.partial"), file.suffix.lower()
    names = list(dict.fromkeys(name for row in table for name in row))
    cells = [[*map(_cell, names)], *([_cell(row.get(name)) for name in names] for row in table)]
    try:
        if suffix == ".jsonl":
            lines = (json.dumps(row, ensure_ascii=False, default=str) + "\n" for row in table)
            with partial.open("w", encoding="utf-8", errors="backslashreplace", newline="") as text:
                text.writelines(lines)
        elif suffix == ".xlsx":
            write_workbook(partial, cells)
        else:
            write_csv(partial, cells, "\t" if suffix == ".tsv" else ",")
        system.replace(partial, file)
    finally:
        partial.unlink(missing_ok=True)


def _cell(value: object) -> object:
    if isinstance(value, dict | list):
        return json.dumps(value, ensure_ascii=False, default=str)
    if isinstance(value, float) and value != value:  # pandas' missing value
        return None
    return value if isinstance(value, str | int | float | None) else str(value)
