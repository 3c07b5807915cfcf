"""The aggregator: sums the messages in a run's inbox into the next log entry.

    total = residual + sum(factor * delta)    # per fragment; see ledger.mix for the factors
    entry, residual = quantize(total)

A message counts only if its number exceeds its worker's number in the ledger, so it is committed once however often it is
sent. The aggregator holds the weights and the residual, whatever the number of workers. If it dies or loses a race for an
entry, only the residual is lost.

Sparse deltas go into the entry as they are, each with its factor. Sparsifying their sum again would leave much of the training
in the residual, which is not stored.

The aggregator also divides the data. A message names the rows in its steps and the number of rows that its worker wants, and
the worker is leased the first rows that are neither trained nor leased. The lease of a worker that has gone is free again.
"""

import itertools
import math
import re
from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor

from .codec import ENCODINGS, SPARSE, Part, add_, check_sparse, encode_, square_sum
from .experiment import Experiment
from .ledger import Ledger, WorkerRecord, mix
from .log import RunLog
from .objects import Contents, Head
from .rows import RowSet
from .status import StatusWriter
from .store import InvalidObject

#: A worker is rejected if its deltas are this many times larger per step than those of the others have ever been.
MAX_SCALE = 16.0
#: The steps that a worker must have taken to serve as a reference. Its first deltas may be from a warmup.
_REFERENCE_STEPS = 8
_REPORTED = [name for name in WorkerRecord._fields[WorkerRecord._fields.index("step_s") :] if name != "lease"]
_MESSAGE = re.compile(r"(?P<worker>[0-9a-f]+)\.(?P<number>[0-9]+)(?P<has_steps>\.steps)?")


class Aggregator:
    """Extends ``log``.

    Args:
        name: Identifies this process in the ledger.
        announce: Receives a line when a worker joins or leaves.
    """

    def __init__(self, log: RunLog, name: str, announce: Callable[[str], None] = lambda line: None):
        self.log, self._name, self._announce = log, name, announce
        self._objects, self._inbox = log.objects, f"{log.id}/inbox"
        self._status = StatusWriter(log.objects, log.id)
        self._plan = Experiment.stored_in(log.description, if_binding=True)
        self._residuals: dict[int, Tensor] = {}

    def step(self) -> float | None:
        """Commit an entry if one is due. Return the seconds until the next one is, or None if the inbox is empty."""
        ledger, waiting, committed = self.log.state.ledger, {}, []
        matches = [match for name in self._objects.list(self._inbox) if (match := _MESSAGE.fullmatch(name))]
        for match in sorted(matches, key=lambda match: int(match["number"])):
            if int(match["number"]) > ledger.workers.get(match["worker"], WorkerRecord()).number:
                waiting[match["worker"]] = match
            else:
                committed.append(f"{self._inbox}/{match[0]}")
        due_s = self._due_in(waiting) if waiting and ledger.status != "finished" else None
        if due_s == 0:
            self._commit(waiting)
        self._objects.delete(committed)
        return due_s

    def _due_in(self, waiting: Mapping[str, re.Match[str]]) -> float:
        """Every worker downloads every entry, so wait for more deltas, at a pace that the slowest link can follow."""
        now, ledger = self.log.run_time, self.log.state.ledger
        active = ledger.active(now)
        if active.keys() <= waiting.keys():
            return 0.0
        interval = max(min(w.step_s for w in active.values()) / 2, max(w.round_trip_s for w in active.values()) / 3)
        return max(ledger.run_time + interval - now, 0.0)

    def _commit(self, waiting: Mapping[str, re.Match[str]]) -> None:
        before, now = self.log.state.ledger, self.log.run_time
        workers, heads = dict(before.workers), {}
        ledger = before._replace(run_time=now, aggregator=self._name, workers=workers)
        total, self._residuals = _Total(self._residuals), {}
        # Messages are summed one at a time, so the factors must anticipate the workers that come later.
        group = {*ledger.active(), *(worker for worker, match in waiting.items() if match["has_steps"])}
        names = [f"{self._inbox}/{match[0]}" for match in waiting.values()]
        for (worker, match), message in zip(waiting.items(), self._objects.map(self._read, names)):
            if message is None:
                continue
            heads[worker] = message.head
            record = workers[worker] = _updated(ledger, worker, message.head)._replace(number=int(match["number"]))
            if message.parts and record.status == "training":
                peers = {
                    k: workers[k] if k in workers and workers[k].steps else record for k in sorted({*group, worker})
                }
                workers[worker] = self._add(message, worker, ledger, mix(peers).factors[worker], total)
            if 4 * sum(len(part.data) for part in total.sparse) > self.log.max_bytes:
                break  # the others go into the next entry
        if not heads:
            self._residuals = total.values
            return
        accepted = {worker: head for worker, head in heads.items() if workers[worker].status != "rejected"}
        ledger = _with_progress(_with_rows(ledger, accepted), list(accepted.values()), self._plan)
        changed = [worker for worker, record in ledger.workers.items() if record is not before.workers.get(worker)]
        is_full = self.log.state.is_damaged or any(head.get("is_damaged") for head in heads.values())
        if self.log.append(ledger, changed, total.encode(), is_full):
            self._residuals = total.values
            for line in _news(before, self.log.state.ledger):
                self._announce(line)
            self._status.publish(before, self.log.state.ledger)
            self.log.snapshot_if_due()

    def _read(self, name: str) -> Contents | None:
        try:
            return self._objects.read(name, self.log.max_bytes)
        except InvalidObject as error:
            self._objects.warn(f"{error}; it was deleted, and its worker will send it again")
            self._objects.delete([name])
            return None

    def _add(self, message: Contents, worker: str, ledger: Ledger, factor: float, total: "_Total") -> WorkerRecord:
        """Add a message's deltas to ``total``, or reject its worker. Return the worker's new record."""
        record, sizes = ledger.workers[worker], self.log.description["sizes"]
        dense = [part for part in message.parts if part.encoding != SPARSE]
        sparse = [part._replace(factor=factor) for part in message.parts if part.encoding == SPARSE]
        try:
            sums = [square_sum(part, sizes[part.fragment]) for part in dense]
            for part in sparse:
                check_sparse(part, sum(sizes))
        except (ValueError, IndexError) as error:
            return record._replace(status="rejected", reason=f"its delta is malformed: {error}")
        if sparse:  # what fires says little about the size of the steps, so the worker reports it
            scale = message.head["scale"]
        else:
            squares = sum(each / max(steps, 1) ** 2 for each, steps in zip(sums, message.head["held"]))
            scale = math.sqrt(squares / sum(sizes[part.fragment] for part in dense))
        if reason := _reason_to_reject(worker, scale, ledger):
            return record._replace(status="rejected", reason=reason)
        total.sparse += sparse
        for part in dense:
            total.add(part, sizes[part.fragment], factor)
        return record._replace(factor=factor, scale=max(record.scale, scale))


class _Total:
    """The deltas of one entry. ``values`` holds the residual of each fragment before and after."""

    def __init__(self, residuals: dict[int, Tensor]):
        self.values = residuals
        self.sparse: list[Part] = []
        self._encodings: dict[int, str] = {}

    def add(self, part: Part, numel: int, factor: float) -> None:
        if (i := part.fragment) not in self.values:
            self.values[i] = torch.zeros(numel, dtype=torch.float32, device="cpu")
        add_(self.values[i], part, factor)
        self._encodings[i] = max(part.encoding, self._encodings.get(i, part.encoding), key=ENCODINGS.index)

    def encode(self) -> list[Part]:
        return self.sparse + [encode_(i, self.values[i], encoding) for i, encoding in sorted(self._encodings.items())]


def _reason_to_reject(worker: str, scale: float, ledger: Ledger) -> str | None:
    if not math.isfinite(scale):
        return "its delta is not finite. Check its learning rate and data"
    # Only workers with about as many steps are comparable, because the learning rate may still be warming up.
    enough = max(_REFERENCE_STEPS, ledger.workers[worker].steps / 2)
    reference = max((w.scale for k, w in ledger.workers.items() if k != worker and w.steps >= enough), default=0.0)
    if scale > MAX_SCALE * reference > 0:
        return (
            f"its updates are {scale / reference:,.0f} times as large as those of the other workers. Check its learning "
            "rate, or use another run name for a different experiment"
        )
    return None


def _updated(ledger: Ledger, worker: str, head: Head) -> WorkerRecord:
    """Return a worker's record after a message. Its first message makes it join."""
    record = ledger.workers.get(worker, WorkerRecord())
    if record.status == "rejected":
        return record
    if record.worker_index is None:
        indices = {w.worker_index for w in ledger.workers.values() if w.worker_index is not None}
        index = head["index"] if head["index"] not in (None, *indices) else max(indices, default=-1) + 1
        names = {w.name for w in ledger.workers.values()}
        numbered = (head["host"] if i == 1 else f"{head['host']} ({i})" for i in itertools.count(1))
        record = record._replace(worker_index=index, name=next(name for name in numbered if name not in names))
    reported = {name: head[name] for name in _REPORTED if head.get(name) is not None}
    record = record._replace(status=head["status"], seen_at=ledger.run_time, **reported)
    if not head.get("steps"):
        return record
    return record._replace(
        steps=record.steps + head["steps"],
        samples=record.samples + head["samples"],
        stepped_at=ledger.run_time,
        staleness=max(ledger.steps - head["run_step"] + 1, 0),
    )


def _with_rows(ledger: Ledger, heads: Mapping[str, Head]) -> Ledger:
    """Return ``ledger`` with the rows that these messages have trained, and with their workers' new leases."""
    heads = {worker: head for worker, head in heads.items() if "wants" in head}
    for head in heads.values():
        trained = ledger.trained_rows(head["dataset"]) | RowSet(head.get("rows", ()))
        ledger = ledger._replace(trained={**ledger.trained, head["dataset"]: trained})
    for worker, head in heads.items():
        free = ~(ledger.trained_rows(head["dataset"]) | ledger.leased_rows(head["dataset"], worker))
        kept = RowSet((record := ledger.workers[worker]).lease) & free
        record = record._replace(lease=kept | (free - kept).first(head["wants"] - kept.size))
        ledger = ledger._replace(workers={**ledger.workers, worker: record})
    return ledger


def _with_progress(before: Ledger, heads: Sequence[Head], plan: Experiment | None) -> Ledger:
    """Return the ledger with the run's progress and status after these messages."""
    by_dataset = dict(before.samples_by_dataset)
    for head in (head for head in heads if head.get("dataset")):
        by_dataset[head["dataset"]] = by_dataset.get(head["dataset"], 0.0) + head.get("samples", 0)
    samples = before.samples + sum(head.get("samples", 0) for head in heads)
    steps = max([before.steps, *(head.get("run_step", 0) for head in heads)])
    ledger = before._replace(steps=steps, samples=samples, samples_by_dataset=by_dataset)
    ledger = ledger._replace(status="training" if heads else before.status)
    if chains := [head["chain"] for head in heads if "chain" in head]:
        ledger = ledger._replace(chain=max(before.taken_steps, *chains))
    if plan is not None:  # workers finish the step that they are in, which may go beyond the plan
        ledger = ledger._replace(steps=max(min(plan.progress(ledger)[0], plan.steps), before.steps))
    if any(head["status"] == "finished" for head in heads):
        if plan is None:
            ledger = ledger._replace(status="ending" if ledger.present() else "finished")
        elif plan.is_met(ledger):  # the result is final, and the other workers take it
            ended = {worker: record._replace(status="finished") for worker, record in ledger.present().items()}
            ledger = ledger._replace(status="finished", workers={**ledger.workers, **ended})
    return ledger._replace(round=before.round + (ledger.steps > before.steps))


def _news(before: Ledger, after: Ledger) -> list[str]:
    was, now, lines = before.present(), after.present(), []
    for worker, record in after.workers.items():
        previous = before.workers.get(worker, WorkerRecord())
        if record.status == "rejected" != previous.status:
            lines.append(f"{record.name} was rejected: {record.reason}")
        elif worker in now and worker not in was:
            lines.append(f"{record.name} {'joined' if previous.worker_index is None else 'reconnected'}")
        elif worker in was and worker not in now:
            lines.append(
                f"{record.name} {'disconnected' if record.status == 'training' else 'left'} after {record.steps} steps"
            )
    names = sorted(record.name for record in now.values())
    roster = f"{len(names)} training: {', '.join(names)}" if names else "No workers"
    finished = [f"run {after.id} finished at version {after.version}"] if after.status == "finished" else []
    return [f"{line}. {roster}" for line in lines] + finished
