"""The version and the commit. A checkout has them in Cargo.toml and git, and an installed package in its own files."""

import importlib.metadata
import re
from pathlib import Path

_ROOT = Path(__file__).resolve().parents[2]
#: The build writes this file.
_STAMP = Path(__file__).with_name("_commit.txt")


def _version_of_checkout() -> str | None:
    manifest = _ROOT / "Cargo.toml"
    if not manifest.is_file():
        return None
    own = re.search(r'^name = "tsugi-kpool"\nversion = "(.+)"$', manifest.read_text(encoding="utf-8"), re.MULTILINE)
    return own.group(1) if own else None


def _find() -> str:
    try:
        return _version_of_checkout() or importlib.metadata.version("tsugi-kpool")
    except importlib.metadata.PackageNotFoundError:
        return "unknown"  # files that were copied by hand


def _commit() -> str:
    """Return the hash, or an empty string if it is unknown."""
    import subprocess

    try:
        if _version_of_checkout() and (_ROOT / ".git").exists():
            return subprocess.run(["git", "rev-parse", "HEAD"], cwd=_ROOT, capture_output=True, text=True).stdout
        return _STAMP.read_text(encoding="utf-8")
    except OSError:
        return ""


def version_with_commit() -> str:
    """Return a text such as ``0.2.0 (commit 70a51108)``. Many commits have the same version."""
    return f"{__version__} (commit {_commit().strip()[:8] or 'unknown'})"


__version__ = _find()
