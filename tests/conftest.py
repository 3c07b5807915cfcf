"""Shared fixtures and pytest hooks."""

from __future__ import annotations

import gc
import multiprocessing
import os
import random
import socket
from collections.abc import Iterator

import pytest
import torch

from support import forked, sampling
from support.plain_peft import PlainPeft

if forked.CONTEXT.get_start_method() == "forkserver":
    multiprocessing.set_forkserver_preload(forked.PRELOADED)
# Inductor would try each instruction set in a new process, which takes longer than the compilations of all tests.
os.environ.setdefault("TORCHINDUCTOR_VEC_ISA_OK", "1")
gc.disable()  # until all test modules are imported


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Sample the sweeps. Run files with long tests first, so that a parallel run does not end on one."""
    omitted = sampling.omitted(items)
    config.hook.pytest_deselected(items=list(omitted))
    items[:] = [item for item in items if item not in omitted]

    long = {item.path for item in items if item.get_closest_marker("long")}
    items.sort(key=lambda item: item.path not in long)


def pytest_collection_finish() -> None:
    """Freeze the imported objects. Trainer runs the garbage collector on exit, which would take longer than most tests."""
    gc.freeze()
    gc.enable()


@pytest.fixture(scope="session", autouse=True)
def state_home(tmp_path_factory) -> None:
    """Keep the runs of coordinators out of the user's state directory."""
    os.environ["XDG_STATE_HOME"] = str(tmp_path_factory.mktemp("state"))


@pytest.fixture(scope="session", autouse=True)
def no_ollama_server() -> Iterator[None]:
    """Keep the tests away from the user's Ollama. This port is reserved, and refuses connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        os.environ["OLLAMA_HOST"] = f"127.0.0.1:{reserved.getsockname()[1]}"
        yield


@pytest.fixture(scope="session")
def plain(tmp_path_factory) -> Iterator[PlainPeft]:
    """A process with stock PEFT, shared because its imports take longer than most tests."""
    process = PlainPeft(tmp_path_factory.mktemp("plain"))
    yield process
    process.close()


# Seed setup and call separately, so that a test depends neither on test order nor on who creates a shared fixture.


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    _seed(0)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_call() -> None:
    _seed(1)


def _seed(seed: int) -> None:
    random.seed(seed)
    torch.manual_seed(seed)


@pytest.fixture
def brief_report(request, monkeypatch) -> None:
    """Shorten the parts of ``finetune``'s report that would take longer than a test's training.

    It generates one wrong answer instead of eight, and short replies to unrelated questions. Its plot is empty unless
    the test is marked ``plots``.
    """
    monkeypatch.setattr("tsugi_kpool.finetuning.scoring.unrelated._REPLY_TOKENS", 4)
    monkeypatch.setattr("tsugi_kpool.finetuning.training.report._GENERATED", 1)
    if not request.node.get_closest_marker("plots"):
        monkeypatch.setattr(
            "tsugi_kpool.finetuning.training.report.plot_loss", lambda _history, _title, path: path.touch()
        )


@pytest.fixture
def precision():
    """Sets torch's float32 matmul precision for one test."""
    yield torch.set_float32_matmul_precision
    torch.set_float32_matmul_precision("highest")
