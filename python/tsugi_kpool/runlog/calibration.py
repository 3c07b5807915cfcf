"""What a worker has fitted to its held-out rows after the last step, so that ``pull`` gives the same classifier."""

from typing import NamedTuple

from .log import RunLog
from .objects import Contents, Objects


class StoredCalibration(NamedTuple):
    #: The steps of the result to which it was fitted. A run that is extended needs another.
    steps: int
    #: What each tensor is divided by, under its key in a PEFT checkpoint.
    divisors: dict[str, float]
    #: These replace the files that the run has stored at its start.
    files: dict[str, str]

    def write(self, objects: Objects, run_id: str) -> None:
        objects.write(_name(run_id), Contents(self._asdict()))


def calibration_of(log: RunLog) -> StoredCalibration:
    """Return that of the log's state, or one that changes nothing."""
    ledger = log.state.ledger
    stored = log.objects.read(_name(ledger.id), 0)
    if stored is None or stored.head["steps"] != ledger.steps:
        return StoredCalibration(ledger.steps, {}, {})
    return StoredCalibration(*(stored.head[name] for name in StoredCalibration._fields))


def _name(run_id: str) -> str:
    return f"{run_id}/calibration"
