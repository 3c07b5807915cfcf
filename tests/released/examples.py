"""The examples of the last release. examples.tar.xz is the folder examples/ as it was released."""

from __future__ import annotations

import tarfile
from pathlib import Path

HERE = Path(__file__).parent


def released_examples() -> dict[str, bytes]:
    """Map each example's name to its source."""
    with tarfile.open(HERE / "examples.tar.xz") as archive:
        return {Path(each.name).stem: archive.extractfile(each).read() for each in archive if each.isfile()}
