"""The ranks over which FSDP2 shards a checked model.

Each pass gathers weights, so all ranks must run the same passes, although their batches differ. The check therefore
decides only by values that all ranks share. It gathers the trained parameters, but no frozen one.
"""

import sys

import torch
import torch.distributed as dist
from torch import Tensor, nn

from ..core.sharding import is_shard, whole


class Ranks:
    """For a model that is not sharded, this is the one process."""

    def __init__(self, model: nn.Module):
        sharded_class = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ())
        self._sharded = [module for module in model.modules() if isinstance(module, sharded_class)]

    def mean(self, value: float) -> float:
        if not self._sharded:
            return value
        values = [0.0] * dist.get_world_size()
        dist.all_gather_object(values, value)
        return sum(values) / len(values)

    def any(self, condition: bool) -> bool:
        return self.mean(condition) > 0

    def gradient_of(self, parameter: Tensor) -> Tensor:
        """Return that of the mean loss, in float32. Adapters that were added after the sharding are not sharded."""
        gradient = whole(torch.zeros_like(parameter) if parameter.grad is None else parameter.grad).float()
        if self._sharded and not is_shard(parameter):
            dist.all_reduce(gradient)
            gradient /= dist.get_world_size()
        return gradient

    def reshard(self) -> None:
        """After a pass without gradients, the outermost module keeps gathered copies in place of its parameters."""
        for module in self._sharded:
            module.reshard()


@torch.no_grad()
def write_shard(parameter: Tensor, value: Tensor) -> None:
    """FSDP2 reads the shard's own memory, so assigning to ``data`` would have no effect."""
    from torch.distributed.tensor import DTensor, distribute_tensor

    assert isinstance(parameter, DTensor)
    value = value.to(parameter.dtype)
    parameter.copy_(distribute_tensor(value, parameter.device_mesh, parameter.placements, src_data_rank=None))
