"""``predict``: answer new rows with a trained model."""

import contextlib
import dataclasses
import io
import itertools
import os
import sys
from collections.abc import Generator, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from ..data import DataError, Example, Report
from ..data.examples import Source, is_named, name_of, read_prompts, unused_name
from ..data.files.output import SUFFIXES, plain, write_rows
from ..data.files.spreadsheets import PREDICTION
from ..data.rows.formats import FORMATS
from ..data.rows.report import counted
from ..data.rows.targets.column import Target
from ..data.rows.trained import Trained
from ..util import system
from ..util.spool import Spool
from .config import FinetuneConfig
from .console import Console
from .errors import FinetuneError

if TYPE_CHECKING:
    from .models.source import ModelSource
    from .tasks.base import Model, Prediction, Task

#: The fields of ``FinetuneConfig`` that apply.
OPTIONS = (
    "columns", "encoding", "max_length", "dataset_config", "dataset_train_split",
    "chat_template", "load_in_4bit", "dtype", "use_cpu", "trust_remote_code", "base", "thinking",
)  # fmt: skip
Table = list[dict[str, object]]
#: A row's location, its columns, and its conversation if it has one.
_Row = tuple[str, dict[str, object], Example | None]
#: The rows that are in memory at once. Those of similar length share a pass.
_CHUNK = 1024


def predict(
    model: str | os.PathLike[str],
    data: Source,
    out: str | os.PathLike[str] | None = None,
    *,
    max_new_tokens: int = 256,
    verbose: bool = False,
    probabilities: bool = False,
    **options: object,
) -> Table:
    """Answer each row of ``data``, as ``tsugi-kpool predict`` does.

    Args:
        model: The folder or Hub name of an adapter, a merged model or any other model that ``train`` takes.
        data: A file, a folder, a Hub data set, or rows in memory, which may be strings. Rows need no answers.
        out: A .csv, .tsv, .xlsx or .jsonl file for the result.
        max_new_tokens: The most tokens of an answer that is not a label. A longer one ends in " ...".
        verbose: Print the progress.
        probabilities: Add the column ``probability_LABEL`` for each label of an encoder.
        **options: Fields of :class:`FinetuneConfig` for reading the data and loading the model, such as ``columns``
            and ``base``. By default, a row becomes a prompt as it did in training.

    Returns:
        The rows in their order, with their own columns and ``prediction``. A classifier gives only labels that it was
        trained on, and adds its ``confidence``. An encoder may also give a list of labels, or a number, which has no
        confidence. A row without a text has None in both.

    Raises:
        DataError: The data is invalid.
        FinetuneError: The model cannot be loaded, or ``out`` cannot take the result.

    Examples:
        >>> predict("intents", ["My card has not arrived."])
        [{'text': 'My card has not arrived.', 'prediction': 'card_arrival', 'confidence': 0.93}]
    """
    if unknown := sorted(options.keys() - {*OPTIONS}):
        raise TypeError(f"predict() has no option {unknown[0]!r}, expected one of {', '.join(OPTIONS)}")
    if isinstance(max_new_tokens, bool) or not isinstance(max_new_tokens, int) or max_new_tokens < 1:
        raise ValueError(f"max_new_tokens is {max_new_tokens!r}, expected a whole number of at least 1")
    config = FinetuneConfig.from_dict({"model": model, "data": data, **options})
    table = _Table([], [], probabilities)
    _predict(config, table, out, max_new_tokens, Console(verbose))
    return [{name: plain(value) for name, value in row.items()} for row in table]


def predict_to_file(
    config: FinetuneConfig, out: Path, max_new_tokens: int, console: Console, probabilities: bool = False
) -> None:
    """Like :func:`predict`, in memory that does not grow with the rows."""
    with contextlib.closing(Spool[_Row]()) as rows, contextlib.closing(Spool["Prediction | None"]()) as answers:
        _predict(config, _Table(rows, answers, probabilities), out, max_new_tokens, console)


@dataclasses.dataclass
class _Table:
    rows: "list[_Row] | Spool[_Row]"
    #: The answers of the first rows.
    answers: "list[Prediction | None] | Spool[Prediction | None]"
    has_probabilities: bool
    #: The names of the data's columns, and of the new ones.
    names: dict[str, None] = dataclasses.field(default_factory=dict)
    added: tuple[str, ...] = ()
    delimiter: str = ","
    #: How the training data has written its answers.
    target: Target | None = None

    def __iter__(self) -> Iterator[dict[str, object]]:
        for (_, columns, _), answer in zip(self.rows, itertools.chain(self.answers, itertools.repeat(None))):
            values = (answer.answer, answer.confidence, *answer.probabilities) if answer else itertools.repeat(None)
            yield columns | dict(zip(self.added, values))

    def write(self, file: Path) -> None:
        suffix = file.suffix.lower()
        rows = (row | {name: self._cell(row[name], suffix) for name in self.added} for row in self)
        write_rows(file, [*self.names, *self.added], rows, self.delimiter)

    def _cell(self, value: object, suffix: str) -> object:
        """Write labels and numbers as the training data has, where the file has no type for them."""
        if self.target is None or suffix == ".jsonl":
            return value
        if isinstance(value, list):
            return self.target.sets.write(value)

        has_decimal_comma = self.target.numbers.decimal_mark == ","
        return (
            str(value).replace(".", ",")
            if isinstance(value, float) and has_decimal_comma and suffix != ".xlsx"
            else value
        )


def _predict(
    config: FinetuneConfig, table: _Table, out: str | os.PathLike[str] | None, most: int, console: Console
) -> None:
    file = None if out is None else _checked(Path(out).expanduser(), config.data)
    with console.capturing():
        from .models.model import fast_matmuls, find_device, load_for_inference
        from .models.source import open_for_inference
        from .tasks import task_for

        source, report = open_for_inference(config), Report()
        source.fit_conversations(config)
        _read(config, source, table, report, console)
        task = task_for(source, report)
        table.added = tuple(unused_name(name, [*table.names]) for name in _new_columns(task, table.has_probabilities))

        model, description = load_for_inference(task.load(config, find_device(config)), source, config)
        console.say("model", description)
        try:
            with fast_matmuls(), contextlib.closing(_answer(task, model, table, most)) as counts:
                for _ in console.progress(counts, len(table.rows), "answering", int):
                    pass
        except BaseException:
            if file is not None and (count := sum(map(bool, table.answers))):
                table.write(incomplete := file.with_stem(f"{file.stem}-incomplete"))
                console.say("saved", f"the {counted(count, 'answer')} so far in {incomplete}")
            raise
        console.warn(*report.pop_remarks())

    if file is not None:
        _save(table, file)
        console.say("saved", f"{counted(len(table.rows), 'row')} in {file}")


def _new_columns(task: "Task", has_probabilities: bool) -> list[str]:
    has_labels = task.kind not in (None, "numbers")
    if not has_probabilities:
        return [PREDICTION, "confidence"] if has_labels else [PREDICTION]

    if not (has_labels and task.source.is_encoder):
        model = task.source.adapter or task.source.base
        raise FinetuneError(f"--probabilities needs an encoder that predicts labels, which {model} is not")
    return [PREDICTION, "confidence", *(f"probability_{label}" for label in task.labels)]


def _save(table: _Table, file: Path) -> None:
    """Keep the answers even if the user has opened the file while they were computed."""
    if not system.is_open_elsewhere(file):
        table.write(file)
        return

    others = (file.with_stem(f"{file.stem}-{number}") for number in itertools.count(2))
    other = next(each for each in others if not each.exists())
    table.write(other)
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


def _read(config: FinetuneConfig, source: "ModelSource", table: _Table, report: Report, console: Console) -> None:
    """Read all rows first, so that a mistake in the last one costs no answers."""
    trained = source.trained() or Trained()
    if not trained.run_format.reads_tasks:  # that release had no `predict`
        trained = dataclasses.replace(trained, run_format=FORMATS[3])
    rows = read_prompts(
        config.data,
        report,
        columns=config.columns,
        encoding=config.encoding,
        config=config.dataset_config,
        split=config.dataset_train_split,
        trained=trained,
    )
    with contextlib.redirect_stderr(sys.stderr if console.is_printing else io.StringIO()):  # a Hub data set's bars
        for row in console.progress(rows, 0, "reading"):
            table.rows.append(row)
            table.names |= dict.fromkeys(row[1])
    if not table.rows:
        raise DataError(f"{name_of(config.data)} has no rows")

    table.delimiter, table.target = report.delimiter, trained.target
    summary = f"{name_of(config.data)}: {counted(len(table.rows), 'row')} ({', '.join(report.layouts)})"
    console.say("data", "\n".join([summary, *filter(None, report.notes)]))
    console.warn(*report.pop_remarks())


def _answer(task: "Task", model: "Model", table: _Table, most: int) -> Generator[int, None, None]:
    """Add the answers to the table, and yield the numbers of rows as they are done."""
    settings, remaining = task.source.chat_settings(), iter(table.rows)
    while rows := list(itertools.islice(remaining, _CHUNK)):
        asked = [index for index, (_, _, prompt) in enumerate(rows) if prompt]
        prompts = [(where, _as_trained(prompt, settings)) for where, _, prompt in rows if prompt]
        answers: dict[int, Prediction] = {}
        try:
            for position, prediction in task.answer(model, prompts, most):
                answers[asked[position]] = prediction
                yield 1
        finally:
            for index in range(len(rows)):
                table.answers.append(answers.get(index))
        yield len(rows) - len(answers)


def _as_trained(prompt: Example, settings: Mapping[str, object]) -> Example:
    """Add the system prompt and the tools of most training rows, unless the row has its own."""
    messages = prompt["messages"]
    if settings.get("system") and messages[0]["role"] != "system":
        messages = [{"role": "system", "content": settings["system"]}, *messages]
    tools = prompt.get("tools") or settings.get("tools")
    return prompt | {"messages": messages} | ({"tools": tools} if tools else {})
