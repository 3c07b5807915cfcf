"""A failed command names the leftover packages that do not fit, and a pip command for each."""

import importlib

import pytest

from tsugi_kpool.__main__ import main
from tsugi_kpool.cli import doctor
from tsugi_kpool.cli.companions import conflicts


@pytest.fixture
def install(tmp_path, monkeypatch):
    def install(pins):
        for pin in pins.split():
            name, version, *needs = pin.split(":")
            (folder := tmp_path / f"{name}-{version}.dist-info").mkdir()
            lines = f"Name: {name}", f"Version: {version}", *(f"Requires-Dist: {each}" for each in needs)
            (folder / "METADATA").write_text("\n".join(lines))
        monkeypatch.syspath_prepend(tmp_path)

    return install


@pytest.mark.parametrize(
    ("pins", "command"),
    [
        ("torch:2.16.0 torchvision:0.25.0:numpy:torch==2.10.0", "install torchvision torch==2.16.0"),
        ("torch:2.16.0 torchaudio:2.10.0+cu128:torch==2.10.0", "install torchaudio torch==2.16.0"),
        ("torch:2.16.0+cpu torchvision:0.25.0:torch==2.10.0", "uninstall --yes torchvision"),
        ("peft:0.20.0 torchao:0.10.0", "install --upgrade torchao"),
    ],
)
def test_conflict_is_named_by_a_failed_command_and_by_doctor(install, pins, command, monkeypatch, capsys):
    install(pins)
    monkeypatch.setattr(doctor, "facts", lambda: importlib.import_module("something_else"))
    assert main(["doctor"]) == 1
    first, *_, error, advice = capsys.readouterr().err.splitlines()
    assert "Traceback" in first
    assert "something_else" in error and advice.endswith(f"-m pip {command}")


@pytest.mark.parametrize(
    "pins",
    [
        "torch:2.11.0+cu128 torchvision:0.26.0+cu128:torch==2.11.0",
        "torch:2.17.0.dev20261201 torchvision:0.31.0:torch>=2.16 torchaudio:2.11.0",
        "peft:0.22.0 torchao:0.10.0",
        "peft:0.20.0 torchao:0.16.0",
    ],
)
def test_fitting_packages_are_no_conflict(install, pins):
    install(pins)
    assert conflicts() == {}


def test_package_that_fails_to_import_is_found_in_the_cause(install, tmp_path):
    (tmp_path / "torchvision.py").write_text("raise RuntimeError('operator torchvision::nms does not exist')")
    install("torchvision:0.25.0")
    with pytest.raises(RuntimeError) as cause:
        importlib.import_module("torchvision")

    error = ModuleNotFoundError("Could not import module 'TrainerCallback'")
    assert conflicts(error) == {}
    error.__cause__ = cause.value
    assert conflicts(error)["torchvision"].endswith("pip uninstall --yes torchvision")
