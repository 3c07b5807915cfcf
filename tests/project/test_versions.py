"""Pools work on the oldest supported PEFT. `make test-matrix` covers other versions of torch, Python and transformers."""

from __future__ import annotations

import importlib.metadata
import sys

import matrix
import pytest

pytestmark = pytest.mark.long("installs an older PEFT and runs the pool tests on it")


def test_pool_on_oldest_peft():
    package = next(iter(matrix.OLDER))
    folder = matrix.ROOT / "build" / package.replace("==", "-")
    assert package.partition("==")[2] != importlib.metadata.version("peft")
    # This test needs a model that newer PEFT versions refuse to build.
    inside = "tests/pool/test_pool_experts.py::test_export_rejects_module_inside_adapted_block"
    tests = ["tests/pool/test_pool.py", "tests/pool/test_config.py", inside]
    matrix.run_on(sys.executable, folder, package, tests, matrix.ROOT / "python")
