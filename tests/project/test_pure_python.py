"""The pure Python wheel, used outside the checkout and without the modules and functions that Windows and macOS lack."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
import torch

import tsugi_kpool
from installed import coordinator
from tsugi_kpool.backend.frozen import dense as frozen
from tsugi_kpool.backend.frozen import widened

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
#: Of the files that modules read from their own folder.
DATA_SUFFIXES = (".css", ".csv", ".html", ".ini", ".jinja", ".json", ".md", ".mplstyle", ".txt")
TIMEOUT_S = 900


@pytest.fixture(scope="module")
def wheel(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("dist")
    command = [sys.executable, "-m", "pip", "wheel", "--no-deps", "--no-build-isolation", "--no-index", "-w", folder]
    subprocess.run([*command, ROOT], env=os.environ | {"TSUGI_KPOOL_BUILD": "python"}, check=True, timeout=TIMEOUT_S)
    (wheel,) = folder.iterdir()
    return wheel


@pytest.fixture(scope="module")
def pure(wheel, tmp_path_factory) -> dict[str, str]:
    """The environment variables of a process that uses the wheel."""
    site = tmp_path_factory.mktemp("site")
    shutil.unpack_archive(wheel, site, "zip")
    shutil.copy(HERE / "hide_unix.py", site / "sitecustomize.py")
    homes = {name: str(tmp_path_factory.mktemp("home")) for name in ("XDG_CACHE_HOME", "XDG_STATE_HOME")}
    return os.environ | homes | {"PYTHONPATH": str(site), "OMP_NUM_THREADS": "1"}


@pytest.mark.long("builds a wheel")
def test_wheel_is_the_package_without_its_library(wheel):
    assert wheel.name == f"tsugi_kpool-{tsugi_kpool.__version__}-py3-none-any.whl"
    with zipfile.ZipFile(wheel) as files:
        packaged = {name for name in files.namelist() if ".dist-info/" not in name}
    source = ROOT / "python"
    files = [path for path in source.rglob("*") if path.suffix in (".py", ".pyi", ".typed", *DATA_SUFFIXES)]
    assert packaged >= {path.relative_to(source).as_posix() for path in files}
    assert not [name for name in packaged if name.endswith((".so", ".pyc"))]


@pytest.mark.long("builds a wheel")
def test_wheel_and_checkout_print_the_commit(pure, tmp_path):
    head = subprocess.run(["git", "rev-parse", "HEAD"], cwd=ROOT, capture_output=True, text=True).stdout
    if not head:
        pytest.skip("this is not a git checkout")

    command = [sys.executable, "-m", "tsugi_kpool", "--version"]
    for environment in pure, pure | {"PYTHONPATH": str(ROOT / "python")}:
        printed = subprocess.check_output(command, env=environment, cwd=tmp_path, text=True)
        assert printed == f"tsugi-kpool {tsugi_kpool.__version__} (commit {head[:8]})\n"


@pytest.mark.long("two processes import torch and PEFT")
@pytest.mark.sample(1, of="processes of the pure Python build")
def test_commands_work(pure, tmp_path):
    command = [sys.executable, HERE / "installed.py", "python"]
    done = subprocess.run(command, env=pure, cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "not included: this is the pure Python build" in done.stdout
    assert "computed by PEFT: this is the pure Python build" in done.stdout
    assert "could not be loaded" not in done.stdout + done.stderr


@pytest.mark.long("a process imports torch and PEFT")
@pytest.mark.sample(1, of="processes of the pure Python build")
def test_emulated_dtypes_are_multiplied_in_float32(pure):
    command = [sys.executable, "-m", "pytest", "-q", "--override-ini=pythonpath=tests", HERE / "pure_steps.py"]
    subprocess.run(command, env=pure | {"TSUGI_CPU_PRODUCT": "own"}, check=True, timeout=TIMEOUT_S)


@pytest.mark.long("a process imports torch")
def test_operators_are_registered(pure):
    paths = "--override-ini=pythonpath=tests tests/ops"
    command = [sys.executable, "-m", "pytest", "-q", paths, HERE / "pure_operators.py"]
    subprocess.run(command, env=pure, check=True, timeout=TIMEOUT_S)


def test_both_builds_agree_on_the_emulated_dtypes():
    assert widened.emulated_dtypes() == frozen.SLOW_DTYPES


@pytest.mark.long("three processes import torch and PEFT")
@pytest.mark.sample(1, of="workers of different builds")
def test_pure_and_native_workers_end_with_the_same_bits(pure, tmp_path):
    """They train over gloo, and then through a pure Python coordinator on a device without float64."""
    native = pure | {"PYTHONPATH": str(ROOT / "python")}
    with coordinator(pure) as address, contextlib.ExitStack() as stack:
        workers = []
        for rank, environment in enumerate((native, pure)):
            command = [sys.executable, HERE / "mixed_worker.py", str(rank), tmp_path, address]
            workers.append(stack.enter_context(subprocess.Popen(command, env=environment, cwd=tmp_path)))
            stack.callback(workers[-1].kill)
        assert [worker.wait(TIMEOUT_S) for worker in workers] == [0, 0]
    one, two = (torch.load(tmp_path / f"{rank}.pt") for rank in range(2))
    assert {name: torch.equal(one[name], two[name]) for name in one} == dict.fromkeys(one, True)
