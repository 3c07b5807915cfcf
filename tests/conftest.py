"""Shared fixtures and pytest hooks."""

from __future__ import annotations

import gc
import multiprocessing
import os
import random
from collections.abc import Iterator

import pytest
import torch

from support.plain_peft import PlainPeft

# Ranks fork from one server that preloads these modules, which saves each rank 10 s of imports. PEFT imports bitsandbytes
# when it creates its first layer.
multiprocessing.set_forkserver_preload(
    [
        "torch._dynamo",
        "peft",
        "bitsandbytes",
        "transformers.models.llama.modeling_llama",
        "tsugi_kpool.sideband",
    ]
)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run files with long tests first, so that a parallel run does not end on one."""
    long = {item.path for item in items if item.get_closest_marker("long")}
    items.sort(key=lambda item: item.path not in long)


def pytest_collection_finish() -> None:
    """Freeze the imported objects. Trainer runs the garbage collector on exit, which would take longer than most tests."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="session", autouse=True)
def state_home(tmp_path_factory) -> None:
    """Keep the runs of coordinators out of the user's state directory."""
    os.environ["XDG_STATE_HOME"] = str(tmp_path_factory.mktemp("state"))


@pytest.fixture(scope="session")
def plain(tmp_path_factory) -> Iterator[PlainPeft]:
    """A process with stock PEFT, shared because its imports take longer than most tests."""
    os.environ.setdefault("HF_HUB_OFFLINE", "1")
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
def precision():
    """Sets torch's float32 matmul precision for one test."""
    yield torch.set_float32_matmul_precision
    torch.set_float32_matmul_precision("highest")
