"""Write a config as the command that runs it."""

import dataclasses
from collections.abc import Mapping

from ...data.examples import is_named
from ...util import shell
from ..config import RUN_FORMAT, FinetuneConfig, flag_of


def how_to_run(config: FinetuneConfig, earlier: FinetuneConfig) -> str:
    """Return the whole command, or for rows from memory the arguments that differ from the ``earlier`` config."""
    if not all(rows is None or is_named(rows) for rows in (config.data, config.eval_data)):
        return ", ".join(f"{name}={value!r}" for name, value in _changes(config, earlier).items())

    words = ["tsugi-kpool", "train", config.model, str(config.data)]
    for name, value in _changes(config, FinetuneConfig(config.model, config.data, run_format=RUN_FORMAT)).items():
        words += _flags(flag_of(name), "ADDRESS" if name == "coordinator" else value)  # which contains its key
    return shell.join(words)


def _changes(config: FinetuneConfig, earlier: FinetuneConfig) -> dict[str, object]:
    changes = {}
    for field in dataclasses.fields(config):
        new, old = getattr(config, field.name), getattr(earlier, field.name)
        if new is not old and new is not None and (type(new) is not type(old) or new != old):
            changes[field.name] = new
    return changes


def _flags(flag: str, value: object) -> list[str]:
    if isinstance(value, Mapping):
        return [word for key, name in value.items() for word in (flag, f"{key}={name}")]
    if isinstance(value, tuple):
        return [flag, *value]
    return [flag] if value is True else [flag, str(value)]
