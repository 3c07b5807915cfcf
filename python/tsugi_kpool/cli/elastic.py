"""``open_run`` for the commands ``status``, ``pull`` and ``report``."""

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path

from ..comm.errors import SyncError
from ..runlog.reader import Run, open_run
from .common import CommandError


@contextlib.contextmanager
def opened(address: str | None, key_file: Path | None, run_id: str | None = None) -> Iterator[Run]:
    """Open a run. Its errors, also those in the block, become CommandError."""
    try:
        with open_run(
            address, run=run_id, key_file=key_file, warn=lambda line: print(f"! {line}", file=sys.stderr)
        ) as run:
            yield run
    except (SyncError, ValueError) as error:
        raise CommandError(str(error).replace(", or use another run name", ", or pass --key-file")) from error
