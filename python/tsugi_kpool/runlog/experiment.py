"""The experiment that a run trains: its data, the options that change its result, and its planned length."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from .ledger import Ledger
from .objects import Head
from .rows import ENDLESS, RowSet


class Experiment(NamedTuple):
    """It is stored in the run's header and description, and never changes. A longer one starts a successor run."""

    settings: Mapping[str, Any]  # by the names that the user knows
    dataset: str  # a fingerprint; workers with the same one divide the rows
    rows: int  # of an epoch, or 0 if that is unknown
    batch_size: int  # the rows of a step
    steps: int
    counts_rows: bool  # whether a step is ``batch_size`` rows of any workers, or one step of the fastest worker
    is_binding: bool  # whether all workers must have this experiment; otherwise it describes the first one
    is_restart: bool = False  # whether the user has asked not to continue earlier runs

    @staticmethod
    def stored_in(head: Head, if_binding: bool = False) -> "Experiment | None":
        """Return the experiment in a run's header or description. Fields of later releases are ignored."""
        found = Experiment(*fields[: len(Experiment._fields)]) if (fields := head.get("experiment")) else None
        return found if found and (found.is_binding or not if_binding) else None

    @property
    def epoch_steps(self) -> int:
        return -(-self.rows // self.batch_size) or self.steps

    @property
    def end(self) -> int:
        """The position after the last planned row."""
        return self.rows_at(self.steps) if self.counts_rows else ENDLESS

    def rows_at(self, step: int) -> int:
        epoch, rest = divmod(step, self.epoch_steps)
        return epoch * self.rows + rest * self.batch_size

    def step_at(self, rows: int) -> int:
        epoch, rest = divmod(rows, self.rows)
        return epoch * self.epoch_steps + rest // self.batch_size

    def step_of(self, trained: RowSet) -> int:
        """Return the step of a run with these rows. It reaches :attr:`steps` only if no planned row is missing."""
        step = self.step_at(trained.size)
        return min(step, self.steps - 1) if RowSet.below(self.end) - trained else step

    def progress(self, ledger: Ledger) -> tuple[int, int]:
        """Return a run's step and its number of trained rows."""
        trained = ledger.trained_rows(self.dataset)
        return self.step_of(trained) if self.counts_rows else ledger.steps, trained.size

    def is_met(self, ledger: Ledger) -> bool:
        return self.progress(ledger)[0] >= self.steps

    def is_shorter(self, other: "Experiment") -> bool:
        return self.end < other.end if self.counts_rows and other.counts_rows else self.steps < other.steps
