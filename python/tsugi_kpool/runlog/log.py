"""The log of a run: its objects, and how to follow, extend and compact it.

    index/<n>                     the header of the n-th run at this address, with its id and experiment; created once and never deleted
    index/<id>.<version>          a snapshot: the ledger, the adapter's description, and all weights in float32
    <id>/log/<version>            an entry: the sum of some deltas, and the changes of the ledger
    <id>/inbox/<worker>.<number>  a worker's message, until an entry contains it; with new steps, it ends in ``.steps``
    <id>/calibration              what a worker has fitted to a classifier's held-out rows, which ``pull`` applies

Creating the next entry with a conditional write is the only commit, so any number of processes may try. Everyone applies the
same entries in order, and has bitwise equal weights at each version.

Entries up to the second newest snapshot, the horizon, are deleted. A process that was paused could create such an entry
again, so no entry counts until a later listing of ``index`` shows it to be beyond the horizon.

An invalid or missing entry is skipped. The reader's weights may then differ from the others', so it asks for a full entry,
which replaces the weights of all.
"""

import math
import re
import secrets
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from ..comm.errors import SyncError
from .codec import SPARSE, Part, add_sparse, decode, max_encoded_bytes
from .ledger import Ledger, WorkerRecord
from .objects import Closed, Contents, Head, Objects
from .store import InvalidObject

#: A snapshot is due when the entries since the last one are twice its size, within these limits on their number.
SNAPSHOT_ENTRIES = 8, 512
#: Snapshots that are kept before the horizon, for ``pull``.
EARLIER_SNAPSHOTS = 4
#: How often a reader looks for a newer run or horizon, if nothing else makes it.
CHECK_S = 2.0
_MAX_ANCESTORS = 32


class RunState(NamedTuple):
    """A run at one version. The tensors are float32 on the CPU, one per fragment, and are never modified."""

    ledger: Ledger
    weights: tuple[Tensor, ...]
    is_damaged: bool = False  # whether an entry was skipped


class Superseded(Exception):
    """The store has a newer run at this address, or has lost part of this one."""


class Index(NamedTuple):
    """A listing of ``index``."""

    latest: int  # the number of the newest run, or 0
    snapshots: dict[str, list[int]]  # run id -> ascending versions

    @staticmethod
    def read(objects: Objects) -> "Index":
        names = sorted(objects.list("index"))
        snapshots: dict[str, list[int]] = {}
        for match in filter(None, (re.fullmatch(r"([0-9a-f]{12})\.([0-9]{12})", name) for name in names)):
            snapshots.setdefault(match[1], []).append(int(match[2]))
        return Index(max((int(name) for name in names if re.fullmatch("[0-9]{6}", name)), default=0), snapshots)


class RunLog:
    """Follows one run. Use :meth:`open` or :meth:`create`.

    Attributes:
        number: The run's number at its address.
        description: The adapter's description; see ``description.py``.
        state: The newest state that was read.
    """

    def __init__(self, objects: Objects, number: int, description: Head, state: RunState):
        self.objects, self.number, self.description, self.state = objects, number, description, state
        self.id = state.ledger.id
        #: The size limit of an object's parts: half for dense ones, and half for sparse ones.
        self.max_bytes = 2 * max_encoded_bytes(description["sizes"])
        self._clock = objects.clock
        self._checked_at = self._clock.now()
        #: When the newest entry was committed, on this process's clock.
        self.updated_at = self._checked_at
        self._since_snapshot = 0, 0  # entries and bytes
        self._newest_snapshot, self._is_saving = 0, False

    @staticmethod
    def open(objects: Objects, index: Index, number: int | None = None, version: int | None = None) -> "RunLog | None":
        """Load a run, by default the newest, or return None if it has no snapshot. Never writes.

        Args:
            version: Stop at this version, which must be a snapshot or beyond the horizon.

        Raises:
            SyncError: If no snapshot is valid.
            Superseded: If ``index`` is out of date.
        """
        header = read_header(objects, number or index.latest) if index.latest else {}
        if (run_id := header.get("id")) not in index.snapshots:
            return None
        max_bytes = max_encoded_bytes(header["sizes"]) if "sizes" in header else math.inf
        versions = index.snapshots[run_id][-2:]
        if version is not None:
            versions = [max(each for each in index.snapshots[run_id] if each <= version)]
        log = RunLog(objects, number or index.latest, *_load_snapshot(objects, run_id, versions, max_bytes))
        if version != log.state.ledger.version:
            log.catch_up(is_latest=number is None, until=version)
        return log

    @staticmethod
    def create(objects: Objects, number: int, description: Head, origin: RunState) -> "RunLog | None":
        """Start a run that continues ``origin``, or return None if another process has taken this number."""
        old = origin.ledger
        ledger = old._replace(
            id=secrets.token_hex(6),
            ancestors=(*old.ancestors, old.id)[-_MAX_ANCESTORS:],
            aggregator="",
            unix_time=objects.clock.unix_time(),
            status="training",
            workers={k: WorkerRecord(number=w.number) for k, w in old.workers.items() if w.status != "finished"},
        )
        log = RunLog(objects, number, description, RunState(ledger, origin.weights))
        log._write_snapshot(log.state)
        header = Contents({"id": ledger.id, "sizes": description["sizes"], "experiment": description.get("experiment")})
        while not objects.write(f"index/{number:06d}", header, exclusive=True):
            if (winner := read_header(objects, number).get("id")) == ledger.id:
                break
            if winner is not None:
                objects.delete([_snapshot_name(ledger.id, ledger.version)])
                return None
        return log

    @property
    def run_time(self) -> float:
        return self.state.ledger.run_time + self._clock.now() - self.updated_at

    def follow(self, wait_s: float = 0.0, is_enough: Callable[[Ledger], object] = lambda ledger: False) -> bool:
        """Apply new entries until there are no more or ``is_enough``, and return whether the state changed.

        Args:
            wait_s: The time within which the first one is expected.
        """
        before, state = self.state, self._read_entries(self.state, wait_s, is_enough)
        may_be_stale = state is not before and not self.objects.store.aggregates
        if may_be_stale or self._clock.now() - self._checked_at > CHECK_S:
            state = self._confirm(state, self._snapshots())
        self._advance(state)
        return self.state is not before

    def catch_up(self, is_latest: bool = True, until: int | None = None) -> None:
        """Like :meth:`follow`, but list the log, so that lost or compacted entries are noticed at once."""
        while True:
            newest = max(self._entries(), default=0)
            state = self._read_entries(self.state, 0.0, lambda ledger: ledger.version >= (until or newest), newest)
            snapshots = self._snapshots(is_latest)
            if max(newest, snapshots[-1]) < self.state.ledger.version:
                raise Superseded
            self._advance(confirmed := self._confirm(state, snapshots))
            if confirmed is state:
                return

    def check_is_latest(self) -> None:
        """Raise Superseded if there is a newer run, or the store has lost snapshots."""
        self._snapshots()

    def _read_entries(
        self, state: RunState, wait_s: float, is_enough: Callable[[Ledger], object], newest: int = 0
    ) -> RunState:
        """Return ``state`` with the next entries applied. Those up to ``newest`` must exist."""
        while True:
            name = self._entry_name(version := state.ledger.version + 1)
            try:
                entry = self.objects.read(name, self.max_bytes, wait_s)
                if entry is None and (version > newest or version <= self._snapshots(False)[-2:][0]):
                    return state
                if entry is None:
                    raise InvalidObject(f"object {name} at {self.objects.store} is missing")
                state, wait_s = self._applied(state, entry), 0.0
            except InvalidObject as error:
                self.objects.warn(f"{error}; the run continues without it")
                state = RunState(state.ledger._replace(version=version, token=None), state.weights, is_damaged=True)
            if is_enough(state.ledger):
                return state

    def _applied(self, state: RunState, entry: Contents) -> RunState:
        head, weights = entry.head, list(state.weights)
        if sparse := [part for part in entry.parts if part.encoding == SPARSE]:
            weights = add_sparse(weights, sparse)
        for part in (part for part in entry.parts if part.encoding != SPARSE):
            values = decode(part, weights[part.fragment].numel())
            weights[part.fragment] = values if head["is_full"] else values.add_(weights[part.fragment])
        count, size = self._since_snapshot
        self._since_snapshot = count + 1, size + sum(len(part.data) for part in entry.parts)
        if head["is_full"]:
            return RunState(Ledger.from_json(head["ledger"]), tuple(weights))
        if is_foreign := not state.is_damaged and head["parent"] != state.ledger.token:
            self.objects.warn(f"{self.objects.store} has replaced entry {state.ledger.version} of run {self.id}")
        return RunState(state.ledger.updated(head["ledger"]), tuple(weights), state.is_damaged or is_foreign)

    def _snapshots(self, is_latest: bool = True) -> list[int]:
        index, self._checked_at = Index.read(self.objects), self._clock.now()
        if self.id not in index.snapshots or (is_latest and index.latest != self.number):
            raise Superseded
        if index.snapshots[self.id][-1] < self._newest_snapshot:
            raise Superseded
        self._newest_snapshot = index.snapshots[self.id][-1]
        return index.snapshots[self.id]

    def _confirm(self, state: RunState, snapshots: list[int]) -> RunState:
        """Return ``state`` if the entries that led to it are beyond the horizon, and otherwise a snapshot."""
        if self.state.ledger.version >= snapshots[-2:][0]:
            return state
        self._since_snapshot = 0, 0
        return _load_snapshot(self.objects, self.id, snapshots[-2:], self.max_bytes)[1]

    def _advance(self, state: RunState) -> None:
        if state.ledger.samples < self.state.ledger.samples:
            raise Superseded
        if state is not self.state:
            self.state, self.updated_at = state, self._clock.now()

    def _entries(self) -> list[int]:
        return [int(name) for name in self.objects.list(f"{self.id}/log") if re.fullmatch("[0-9]{12}", name)]

    def _entry_name(self, version: int) -> str:
        return f"{self.id}/log/{version:012d}"

    def append(self, ledger: Ledger, changed: Sequence[str], parts: Sequence[Part], is_full: bool) -> bool:
        """Try to commit the next entry, and return whether it is known to be committed. Either way, the state is current.

        Args:
            changed: The workers whose records have changed.
            is_full: Store the resulting weights instead of ``parts``.
        """
        if self._clock.now() - self._checked_at > CHECK_S:
            self.check_is_latest()
        previous, committed_at = self.state.ledger, self.updated_at + ledger.run_time - self.state.ledger.run_time
        ledger = ledger._replace(
            version=previous.version + 1, token=secrets.token_hex(6), unix_time=self._clock.unix_time()
        )
        entry = Contents({"parent": previous.token, "ledger": ledger.to_json(changed), "is_full": False}, parts)
        state = self._applied(self.state, entry)
        if is_full:
            entry = Contents({"ledger": ledger.to_json(), "is_full": True}, _as_parts(state.weights))
            state = state._replace(is_damaged=False)
        if not self.objects.write(self._entry_name(ledger.version), entry, exclusive=True):
            self.follow()
        else:
            self._advance(state if self.objects.store.aggregates else self._confirm(state, self._snapshots()))
        if is_committed := self.state.ledger.token == ledger.token:
            self.updated_at = committed_at  # otherwise the run's time would stand still during each commit
        return is_committed

    def snapshot_if_due(self) -> None:
        """Write a snapshot and compact the log, in the background unless the run has finished."""
        (count, size), state = self._since_snapshot, self.state
        is_large = count >= SNAPSHOT_ENTRIES[0] and size >= 8 * sum(self.description["sizes"])
        is_finished = state.ledger.status == "finished"
        if is_finished:
            self._clock.wait(lambda: not self._is_saving, math.inf)
        if state.is_damaged or self._is_saving or not (is_finished or is_large or count >= SNAPSHOT_ENTRIES[1]):
            return
        self._since_snapshot, self._is_saving = (0, 0), True

        def snapshot() -> None:
            try:
                self._write_snapshot(state)
                self._compact()
            except (Closed, Superseded):
                pass
            except SyncError as error:
                self.objects.warn(f"snapshot {state.ledger.version} of run {self.id} failed: {error}")
            finally:
                self._is_saving = False
                self._clock.notify()

        snapshot() if is_finished else self._clock.spawn(snapshot)

    def _write_snapshot(self, state: RunState) -> None:
        name = _snapshot_name(self.id, state.ledger.version)
        contents = Contents(
            {"ledger": state.ledger.to_json(), "description": self.description}, _as_parts(state.weights)
        )
        # A refusal does not prove that the object exists.
        while not self.objects.write(name, contents, exclusive=True):
            if state.ledger.version in Index.read(self.objects).snapshots.get(self.id, ()):
                return

    def _compact(self) -> None:
        snapshots = self._snapshots(is_latest=False)
        horizon, kept, dropped = snapshots[-2:][0], snapshots[:-1], []
        while len(kept) > EARLIER_SNAPSHOTS + 1:  # keep them evenly spaced
            dropped.append(kept.pop(min(range(1, len(kept) - 1), key=lambda i: kept[i + 1] - kept[i - 1])))
        entries = [self._entry_name(version) for version in self._entries() if version <= horizon]
        self.objects.delete([_snapshot_name(self.id, version) for version in dropped] + entries)

    def prune(self) -> None:
        """Delete all but the result of a run that has been superseded, or all of it if it never took a step."""
        ledger, snapshots = self.state.ledger, Index.read(self.objects).snapshots.get(self.id, [])
        if ledger.steps and not (ledger.status == "finished" and ledger.version in snapshots):
            return
        for version in snapshots[:-1] if ledger.steps else snapshots:  # in order, so that the horizon only advances
            self.objects.delete([_snapshot_name(self.id, version)])
        for folder in (f"{self.id}/log", f"{self.id}/inbox"):
            self.objects.delete([f"{folder}/{name}" for name in self.objects.list(folder)])
        if not ledger.steps:
            self.objects.delete([f"{self.id}/status", f"{self.id}/history"])


def read_header(objects: Objects, number: int) -> Head:
    """Return the header of the run with this number, which is empty if there is none."""
    try:
        header = objects.read(f"index/{number:06d}", 0)
    except InvalidObject as error:
        # Snapshots name their run too. The one without a header is this one.
        index, others = Index.read(objects), {read_header(objects, other).get("id") for other in range(1, number)}
        if len(orphans := index.snapshots.keys() - others) != 1:
            raise SyncError(f"{error}. Check the key after # in the address, or use another run name") from None
        objects.warn(f"{error}; trying the run's snapshots")
        return {"id": orphans.pop()}
    return {} if header is None else header.head


def _load_snapshot(objects: Objects, run_id: str, versions: list[int], max_bytes: float) -> tuple[Head, RunState]:
    """Return the description and the state in the newest valid one of these snapshots."""
    errors = []
    for version in reversed(versions):
        try:
            snapshot = objects.read(_snapshot_name(run_id, version), max_bytes)
        except InvalidObject as error:
            errors.append(str(error))
            continue
        if snapshot is None:  # compacted since the listing
            raise Superseded
        for text in errors:
            objects.warn(f"{text}; using the previous snapshot")
        description = snapshot.head["description"]
        weights = tuple(decode(part, size) for part, size in zip(snapshot.parts, description["sizes"], strict=True))
        return description, RunState(Ledger.from_json(snapshot.head["ledger"]), weights)
    raise SyncError(f"{'; '.join(errors)}. Check the key after # in the address, or use another run name")


def _snapshot_name(run_id: str, version: int) -> str:
    return f"index/{run_id}.{version:012d}"


def _as_parts(weights: Sequence[Tensor]) -> list[Part]:
    return [Part(i, "float32", each.view(torch.uint8)) for i, each in enumerate(weights)]
