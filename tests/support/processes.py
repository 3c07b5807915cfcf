"""Real processes for the elastic benchmarks, forked from one parent that has imported torch. Linux only."""

from __future__ import annotations

import multiprocessing
import os
from collections.abc import Callable
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import torch

from support.forked import PRELOADED

KEY = bytes(range(32))


def preload(module: str) -> None:
    """Import ``module`` once for all processes. Call it before the first :func:`fork`."""
    multiprocessing.set_forkserver_preload([*PRELOADED, module, "tsugi_kpool.cli.coordinator"])


def fork(output: Path, function: Callable[..., object], *arguments: Any, **environment: str) -> BaseProcess:
    """Call ``function`` in a new process whose output is appended to the file ``output``."""
    context = multiprocessing.get_context("forkserver")
    process = context.Process(target=_run, args=(output, environment, function, arguments), daemon=True)
    process.start()
    return process


def _run(output: Path, environment: dict[str, str], function: Callable[..., object], arguments: tuple) -> None:
    with output.open("a") as stream:
        for descriptor in (1, 2):
            os.dup2(stream.fileno(), descriptor)
    os.environ.update(environment)
    torch.set_num_threads(1)
    function(*arguments)


def kill(*processes: BaseProcess | None) -> None:
    alive = [process for process in processes if process is not None and process.is_alive()]
    for process in alive:
        process.kill()
    for process in alive:
        process.join()


def coordinator_arguments(folder: Path, *arguments: object) -> list[str]:
    """Return the arguments of ``tsugi-kpool`` for a coordinator whose key file is in ``folder``."""
    (key := folder / "key").touch(0o600)
    key.write_text(KEY.hex())
    return ["coordinator", "--key-file", str(key), *map(str, arguments)]
