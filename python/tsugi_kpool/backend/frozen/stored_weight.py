"""The base of the frozen weights that stay as a file has them, and that look like floating-point tensors."""

import contextlib
from typing import NamedTuple, TypeGuard

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map_only


class Storage(NamedTuple):
    """A plain tensor that holds a weight or a part of it."""

    tensor: Tensor
    #: GGUF's name of its blocks, such as "Q4_K". It is empty for floating-point values.
    format: str = ""


class StoredWeight(Tensor):
    """An operator that copies or selects works on the storage. Any other gets decoded values, and none may write."""

    #: The error for an attempt to change the weight.
    FROZEN: str
    #: The name of the blocks, such as "Q4_K", or else that of the dtype.
    format: str

    def storages(self) -> list[Storage]:
        raise NotImplementedError

    def dequantize(self, dtype: torch.dtype | None = None) -> Tensor:
        raise NotImplementedError

    def _on_storage(self, function: torch._ops.OpOverload, given: dict) -> object:
        """Return the result of an operator with these named arguments, or None if it needs the values."""
        raise NotImplementedError

    @property
    def nbytes(self) -> int:  # type: ignore[override]
        return sum(each.tensor.nbytes for each in self.storages())

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, function: torch._ops.OpOverload, types: object, args: tuple = (), kwargs: dict | None = None
    ) -> object:
        given = dict(zip((each.name for each in function._schema.arguments), args)) | (kwargs or {})
        written = [given.get(each.name) for each in function._schema.arguments if each.is_write]
        if any(map(is_stored, tree_leaves(written))):
            raise RuntimeError(cls.FROZEN)
        if function.overloadpacket is torch.ops.aten.to:  # which arrives here only in inference mode
            return function.decompose(*args, **kwargs or {})

        with torch.inference_mode(False) if function.is_view else contextlib.nullcontext():
            if is_stored(args[0]) and (result := args[0]._on_storage(function, given)) is not None:
                return result
            args, kwargs = tree_map_only(cls, cls.dequantize, (args, kwargs))
            return function(*args, **kwargs or {})


def is_stored(value: object) -> TypeGuard[StoredWeight]:
    return isinstance(value, StoredWeight)


def storages_of(weight: Tensor) -> list[Storage]:
    return weight.storages() if is_stored(weight) else [Storage(weight)]


def block_formats(weight: Tensor | None) -> set[str]:
    """Return the formats of GGUF that a weight or its parts are in."""
    return {each.format for each in weight.storages() if each.format} if is_stored(weight) else set()
