"""The output folder: which run it belongs to, and the checkpoint from which that run resumes."""

import contextlib
import dataclasses
import datetime
import json
import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from ..data.examples import is_named
from ..data.rows.formats import FORMATS
from ..data.rows.targets.column import PROBLEM_TYPES, Target
from ..data.rows.trained import Trained
from ..util.private_files import private
from ..util.texts import other_setting
from .config import CONFIG_HEADER, RUN_FORMAT, FinetuneConfig
from .dataset import Examples
from .disk import damage_of, staged_in, write_whole
from .errors import FinetuneError

SETTINGS, RUN = "train_settings.json", "elastic_run.json"
CONFIG, RESULTS = "train_config.yaml", "train_results.json"
QUESTIONS = "questions.csv"
#: What was measured on the untrained model.
MEASURED = "train_start.json"
#: Beside an adapter or a merged model: the system prompt and the template's variables that it was trained with.
CHAT_SETTINGS = "chat_settings.json"
#: The key in that file of a model that has learned people's messages.
FROM_DIALOGUE = "from dialogue"
CHAT_TEMPLATE = "chat_template.jinja"
#: Beside a classifier: its ``id2label`` and ``label2id``. If they were in a config.json, transformers would take an
#: adapter's folder for a whole model.
LABELS = "labels.json"

#: The key in the settings of a run with ``--load-in-4bit``, since that option has quantized experts on a CPU too.
_QUANTIZES_EXPERTS = "quantizes experts"
_STATE = "trainer_state.json"
#: The files of a checkpoint from which ``--keep-best`` takes its adapter.
ADAPTER_FILES = (_STATE, "adapter_config.json", "adapter_model.safetensors")
_REQUIRED_FILES = (*ADAPTER_FILES, "optimizer.pt", "scheduler.pt")
#: The further files that a resumed run reads. Which of them exist depends on the ranks, the dtype and the mode.
_OPTIONAL_FILES = ("rng_state*.pth", "scaler.pt", "kpool_state_rank*.pt")
#: A user may delete this file, in order to accept another base model.
_BASE_RECORD = "base_weights.json"
#: The key in a checkpoint's state that lists its optional files. Earlier releases did not write it.
LISTED_FILES = "tsugi_kpool_files"
#: The prefix of a damaged checkpoint that a resumed run has passed over.
DAMAGED = "damaged-"


def checkpoints_in(out: Path) -> Path:
    return out / "checkpoints"


def create(out: Path) -> None:
    if out.exists() and not out.is_dir():
        raise FinetuneError(f"--out {out} is a file, expected a folder")
    out.mkdir(parents=True, exist_ok=True)


@contextlib.contextmanager
def locked(out: Path) -> Iterator[None]:
    from filelock import FileLock, Timeout

    create(out)
    try:
        lock = FileLock(out / ".lock").acquire(timeout=0)
    except Timeout:
        raise FinetuneError(f"--out {out} is in use by another process. Give each worker its own folder") from None
    with lock:
        yield


def delete_run(out: Path) -> None:
    for pattern in ("checkpoint-*", f"{DAMAGED}checkpoint-*"):
        for checkpoint in checkpoints_in(out).glob(pattern):
            shutil.rmtree(checkpoint)
    (checkpoints_in(out) / RUN).unlink(missing_ok=True)
    (out / MEASURED).unlink(missing_ok=True)


def record(out: Path, settings: dict[str, Any]) -> None:
    """Store the settings of a run that has not begun. If it fails, the next may replace an adapter here too."""
    if not has_run(out):
        header = {"format": RUN_FORMAT, "model folder": os.path.abspath(settings.get("model", ""))}
        if settings.get("--load-in-4bit"):
            header[_QUANTIZES_EXPERTS] = True
        _write_settings(out, header | settings | ({"failed": True} if has_model(out) else {}))


def quantizes_experts(settings: Mapping[str, object]) -> bool:
    """Return False for the settings of a run that an earlier release began in 4 bits, but with experts in 16 bits."""
    return _QUANTIZES_EXPERTS in settings or not settings.get("--load-in-4bit")


def settings_in(out: Path) -> dict[str, Any]:
    return read_json(out / SETTINGS)


def _write_settings(out: Path, settings: dict[str, Any]) -> None:
    write_whole(out / SETTINGS, (json.dumps(settings, indent=2) + "\n").encode())


def base_model_folder(adapter: str) -> str | None:
    """Return where the model was when an adapter was trained, which its own config may give as a relative path."""
    return read_json(Path(adapter, SETTINGS)).get("model folder")


def trained_in(folder: Path) -> Trained | None:
    """Return how to read rows for the adapter or merged model in a folder, or None unless ``train`` has written it."""
    run = folder.resolve().parent if folder.resolve().name == "merged" else folder
    settings, of_run = read_json(folder / CHAT_SETTINGS), read_json(run / SETTINGS)
    if not (settings or of_run):
        return None

    number = settings.get("format") or of_run.get("format") or (3 if "longest" in settings else 2)
    if number > RUN_FORMAT:
        raise FinetuneError(f"{folder} is from a newer version of tsugi-kpool (format {number}). Upgrade it")
    chosen = settings.get("columns")
    if "columns" not in settings:
        with contextlib.suppress(OSError, ValueError):
            chosen = FinetuneConfig.from_yaml(run / CONFIG).columns

    run_format = dataclasses.replace(FORMATS[number], reads_splits=True, is_identified_by_tokens=False)
    target = Target.from_dict(settings["target"]) if "target" in settings else None
    return Trained(run_format, chosen or {}, settings.get("layouts", ()), (folder / LABELS).is_file(), target)


def stored_settings(config: FinetuneConfig) -> dict[str, Any]:
    """Return the settings of the run that this config would resume, if there is one."""
    out = Path(config.out)
    return read_json(out / SETTINGS) if not config.overwrite and has_run(out) else {}


def with_run_format(config: FinetuneConfig) -> FinetuneConfig:
    """Give a config the format of the run that it would resume. Format 1 has no such key."""
    stored = stored_settings(config)
    found = stored.get("format", 1) if stored else config.run_format or RUN_FORMAT
    return dataclasses.replace(config, run_format=min(found, RUN_FORMAT))


def began_at(out: Path) -> datetime.datetime:
    return datetime.datetime.fromtimestamp((out / SETTINGS).stat().st_mtime)


def note_failure(out: Path) -> None:
    """Mark the adapter as that of a failed run. Without a checkpoint, the next run may replace it."""
    if not has_run(out):
        _write_settings(out, settings_in(out) | {"failed": True})


def note_success(out: Path) -> None:
    settings = settings_in(out)
    if settings.pop("failed", False):
        _write_settings(out, settings)


def write_config(config: FinetuneConfig, examples: Examples, held_out: Examples | None, as_table: bool = False) -> None:
    """Write the config that repeats the run from any directory. Rows that came from memory are saved beside it.

    People's messages are never saved, so the config lacks those.
    """
    import yaml

    values = {field.name: getattr(config, field.name) for field in dataclasses.fields(config)}
    # The coordinator's address contains its key, and the others should not happen again unasked.
    omitted = {"coordinator", "overwrite", "push_to_hub", "hub_public"}
    sources = {"data": examples, **({"eval_data": held_out} if held_out else {})}
    in_memory = {name: rows for name, rows in sources.items() if not is_named(values[name])}
    if any(rows.report.is_private for rows in sources.values()):
        for name, rows in in_memory.items():
            values[name] = None if rows.report.is_private else _save_rows(rows, Path(config.out), name, None)
        omitted |= {name for name in in_memory if values[name] is None}
    elif in_memory:
        as_table = as_table and not (held_out and held_out.table_columns() is None)
        values["columns"] = examples.table_columns() if as_table else None
        values["assistant"] = None
        if examples.target:  # the saved answers have lost their units and separators
            values["problem_type"] = PROBLEM_TYPES[examples.target.kind]
        for name, rows in sources.items():
            values[name] = _save_rows(rows, Path(config.out), name, values["columns"])

    for name in ("model", "base", "data", "out", "eval_data", "chat_template", "diagnostics_dir"):
        if values[name] and os.path.exists(path := os.path.expanduser(values[name])):
            values[name] = os.path.abspath(path)
    kept = {name: value for name, value in values.items() if name not in omitted}
    text = yaml.safe_dump(json.loads(json.dumps(kept)), sort_keys=False, allow_unicode=True)
    write_whole(Path(config.out, CONFIG), f"{CONFIG_HEADER}\n{text}".encode())


def _save_rows(rows: Examples, out: Path, name: str, columns: Mapping[str, str] | None) -> Path:
    path = private(out / f"train_{name}.jsonl")
    with path.open("w", encoding="utf-8", newline="\n") as file:
        if columns:
            rows.write_table(file, columns)
        else:
            rows.write_json_lines(file)
    return path


def has_run(out: Path) -> bool:
    """Return whether a run has saved its progress here. A damaged checkpoint counts, so that none restarts unasked."""
    was_saved = any(not is_unfinished(checkpoint) for checkpoint in numbered_checkpoints(out))
    return was_saved or bool(last_checkpoint(out)[1] or noted_run(out)[0])


def has_model(out: Path) -> bool:
    return (out / "adapter_config.json").exists() or (out / "config.json").exists()


def conflict(out: Path, settings: dict[str, Any]) -> str | None:
    """Describe what the folder holds of a run with other settings, if anything."""
    stored = read_json(out / SETTINGS)
    if not has_run(out):
        return "already holds an adapter or a model" if has_model(out) and not stored.get("failed") else None
    if stored.get("format", 1) > RUN_FORMAT:
        return f"holds a run of a newer version of tsugi-kpool (format {stored['format']})"
    # A model's folder may be spelled differently, or the command may run in another directory.
    folders = os.path.abspath(stored.get("model", "")), stored.get("model folder")
    settings = {name: value for name, value in settings.items() if name != "format"}
    is_same_model = os.path.abspath(settings.get("model", "")) in folders
    other = other_setting(
        stored, {name: value for name, value in settings.items() if name != "model" or not is_same_model}
    )
    return other and f"holds a run with {other}"


def numbered_checkpoints(out: Path) -> dict[Path, int]:
    """Return the folders of all checkpoints, whole or not, with the steps in their names. The newest is last."""
    folders = [each for each in checkpoints_in(out).glob("checkpoint-*") if each.is_dir()]
    numbers = {each: each.name.removeprefix("checkpoint-") for each in folders}
    steps = {each: int(number) for each, number in numbers.items() if number.isdecimal()}
    return dict(sorted(steps.items(), key=lambda item: item[1]))


def optional_files(checkpoint: Path) -> list[str]:
    return sorted(file.name for pattern in _OPTIONAL_FILES for file in checkpoint.glob(pattern))


def damaged_files(checkpoint: Path, names: Sequence[str] | None = None) -> dict[str, str]:
    """Return what is wrong with each of these files, or by default with those that a resumed run needs."""
    if names is None:
        listed = read_json(checkpoint / _STATE).get("stateful_callbacks", {}).get(LISTED_FILES, [])
        names = [*_REQUIRED_FILES, *sorted({*listed, *optional_files(checkpoint)})]
        names += [file.name for file in checkpoint.glob(_BASE_RECORD)]
    return {name: problem for name in names if (problem := damage_of(checkpoint / name))}


def is_unfinished(checkpoint: Path) -> bool:
    """Return whether it was never whole. The ranks write their optional files first, and the state file moves last."""
    if (checkpoint / _STATE).exists():
        return False
    return bool(staged_in(checkpoint)) or not any((checkpoint / name).exists() for name in _REQUIRED_FILES)


def complete_checkpoints(out: Path, names: Sequence[str] | None = None) -> dict[Path, int]:
    """Return the checkpoints that can be resumed, or that have these files, with their steps. The newest is last."""
    whole = [each for each in checkpoints_in(out).glob("checkpoint-*") if not damaged_files(each, names)]
    steps = {each: step for each in whole if (step := read_json(each / _STATE).get("global_step"))}
    return dict(sorted(steps.items(), key=lambda item: item[1]))


def last_checkpoint(out: Path) -> tuple[Path | None, int]:
    """Return the newest complete checkpoint and its step.

    If there is none, return the newest that has its adapter. That is enough for a run without further steps.
    """
    found = complete_checkpoints(out) or complete_checkpoints(out, ADAPTER_FILES)
    return next(reversed(found.items()), (None, 0))


def best_checkpoint(out: Path) -> Path | None:
    """Return the checkpoint that the newest one names as the best, if this folder has it. It may be damaged."""
    newest, _ = last_checkpoint(out)
    if newest is None:
        return None

    step = read_json(newest / _STATE).get("best_global_step")
    best = newest.with_name(f"checkpoint-{step}")
    return None if is_unfinished(best) else best


def note_run(out: Path, run_id: str, result_steps: int = 0) -> None:
    """Record the elastic run that this worker has joined, because it may be killed before its first checkpoint.

    Args:
        result_steps: The length of the run, once its store is known to hold the result.
    """
    write_whole(checkpoints_in(out) / RUN, (json.dumps({"id": run_id, "result": result_steps}) + "\n").encode())


def noted_run(out: Path) -> tuple[str | None, int]:
    """Return what :func:`note_run` has recorded."""
    noted = read_json(checkpoints_in(out) / RUN)
    return noted.get("id"), noted.get("result", 0)


def read_json(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_bytes()))
    except (OSError, ValueError, TypeError):
        return {}
