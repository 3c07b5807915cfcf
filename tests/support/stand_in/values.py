"""Gives masks, labels and indexes their true values on the stand-in, in a process that has ``counts.c`` preloaded.

No floating-point kernel computes, and large tensors are never touched. Inside :class:`Values`, small integer and
boolean operations are repeated on the host, so that code which reads a mask takes the branch that it would on a GPU.
"""

import ctypes
import functools
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch._ops import OpOverload
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map

CPU = torch.device("cpu")
#: Operators that read the number of true elements of a mask, to allocate their result.
_COUNTING = ("nonzero", "index", "index_put_", "index_put", "_index_put_impl_", "masked_select")


@functools.cache
def variable(name: str) -> ctypes.c_long:
    """Return a variable of the mocks, by its name without ``stand_in_``."""
    return ctypes.c_long.in_dll(ctypes.CDLL("libcuda.so.1" if name == "launches" else None), f"stand_in_{name}")


def tensors_in(values: Iterable[object]) -> list[Tensor]:
    found = []
    for value in values:
        if isinstance(value, Tensor):
            found.append(value)
        elif isinstance(value, list | tuple):
            found += tensors_in(value)
    return found


def on_host(tensor: Tensor) -> Tensor:
    """Return a CPU tensor on the same memory."""
    if not tensor.is_cuda:
        return tensor
    if not tensor.numel():
        return torch.empty(tensor.shape, dtype=tensor.dtype, device=CPU)
    return at_address(tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride())


def at_address(address: int, dtype: torch.dtype, shape: Sequence[int], strides: Sequence[int]) -> Tensor:
    elements = 1 + sum((size - 1) * stride for size, stride in zip(shape, strides))
    storage = torch._C._construct_storage_from_data_pointer(address, CPU, elements * dtype.itemsize)
    return torch.empty(0, dtype=dtype, device=CPU).set_(storage, 0, shape, strides)


def _for_host(value: object) -> object:
    if isinstance(value, torch.device):
        return CPU
    return on_host(value) if isinstance(value, Tensor) else value


def _is_index(tensor: Tensor) -> bool:
    return not tensor.is_floating_point() and tensor.dtype is not torch.uint8 and tensor.numel() <= 2**16


def _uneven_counts(rows: int, experts: int) -> Tensor:
    """Return the rows of each expert. Of 128 experts, the busiest gets 5 times the mean, and the idlest a third."""
    shares = (1 / torch.arange(9, 9 + experts, dtype=torch.float64, device=CPU)).cumsum(0)
    ends = (rows * shares / shares[-1]).round()
    return ends.diff(prepend=ends.new_zeros(1))


class Values(TorchDispatchMode):
    def __torch_dispatch__(
        self, op: OpOverload, types: object, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        if op.is_view:
            return op(*args, **kwargs)

        given = tensors_in(args)
        if op._opname in _COUNTING:
            masks = given[:1] if op._opname == "nonzero" else [x for x in given[1:] if x.dtype is torch.bool]
            variable("scalar").value = int(on_host(masks[0]).count_nonzero()) if masks else -1
        elif op._opname == "_local_scalar_dense" and given[0].is_floating_point():
            variable("scalar").value = 0  # instead of whatever the memory holds
        result = op(*args, **kwargs)
        variable("scalar").value = -1

        made = tensors_in([result])
        if op._opname == "histc":  # which counts the choices of a router, whose logits have no values
            on_host(result).copy_(_uneven_counts(given[0].numel(), len(result)))
        elif made and all(map(_is_index, given)) and all(x.is_cuda and _is_index(x) for x in made):
            computed = op(*tree_map(_for_host, args), **tree_map(_for_host, kwargs))
            for tensor, value in zip(made, tensors_in([computed])):
                on_host(tensor).copy_(value)
        return result
