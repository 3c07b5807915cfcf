"""A run's status and history, in two small objects that can be read without the weights.

    <id>/status    the ledger, and the newest rows of the history
    <id>/history   the earlier rows, thinned

Both are overwritten in place. Training does not depend on them.
"""

import math
import re
import statistics
import threading
from collections.abc import Sequence

from ..comm.errors import SyncError
from .ledger import Ledger
from .objects import Contents, Head, Objects
from .store import InvalidObject

#: The shortest interval between two writes of the status, unless a worker joins or leaves.
STATUS_S = 2.0
#: Some buckets, such as Cloudflare R2, allow one write per second to a name.
_SPACING_S = 1.1
#: The history has at most twice this many rows, and is written when ``_RECENT_ROWS`` are new.
HISTORY_ROWS, _RECENT_ROWS = 128, 16


def metrics_of(ledger: Ledger) -> Head:
    """Return a row of the history. ``added`` has the steps of each worker that is alive or has just left."""
    present, active = ledger.present(), ledger.active().values()
    recent = [w for w in ledger.workers.values() if w.steps and ledger.run_time - w.seen_at <= w.timeout_s]
    losses = [w.loss for w in active or recent if w.loss is not None]
    return {
        "time": round(ledger.run_time, 3),
        "version": ledger.version,
        "workers": len(present),
        "steps": ledger.steps,
        "samples": ledger.samples,
        "loss": statistics.fmean(losses) if losses else None,
        "staleness": statistics.fmean(w.staleness for w in active) if active else None,
        "added": {w.name: w.steps for w in recent},
    }


class StatusWriter:
    """Writes the status of the run ``run_id`` in the background, without retries."""

    def __init__(self, objects: Objects, run_id: str):
        self._objects, self._id, self._clock = objects.without_retries(), run_id, objects.clock
        self._lock = threading.Lock()
        self._next: Ledger | None = None
        self._version = -1  # of this aggregator's last commit
        self._published_at = self._written_at = -math.inf
        self._is_writing = self._has_warned = False
        self._must_reload = True  # whether another aggregator may have extended the history
        self._earlier: list[Head] = []
        self._recent: list[Head] = []

    def publish(self, before: Ledger, ledger: Ledger) -> None:
        """Report a commit. If this process is about to exit, wait briefly for the write."""
        is_news = before.present().keys() != ledger.present().keys() or before.status != ledger.status
        with self._lock:
            self._must_reload |= before.version != self._version
            self._version = ledger.version
            if not is_news and self._clock.now() - self._published_at < STATUS_S:
                return
            self._next, self._published_at = ledger, self._clock.now()
            was_writing, self._is_writing = self._is_writing, True
        if not was_writing:
            self._clock.spawn(self.status)
        own = ledger.workers.get(ledger.aggregator)
        if own is not None and own.status != "training":
            self._clock.wait(lambda: not self._is_writing, STATUS_S)

    def status(self) -> None:
        while True:
            with self._lock:
                ledger, self._next = self._next, None
                self._is_writing = ledger is not None
                if ledger is None:
                    break
                must_reload, self._must_reload = self._must_reload, False
            if not self._objects.store.aggregates:
                self._clock.wait(lambda: False, max(self._written_at + _SPACING_S - self._clock.now(), 0.0))
            try:
                self._write(ledger, must_reload)
                self._written_at = self._clock.now()
            except SyncError as error:
                self._must_reload = True
                if not self._has_warned:
                    self._has_warned = True
                    self._objects.warn(f"`tsugi-kpool status` may be out of date: {error}")
        self._clock.notify()

    def _write(self, ledger: Ledger, must_reload: bool) -> None:
        if must_reload:
            self._earlier, self._recent = _read_rows(self._objects, self._id)
        row, last = metrics_of(ledger), next(reversed(self._recent or self._earlier), None)
        span_s = row["time"] - (self._earlier or self._recent or [row])[0]["time"]
        if last is None or row["workers"] != last["workers"] or row["time"] - last["time"] >= span_s / HISTORY_ROWS:
            self._recent.append(row)
        if len(self._recent) >= _RECENT_ROWS:
            rows = _thinned(self._earlier + self._recent)
            self._objects.write(f"{self._id}/history", Contents({"rows": rows}))
            self._earlier, self._recent = rows, []
        self._objects.write(f"{self._id}/status", Contents({"ledger": ledger.to_json(), "rows": self._recent}))


def _thinned(rows: list[Head]) -> list[Head]:
    while len(rows) > 2 * HISTORY_ROWS:
        del rows[min(range(1, len(rows) - 1), key=lambda i: rows[i + 1]["time"] - rows[i - 1]["time"])]
    return rows


def _read_head(objects: Objects, name: str) -> Head:
    """Return the head of a small object, or an empty one if it is missing or invalid."""
    try:
        contents = objects.read(name, 0)
    except InvalidObject as error:
        objects.warn(str(error))
        return {}
    return {} if contents is None else contents.head


def _read_rows(objects: Objects, run_id: str) -> tuple[list[Head], list[Head]]:
    recent, earlier = (_read_head(objects, f"{run_id}/{name}").get("rows", []) for name in ("status", "history"))
    return earlier, [row for row in recent if not earlier or row["version"] > earlier[-1]["version"]]


def read_history(objects: Objects, ledger: Ledger) -> list[Head]:
    """Return the rows of a run's history, which end with ``ledger``."""
    earlier, recent = _read_rows(objects, ledger.id)
    return [row for row in earlier + recent if row["version"] < ledger.version] + [metrics_of(ledger)]


def newest_entry(objects: Objects, run_id: str) -> int:
    """Return the version of the newest entry in the log, or 0."""
    return max((int(name) for name in objects.list(f"{run_id}/log") if re.fullmatch("[0-9]{12}", name)), default=0)


def read_ledger(objects: Objects, run_id: str, snapshots: Sequence[int]) -> Ledger | None:
    """Return the ledger in the status, updated by the newest entry or snapshot if that is small."""
    status, entry = _read_head(objects, f"{run_id}/status"), newest_entry(objects, run_id)
    ledger = Ledger.from_json(status["ledger"]) if status else None
    if ledger is None or ledger.version < max(entry, snapshots[-1]):
        is_in_log = entry >= max(snapshots[-1], 1)
        name = f"{run_id}/log/{entry:012d}" if is_in_log else f"index/{run_id}.{snapshots[-1]:012d}"
        try:
            if (newest := objects.read(name, 0)) is not None:
                return (ledger or Ledger(run_id)).updated(newest.head["ledger"])
        except InvalidObject:  # too large
            pass
    return ledger
