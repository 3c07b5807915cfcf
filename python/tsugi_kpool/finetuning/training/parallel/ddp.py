"""The mode in which several ranks take the steps of one process. Those that would only delay a step stand by."""

from collections.abc import Sequence

from accelerate import Accelerator
from accelerate.data_loader import prepare_data_loader
from torch.utils.data import DataLoader
from transformers import TrainerCallback

from ...errors import FinetuneError
from ..callbacks import RecordRows
from .data_parallel import broadcast_adapter
from .mode import Mode


class DDP(Mode):
    def data_loader(self, accelerator: Accelerator) -> DataLoader[int]:
        """Give every rank the batches of one process."""
        loader = self.workload.loader(self.workload.step_size)
        seed = self._args.seed
        return prepare_data_loader(loader, num_processes=1, process_index=0, use_seedable_sampler=True, data_seed=seed)

    def first_callbacks(self) -> list[TrainerCallback]:
        if self.workload.has_global_batch:
            return []
        return [RecordRows(len(self.workload.rows), self.workload.step_size)]

    def check_schedules(self, of_ranks: Sequence[object]) -> None:
        if len(set(of_ranks)) > 1:
            raise FinetuneError("the ranks have different steps, rates or seeds. Give every machine the same options")

    def send_weights(self) -> None:
        stepping_ranks = self.role.stepping_ranks
        if len(stepping_ranks) < self._args.world_size:
            broadcast_adapter(self.workload.model, stepping_ranks[0])
