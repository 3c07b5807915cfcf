"""Read-only access to elastic runs, for ``status``, ``pull`` and ``report``."""

from __future__ import annotations

import contextlib
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path

from ..comm.errors import SyncError
from ..runlog.address import DEFAULT_RUN, RUN_NAME, Address, default_state_folder, parse_address
from ..runlog.clock import Clock
from ..runlog.ledger import Ledger
from ..runlog.log import Index, read_header
from ..runlog.objects import Objects
from ..runlog.status import read_ledger
from ..runlog.store import FolderStore, Store
from ..training import COORDINATOR_VARIABLES
from .common import CommandError, is_run_address, without_key
from .coordinator import load_key


class StoredRuns:
    """The runs under one name.

    Attributes:
        numbers: The number of each run by its id, oldest first.
    """

    def __init__(self, objects: Objects):
        self.objects, self.index = objects, Index.read(objects)
        self.numbers: dict[str, int] = {}
        for number in range(self.index.latest, 0, -1):
            try:
                run_id = read_header(objects, number)[0]
            except SyncError as error:
                if number == self.index.latest:
                    raise
                objects.warn(str(error))
                continue
            if run_id in self.index.snapshots:
                self.numbers = {run_id: number} | self.numbers
        if not self.numbers:
            raise CommandError(f"{objects.store} has no run. Check the run name in the address")

    def find(self, run_id: str | None) -> str:
        """Return the id that starts with ``run_id``, by default the newest."""
        found = [each for each in self.numbers if each.startswith(run_id or "")]
        if not found or (run_id and len(found) > 1):
            runs = ", ".join(self.numbers)
            raise CommandError(f"--run is {run_id}, expected one of the runs at {self.objects.store}: {runs}")
        return found[-1]

    def ledger(self, run_id: str) -> Ledger:
        ledger = read_ledger(self.objects, run_id, self.index.snapshots[run_id])
        if ledger is None:
            raise SyncError(
                f"run {run_id} at {self.objects.store} has no readable status. Check the key after # in the address"
            )
        return ledger


@contextlib.contextmanager
def open_runs(address: str | None, key_file: Path | None) -> Iterator[StoredRuns]:
    """Open a bucket, a coordinator or a state folder. Storage errors in the block become CommandError."""
    name = "ADDRESS" if address else next((each for each in COORDINATOR_VARIABLES if os.environ.get(each)), None)
    if name is None:
        raise CommandError(f"pass the run's ADDRESS, or set {COORDINATOR_VARIABLES[0]}")
    text = (address or os.environ[name]).strip()
    location, _, key = (text, "", "") if os.path.isdir(text) else text.partition("#")
    if not (is_run_address(location) or os.path.isdir(location)):
        raise CommandError(
            f"{name} is {without_key(text)}, expected host:port#key, s3://bucket/run#key or a coordinator's state folder"
        )
    key = key or load_key(key_file, create=False)
    if not re.fullmatch("([0-9a-fA-F]{2}){16,}", key):
        raise CommandError(f"the key after # in {name} is not an even number of 32 or more hexadecimal digits")
    try:
        with contextlib.closing(store := _open_store(location, key, name)):
            yield StoredRuns(Objects(store, bytes.fromhex(key), Clock(), note, retries=False))
    except SyncError as error:
        raise CommandError(str(error).replace(", or use another run name", ", or pass --key-file")) from error


def note(line: str) -> None:
    print(f"! {line}", file=sys.stderr)


def _open_store(location: str, key: str, name: str) -> Store:
    if os.path.isdir(location):
        return _open_folder(Path(location), None)
    try:
        address = parse_address(f"{location}#{key}", name)
    except ValueError as error:
        raise CommandError(str(error)) from None
    store = address.open()
    if isinstance(address, Address):
        try:
            store.list("index")
        except OSError as error:
            if not (folder := default_state_folder(address.port, address.key)).is_dir():
                raise CommandError(
                    f"{store} is unreachable ({error.strerror or error}). Start it, or pass its state folder instead"
                ) from error
            note(f"{store} is unreachable; reading {folder}")
            return _open_folder(folder, address.run)
    return store


def _open_folder(folder: Path, run: str | None) -> Store:
    """Open a state folder, or the folder of one run name in it."""
    if (folder / "index").is_dir():
        return FolderStore(folder)
    names = sorted(each.parent.name for each in folder.glob("runs/*/index") if re.fullmatch(RUN_NAME, each.parent.name))
    if not names:
        raise CommandError(f"{folder} has no run; expected a coordinator's state folder")
    run = run or (names[0] if len(names) == 1 else DEFAULT_RUN)
    if run not in names:
        raise CommandError(
            f"{folder} has no run name {run}. Pass {folder / 'runs' / 'NAME'} with one of: {', '.join(names)}"
        )
    return FolderStore(folder / "runs" / run)
