"""Create the files that hold a user's rows."""

from pathlib import Path


def private(path: Path) -> Path:
    """Replace a file by an empty one that only its owner can read, and return its path.

    Changing the mode of an existing file would fail on file systems that have no modes.
    """
    path.unlink(missing_ok=True)
    path.touch(0o600)
    return path
