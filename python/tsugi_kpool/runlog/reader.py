"""``open_run``: read an elastic run without joining it."""

import contextlib
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ..comm.errors import SyncError
from ..util.texts import is_run_address, without_key
from ..util.warn import warn_user
from . import COORDINATOR_VARIABLE
from .address import DEFAULT_RUN, RUN_NAME, Address, default_state_folder, load_key, parse_address
from .calibration import StoredCalibration
from .catalog import Catalog
from .clock import Clock
from .experiment import Experiment
from .export import pull
from .log import Index, RunLog, Superseded
from .objects import Objects
from .status import newest_entry, read_history
from .store import FolderStore, Store
from .summary import RunStatus, summarize

_ATTEMPTS = 5  # a live run may compact its log during a read


class Run:
    """One elastic run, as :func:`tsugi_kpool.open_run` returns it. It never writes to the store.

    Examples:
        >>> with tsugi_kpool.open_run(address) as run:
        ...     if run.status().state == "finished":
        ...         run.pull("my-lora")
    """

    def __init__(self, objects: Objects, run_id: str | None = None):
        self._objects, catalog = objects, Catalog(objects)
        if not catalog.numbers:
            raise SyncError(f"{objects.store} has no run. Check the run name in the address")
        found = [each for each in catalog.numbers if each.startswith(run_id or "")]
        if not found or (run_id and len(found) > 1):
            runs = ", ".join(catalog.numbers)
            raise ValueError(f"--run is {run_id}, expected one of the runs at {objects.store}: {runs}")
        self.id, self._number = found[-1], catalog.numbers[found[-1]]

    def status(self) -> RunStatus:
        """Return the run's progress and workers. To tell whether they are alive, this may watch for a few seconds."""
        return summarize(Catalog(self._objects), self.id)

    def history(self) -> list[dict[str, Any]]:
        """Return the run's steps, samples, loss and workers over time, as at most a few hundred rows."""
        return read_history(self._objects, Catalog(self._objects).ledger(self.id))

    def pull(
        self, folder: str | os.PathLike[str], *, version: int | None = None, overwrite: bool = False
    ) -> tuple[int, int]:
        """Write the run's adapter as a PEFT checkpoint, and return its version and its step.

        Args:
            folder: It must be new, empty, or written by an earlier pull of this run.
            version: One of the snapshots that :meth:`status` lists, or a version since the second newest.
            overwrite: Write into any folder.

        Raises:
            ValueError: If the folder holds something else, or the version is not stored.
            SyncError: If the store fails, or the checkpoint needs tensors that a run does not store.
        """
        pull(log := self._load(version), Path(folder), overwrite)
        ledger = log.state.ledger
        others = [each for each in Catalog(self._objects).numbers if each != self.id and each not in ledger.ancestors]
        if not ledger.steps or (ledger.status == "training" and version is None):
            state = "the run has not finished" if ledger.steps else "this run has taken no steps"
            self._objects.warn(state + f". --run selects another: {', '.join(others)}" * bool(others))
        return ledger.version, ledger.steps

    def _load(self, version: int | None) -> RunLog:
        for _ in range(_ATTEMPTS):
            index = Index.read(self._objects)
            if not (snapshots := index.snapshots.get(self.id)):
                break
            horizon, newest = snapshots[-2:][0], max(newest_entry(self._objects, self.id), snapshots[-1])
            if version is not None and version not in snapshots and not horizon <= version <= newest:
                recent = f"{horizon} to {newest}" if horizon < newest else newest
                known = ", ".join(map(str, [*(each for each in snapshots if each < horizon), recent]))
                raise ValueError(f"--version is {version}, but run {self.id} has only {known}")
            with contextlib.suppress(Superseded):
                log = RunLog.open(self._objects, index, self._number, version)
                if log is not None and version in (None, log.state.ledger.version):
                    return log
        raise SyncError(f"run {self.id} at {self._objects.store} changed while it was being read. Try again")

    def close(self) -> None:
        """Release the connection to the store."""
        self._objects.close()

    def __enter__(self) -> "Run":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def open_run(
    address: str | os.PathLike[str] | None = None,
    *,
    run: str | None = None,
    key_file: str | os.PathLike[str] | None = None,
    warn: Callable[[str], None] = warn_user,
) -> Run:
    """Open an elastic run for reading, as ``tsugi-kpool status`` and ``pull`` do. It need not have any workers.

    Args:
        address: That of a coordinator or a bucket, or a coordinator's state folder. Defaults to ``TSUGI_KPOOL_COORDINATOR``.
        run: The id of a run at that address, or its first digits. Defaults to the newest run.
        key_file: Holds the key, if the address has none. Defaults to ``KPOOL_PSK_FILE``, and then to the user's key.
        warn: Receives a line about each damaged object, and about an adapter that is not final.

    Raises:
        ValueError: If the address is malformed, or ``run`` names no single run.
        SyncError: If the store is unreachable or has no run, or the key is missing or wrong.

    Examples:
        >>> with tsugi_kpool.open_run("s3://my-bucket/first#4188fb6dc4b0...") as run:
        ...     print(run.status().steps)
    """
    if not (address or os.environ.get(COORDINATOR_VARIABLE)):
        raise ValueError(f"pass the run's ADDRESS, or set {COORDINATOR_VARIABLE}")
    name = "ADDRESS" if address else COORDINATOR_VARIABLE
    text = os.fspath(address or os.environ[name]).strip()
    location, _, key = (text, "", "") if os.path.isdir(text) else text.partition("#")
    if not (is_run_address(location) or os.path.isdir(location)):
        raise ValueError(
            f"{name} is {without_key(text)}, expected host:port#key, s3://bucket/run#key or a coordinator's state folder"
        )
    key = key or load_key(Path(key_file) if key_file else None, create=False)
    if not re.fullmatch("([0-9a-fA-F]{2}){16,}", key):
        raise ValueError(f"the key after # in {name} is not an even number of 32 or more hexadecimal digits")
    with contextlib.ExitStack() as stack:
        store = stack.enter_context(contextlib.closing(_open_store(location, key, name, warn)))
        opened = Run(Objects(store, bytes.fromhex(key), Clock(), warn, retries=False), run)
        stack.pop_all()
        return opened


def experiments_at(address: str | None) -> list[Experiment]:
    """Return the experiments of the runs at an address, oldest first, or none if they cannot be read now."""
    try:
        with open_run(address, warn=lambda _: None) as run:
            return [*filter(None, Catalog(run._objects).experiments.values())]
    except (SyncError, OSError, ValueError):
        return []


def store_calibration(address: str | None, run_id: str, calibration: StoredCalibration) -> None:
    with open_run(address, run=run_id, warn=lambda _: None) as run:
        calibration.write(run._objects, run_id)


def _open_store(location: str, key: str, name: str, warn: Callable[[str], None]) -> Store:
    if os.path.isdir(location):
        return _open_folder(Path(location), None)
    address = parse_address(f"{location}#{key}", name)
    store = address.open()
    if isinstance(address, Address):
        try:
            store.list("index")
        except OSError as error:
            if not (folder := default_state_folder(address.port, address.key)).is_dir():
                raise SyncError(
                    f"{store} is unreachable ({error.strerror or error}). Start it, or pass its state folder instead"
                ) from error
            warn(f"{store} is unreachable; reading {folder}")
            return _open_folder(folder, address.run)
    return store


def _open_folder(folder: Path, run: str | None) -> Store:
    """Open a state folder, or the folder of one run name in it."""
    if (folder / "index").is_dir():
        return FolderStore(folder)
    names = sorted(each.parent.name for each in folder.glob("runs/*/index") if re.fullmatch(RUN_NAME, each.parent.name))
    if not names:
        raise SyncError(f"{folder} has no run; expected a coordinator's state folder")
    run = run or (names[0] if len(names) == 1 else DEFAULT_RUN)
    if run not in names:
        raise SyncError(
            f"{folder} has no run name {run}. Pass {folder / 'runs' / 'NAME'} with one of: {', '.join(names)}"
        )
    return FolderStore(folder / "runs" / run)
