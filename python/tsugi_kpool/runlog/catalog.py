"""The runs that are stored at one address."""

from ..comm.errors import SyncError
from .experiment import Experiment
from .ledger import Ledger
from .log import Index, read_header
from .objects import Objects
from .status import read_ledger


class Catalog:
    """Lists the runs without reading their weights.

    Attributes:
        numbers: The number of each run by its id, oldest first.
        experiments: The experiment of each run, or None if it has stored none.
    """

    def __init__(self, objects: Objects):
        self.objects, self.index = objects, Index.read(objects)
        self.numbers: dict[str, int] = {}
        self.experiments: dict[str, Experiment | None] = {}
        for number in range(1, self.index.latest + 1):
            try:
                header = read_header(objects, number)
            except SyncError as error:
                if number == self.index.latest:
                    raise
                objects.warn(str(error))
                continue
            if (run_id := header.get("id")) in self.index.snapshots:
                self.numbers[run_id], self.experiments[run_id] = number, Experiment.stored_in(header)

    def ledger(self, run_id: str) -> Ledger:
        """Return a run's ledger, which may be a few seconds older than its log."""
        ledger = read_ledger(self.objects, run_id, self.index.snapshots[run_id])
        if ledger is None:
            raise SyncError(
                f"run {run_id} at {self.objects.store} has no readable status. Check the key after # in the address"
            )
        return ledger
