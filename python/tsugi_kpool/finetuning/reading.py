"""Read the data of a run. For an encoder, first find out which of its columns that model gets."""

import contextlib
import dataclasses
import itertools
import re
from collections.abc import Iterator
from pathlib import Path

from ..data import DataError, Report
from ..data.dialogue import UnknownSpeaker
from ..data.examples import Source, all_rows, examples_of, name_of
from ..data.files.sources import Sources, is_hub_name
from ..data.rows.columns import Columns
from ..data.rows.fields import as_option
from ..data.rows.formats import FORMATS
from ..data.rows.report import Unrecognized
from ..data.rows.targets.answers import TargetColumn
from ..data.rows.targets.column import KINDS
from ..data.rows.targets.survey import Survey
from ..data.rows.trained import Trained
from .config import RUN_FORMAT, FinetuneConfig
from .console import Console
from .dataset import Examples
from .errors import FinetuneError

#: The rows from which the columns are chosen, and those that show whether their names decide.
_SURVEYED_ROWS, _TRIED_ROWS = 2000, 20
#: A config that has one of these is not an encoder's.
_CAUSAL_CLASSES = (b"CausalLM", b"LMHeadModel", b"ConditionalGeneration")


class UnfitData(DataError, FinetuneError):
    """An encoder cannot learn these rows. Programs may catch it as either class."""


def read_data(config: FinetuneConfig, console: Console, opens_model: bool = True) -> tuple[Examples, Examples | None]:
    """Return the examples of ``data`` and of ``eval_data``. Without the model, they are those of a language model."""
    try:
        column = _target_column_for(config, console) if opens_model else None
    except FinetuneError:
        read_data(config, console, opens_model=False)  # a mistake in the data is reported first
        raise

    if column is None:
        examples = Examples(config.data, config.dataset_train_split, config, console)
    else:
        examples = _read_for_encoder(config, column, console)
    if config.eval_data is None or (isinstance(config.eval_data, str) and not config.eval_data):
        return examples, None

    is_classifier = examples.report.has_labels and examples.format.reads_text_pairs and not examples.texts
    trained = None
    if is_classifier or examples.target:
        trained = Trained(examples.format, layouts=examples.layouts, is_classifier=True, target=examples.target)
    return examples, _read_held_out(config.eval_data, config, console, trained)


def _read_held_out(source: Source, config: FinetuneConfig, console: Console, trained: Trained | None) -> Examples:
    """The held-out rows of a dialogue may be written in a usual layout."""
    if config.assistant is not None:
        if isinstance(source, Iterator):
            source = list(source)
        with contextlib.suppress(UnknownSpeaker, Unrecognized):
            return Examples(source, config.dataset_test_split, config, console, trained)
        config = dataclasses.replace(config, assistant=None, columns=None)
    return Examples(source, config.dataset_test_split, config, console, trained)


def _read_for_encoder(config: FinetuneConfig, column: TargetColumn, console: Console) -> Examples:
    try:
        found = _with_found_columns(config, console)
        return Examples(found.data, config.dataset_train_split, found, console, column=column)
    except DataError as error:
        raise UnfitData(str(error)) from None


def can_read_again(config: FinetuneConfig) -> bool:
    return not any(isinstance(rows, Iterator) for rows in (config.data, config.eval_data))


def _target_column_for(config: FinetuneConfig, console: Console) -> TargetColumn | None:
    """Return None for a language model, and for the run or the adapter of a release that read answers differently."""
    if not (FORMATS[config.run_format or RUN_FORMAT].reads_targets and _may_be_encoder(config.base or config.model)):
        return None

    with console.capturing():
        from .models.source import open_model

        source = open_model(config)
        trained = source.trained() if source.adapter else None

    if not source.is_encoder or (trained and trained.target is None):
        return None
    for flag, is_given in {"--goal answer": config.goal == "answer", "--assistant": config.assistant}.items():
        if is_given:
            raise FinetuneError(f"{flag} is for causal language models, but {source.base} is an encoder")
    kind, like = KINDS.get(config.problem_type or ""), trained.target if trained else None
    return TargetColumn(kind, like, checks_labels=config.goal != "memorize")


def _may_be_encoder(model: str) -> bool:
    """Opening a model takes seconds of imports, for which a mistake in the data should not have to wait."""
    folder = Path(model).expanduser()
    if folder.is_dir():
        file = folder / "config.json"
        return _is_not_causal(file) if file.exists() else (folder / "labels.json").exists()
    if not is_hub_name(model):
        return re.fullmatch(r"\w+(-\w+)+", model) is not None  # an old name such as bert-base-uncased

    from huggingface_hub import try_to_load_from_cache

    with contextlib.suppress(OSError, ValueError):
        cached = try_to_load_from_cache(model, "config.json")
        return not isinstance(cached, str) or _is_not_causal(Path(cached))
    return False


def _is_not_causal(config_file: Path) -> bool:
    content = config_file.read_bytes()
    return not any(name in content for name in _CAUSAL_CLASSES)


def _with_found_columns(config: FinetuneConfig, console: Console) -> FinetuneConfig:
    """Complete ``--columns`` from the values of the table, unless the user or the names of its columns decide."""
    chosen = config.columns or {}
    if "messages" in chosen or (chosen.keys() & {"text", "question"} and chosen.keys() & {"label", "answer"}):
        return config

    surveyed = config
    if isinstance(config.data, Iterator):
        start = [*itertools.islice(config.data, _SURVEYED_ROWS)]
        surveyed = dataclasses.replace(config, data=start)
        config = dataclasses.replace(config, data=itertools.chain(start, config.data))
    if _has_answers(surveyed):
        return config

    survey = Survey(_SURVEYED_ROWS)
    rows = all_rows(surveyed.data, config.encoding, config.dataset_config, config.dataset_train_split, Path(config.out))
    for where, names, values in console.progress(rows, 0, "reading"):
        survey.add(names, values, where)
    columns = survey.choose(name_of(config.data), chosen, KINDS.get(config.problem_type or ""))
    console.say("columns", f"found by their values: {as_option(columns)}", wrap=False)
    return dataclasses.replace(config, columns=columns)


def _has_answers(config: FinetuneConfig) -> bool:
    columns = Columns(config.columns or {}, for_encoder=True)
    sources = Sources(columns, Report(), config.encoding, config.dataset_train_split)
    examples = examples_of(config.data, sources, config.dataset_config, Path(config.out), None)
    try:
        return any("messages" in example for _, example in itertools.islice(examples, _TRIED_ROWS))
    except DataError:
        return False
