"""Finds packages that do not fit the installed torch or PEFT, such as those that a notebook service preinstalls.

transformers and PEFT import them whenever they are installed, and then fail with an error about something else. This
module reads only their metadata.
"""

import importlib.metadata
import sys
import traceback

from packaging.requirements import Requirement
from packaging.version import Version

from ..util import shell

#: These contain code that was compiled for one torch.
_COMPILED = ("torchvision", "torchaudio")
#: PEFT refuses an older torchao, until the version in which it only warns.
_OLDEST_TORCHAO, _TOLERANT_PEFT = "0.16", "0.22"


def conflicts(error: BaseException | None = None) -> dict[str, str]:
    """Return what is wrong with each such package, and its remedy. A command's ``error`` can reveal more of them."""
    found = {name: _torch_conflict(name) for name in _COMPILED} | {"torchao": _torchao_conflict()}
    for name in _failed_imports(error) & found.keys():
        found[name] = found[name] or f"{installed_version(name)} cannot be imported. {_removal(name)}"
    return {name: text for name, text in found.items() if text}


def _torch_conflict(name: str) -> str | None:
    installed, torch = installed_version(name), installed_version("torch")
    if not (installed and torch):
        return None

    for needed in map(Requirement, importlib.metadata.requires(name) or ()):
        if needed.name == "torch" and not needed.marker and not needed.specifier.contains(torch, prereleases=True):
            is_from_pypi = "+" not in torch  # PyPI's packages do not fit another build, such as 2.11.0+cpu
            remedy = f"Run: {_pip('install', name, f'torch=={torch}')}" if is_from_pypi else _removal(name)
            return f"{installed} needs {needed}, but torch is {torch}. {remedy}"
    return None


def _torchao_conflict() -> str | None:
    torchao, peft = installed_version("torchao"), installed_version("peft")
    if torchao and peft and Version(torchao) < Version(_OLDEST_TORCHAO) and Version(peft) < Version(_TOLERANT_PEFT):
        return f"{torchao} is too old for PEFT {peft}. Run: {_pip('install', '--upgrade', 'torchao')}"
    return None


def _failed_imports(error: BaseException | None) -> set[str]:
    """Return the packages that were being imported when this error or one of its causes was raised."""
    packages, seen = set(), []
    while error is not None and error not in seen:
        for frame, _ in traceback.walk_tb(error.__traceback__):
            if frame.f_code.co_name == "<module>":
                packages.add(str(frame.f_globals.get("__name__")).partition(".")[0])
        seen.append(error)
        error = error.__cause__ or error.__context__
    return packages


def _removal(name: str) -> str:
    return f"Install the build for your torch, or remove it: {_pip('uninstall', '--yes', name)}"


def _pip(*arguments: str) -> str:
    return shell.join([sys.executable, "-m", "pip", *arguments])


def installed_version(name: str) -> str:
    try:
        return importlib.metadata.version(name)
    except importlib.metadata.PackageNotFoundError:
        return ""
