"""``finetune``: check the data, and only then import torch and load the model."""

from __future__ import annotations

import contextlib
import importlib.util
import io
import os
import sys
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from ..util.launchers import size_variable
from .config import FinetuneConfig
from .console import Console
from .errors import FinetuneError
from .folder import with_run_format
from .reading import read_data
from .result import FinetuneResult

if TYPE_CHECKING:
    from transformers import TrainerCallback

    from ..sync.config import SyncConfig


def finetune(
    config: FinetuneConfig | Mapping[str, Any] | str | os.PathLike[str],
    *,
    callbacks: Iterable[Any] | None = None,
    sync: SyncConfig | None = None,
    verbose: bool = False,
) -> FinetuneResult:
    """Train a LoRA adapter as ``tsugi-kpool train`` does, or resume the run in ``config.out``.

    Args:
        config: The settings, or their fields as a dict, or the path of a YAML file. ``data`` and ``eval_data`` may also be
            a ``datasets.Dataset`` or a list of rows.
        callbacks: Instances of transformers' ``TrainerCallback``.
        sync: The settings of local SGD on several machines. The fields of ``config`` with the same names override them.
        verbose: Print the progress and the results.

    Raises:
        DataError: The data is invalid, or the chat template cannot express it.
        FinetuneError: The model cannot be loaded, the folder holds another run, or training failed. What was trained
            until then is saved.
        KeyboardInterrupt: Ctrl-C, SIGTERM or SIGHUP stopped the run after a checkpoint.

    Examples:
        >>> rows = [{"question": "When are you open?", "answer": "From 9 to 5."}]
        >>> result = finetune(FinetuneConfig("HuggingFaceTB/SmolLM2-135M-Instruct", rows, out="my-adapter"))
        >>> result.reproduced, result.answers
        (1, 1)
    """
    if isinstance(config, (str, os.PathLike)):
        config = FinetuneConfig.from_yaml(config)
    elif isinstance(config, Mapping):
        config = FinetuneConfig.from_dict(config)
    elif not isinstance(config, FinetuneConfig):
        raise TypeError(f"config is {config!r}, expected a FinetuneConfig, a dict or the path of a YAML file")

    console = Console(verbose)
    with console.ending_phases(), contextlib.ExitStack() as stack:
        # The stored run decides how the data is read, and another machine may have it.
        if "LOCAL_RANK" in os.environ or size_variable():
            with console.capturing():
                from .training.launch import joined

                config = stack.enter_context(joined(config, console))
        return _read_and_run(with_run_format(config), list(callbacks or ()), sync, console)


def _read_and_run(
    config: FinetuneConfig, callbacks: list[TrainerCallback], sync: SyncConfig | None, console: Console
) -> FinetuneResult:
    with contextlib.redirect_stderr(sys.stderr if console.is_verbose else io.StringIO()):  # the Hub's progress bars
        examples, held_out = read_data(config, console)
    needed = {"matplotlib": "matplotlib", "sklearn": "scikit-learn", "yaml": "pyyaml"}
    needed |= {"bitsandbytes": "bitsandbytes"} if config.load_in_4bit else {}
    if missing := [package for module, package in needed.items() if importlib.util.find_spec(module) is None]:
        raise FinetuneError(f"{' and '.join(missing)} must be installed: pip install {' '.join(missing)}")
    with console.capturing():
        from .run import run

        result = run(config, examples, held_out, callbacks, sync, console)
    result.warnings = console.warnings
    return result
