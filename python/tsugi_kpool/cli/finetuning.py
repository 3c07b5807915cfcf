"""What ``train``, ``chat`` and ``evaluate`` share: their config, and failures as one sentence. Does not import torch."""

import argparse
import dataclasses
import functools
import io
import sys
import tempfile
import traceback
from collections.abc import Callable
from pathlib import Path

from ..data import DataError
from ..finetuning.config import FinetuneConfig
from ..finetuning.disk import is_full_disk
from ..finetuning.errors import FinetuneError, is_out_of_memory
from ..util import system
from .common import CommandError, first_line

Command = Callable[[argparse.Namespace], int]


def config_from(options: argparse.Namespace, file: Path | None = None, **more: str) -> FinetuneConfig:
    """Return the config of the flags that were given, on top of those in a YAML file."""
    names = {field.name for field in dataclasses.fields(FinetuneConfig)}
    given = {name: value for name, value in vars(options).items() if name in names and value is not None}
    try:
        if file:
            return FinetuneConfig.from_yaml(file, **given)
        return FinetuneConfig.from_dict({"data": ""} | given | more)
    except OSError as error:
        raise CommandError(f"--config {file} could not be read: {error.strerror}") from None
    except ValueError as error:
        raise CommandError(str(error)) from None


def explained(command: Command) -> Command:
    """Turn every failure of a command into a ``CommandError``. The traceback of an unforeseen one goes to a file."""

    @functools.wraps(command)
    def run(options: argparse.Namespace) -> int:
        # JSON is always UTF-8, and a terminal may not show every character.
        if isinstance(sys.stdout, io.TextIOWrapper):
            encoding = "utf-8" if getattr(options, "json", False) else None
            sys.stdout.reconfigure(encoding=encoding, errors="backslashreplace")
        try:
            return command(options)
        except (CommandError, BrokenPipeError):
            raise
        except (DataError, FinetuneError) as error:
            raise CommandError(str(error)) from None
        except Exception as error:
            raise CommandError(_describe(error)) from error

    return run


def _describe(error: Exception) -> str:
    if is_out_of_memory(error):
        return "out of memory. Pass --load-in-4bit or --dtype bfloat16, or choose a smaller model"
    if is_full_disk(error):
        return "No space left on device. Free some space, and run the same command again"
    if isinstance(error, OSError) and error.filename:
        if system.is_open_elsewhere(target := Path(str(error.filename2 or error.filename))):
            return f"{target} is open in another program. Close it, and run the same command again"
        return f"{error.strerror}: {error.filename}. Check that path, or choose another folder"
    with tempfile.NamedTemporaryFile("w", encoding="utf-8", prefix="tsugi-kpool-", suffix=".log", delete=False) as file:
        traceback.print_exception(error, file=file)
    return f"{type(error).__name__}: {first_line(error).rstrip('.')}. If the cause is not clear, open an issue with {file.name}"
