"""The examples of each release. Every examples.tar.xz is the folder examples/ as it was released."""

from __future__ import annotations

import tarfile
from pathlib import Path

HERE = Path(__file__).parent


def released_examples() -> dict[str, bytes]:
    """Map "release/name" to the example's source. An example that several releases share is listed once."""
    names = {}
    for file in sorted(HERE.glob("*/examples.tar.xz")):
        with tarfile.open(file) as archive:
            for member in filter(tarfile.TarInfo.isfile, archive):
                source = archive.extractfile(member).read()
                names.setdefault(source, f"{file.parent.name}/{Path(member.name).stem}")
    return {name: source for source, name in names.items()}
