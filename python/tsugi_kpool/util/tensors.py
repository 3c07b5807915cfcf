"""Batched operations on an adapter's many small tensors; on a GPU, a loop would launch a kernel for each."""

from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor
from torch._utils import _flatten_dense_tensors, _unflatten_dense_tensors


@torch.no_grad()
def flatten(tensors: Sequence[Tensor]) -> Tensor:
    """Flatten and concatenate ``tensors`` into new memory of the widest dtype."""
    return _flatten_dense_tensors(tensors) if len(tensors) > 1 else tensors[0].flatten().clone()


def unflatten(flat: Tensor, like: Sequence[Tensor]) -> list[Tensor]:
    """Return views of ``flat``, which may be longer, in the shapes of ``like``."""
    return list(_unflatten_dense_tensors(flat, like))


def outside_autograd(function: Callable) -> Callable:
    """Run ``function`` under no_grad and outside inference mode, because its tensors are later used in training."""
    return torch.inference_mode(False)(torch.no_grad()(function))


def all_finite(values: Tensor) -> Tensor:
    """Return whether all values are finite. aminmax propagates NaN and is 15x faster than an elementwise check."""
    return torch.stack(torch.aminmax(values)).isfinite().all()


def cpu_capabilities() -> Mapping[str, object]:
    """A torch that is too old for the native library does not list them."""
    return getattr(torch.cpu, "get_capabilities", dict)()
