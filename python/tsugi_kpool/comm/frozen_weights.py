"""Keeps weights that all ranks already have off the link. DistributedDataParallel would broadcast the whole model."""

import contextlib
from collections.abc import Iterator, Mapping

import torch.distributed as dist
from torch import Tensor, nn

from ..util.warn import warn_user
from .consistency import digest_of
from .job import from_all_ranks
from .stored_values import stored_bits

_IGNORED = "_ddp_params_and_buffers_to_ignore"


def differing(tensors: Mapping[str, Tensor]) -> list[str]:
    """Return the names of the tensors that a broadcast would change. If there are none, only one hash is sent."""
    what, size = "compare the weights", dist.get_world_size()
    own = {name: f"{each.dtype} {list(each.shape)}: {stored_bits(each.data)}" for name, each in tensors.items()}
    if len(set(from_all_ranks(what, digest_of(own), size))) == 1:
        return []

    of_ranks = from_all_ranks(what, own, size)
    names = dict.fromkeys(name for each in of_ranks for name in each)
    return [name for name in names if len({each.get(name) for each in of_ranks}) > 1]


@contextlib.contextmanager
def without_broadcast(model: nn.Module) -> Iterator[None]:
    """A DDP wrapper that is created in this block broadcasts only the frozen weights that differ between ranks."""
    before = getattr(model, _IGNORED, [])
    frozen: dict[str, Tensor] = {name: p for name, p in model.named_parameters() if not p.requires_grad}
    frozen |= {name: buffer for name, buffer in model.named_buffers() if ".base_layer." in name}  # as in GPTQ
    frozen = {name: tensor for name, tensor in frozen.items() if name not in before}

    unequal = differing(frozen)
    if unequal and dist.get_rank() == 0:
        megabytes = sum(frozen[name].nbytes for name in unequal if name in frozen) / 1e6
        warn_user(
            f"the ranks differ in {len(unequal)} frozen weights, such as {unequal[0]}, so rank 0 sends its own "
            f"({megabytes:,.1f} MB). Load the same checkpoint on every rank, and seed any random initialization"
        )

    setattr(model, _IGNORED, [*before, *frozen.keys() - unequal])
    try:
        yield
    finally:
        setattr(model, _IGNORED, before)  # a weight may be unfrozen for a later wrapper
