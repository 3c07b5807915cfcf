"""A device like Apple's MPS, for a test process of its own: no float64, no NumPy view, and no kernel of this package."""

from __future__ import annotations

import torch
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

_setup_privateuseone_for_python_backend("limited")
DEVICE = torch.device("limited", 0)
COPIES = (torch.ops.aten.copy_.default, torch.ops.aten._to_copy.default)


class OnDevice(torch.Tensor):
    """Keeps its values in a CPU tensor."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, values):
        if values.dtype == torch.float64:
            raise TypeError("this device does not support float64")
        layout = dict(strides=values.stride(), storage_offset=values.storage_offset(), dtype=values.dtype)
        tensor = torch.Tensor._make_wrapper_subclass(cls, values.shape, **layout, device=DEVICE)
        tensor.cpu_values = values
        return tensor

    def tolist(self):
        return self.cpu_values.tolist()

    @classmethod
    def __torch_dispatch__(cls, op, types, args=(), kwargs=None):
        kwargs = dict(kwargs or {})
        tensors = [each for each in tree_leaves((args, kwargs)) if isinstance(each, torch.Tensor)]
        assert op.namespace == "aten", f"{op} has no kernel for this device"
        assert op in COPIES or all(isinstance(each, cls) or each.dim() == 0 for each in tensors), f"{op} mixes devices"
        stays = (kwargs.get("device") or DEVICE).type == DEVICE.type
        if "device" in kwargs:
            kwargs["device"] = torch.device("cpu")
        args, kwargs = tree_map_only(cls, lambda each: each.cpu_values, (args, kwargs))
        inputs = {id(getattr(each, "cpu_values", each)): each for each in tensors} if op._schema.is_mutable else {}
        result = op(*args, **kwargs)
        return tree_map_only(
            torch.Tensor, lambda t: inputs[id(t)] if id(t) in inputs else cls(t) if stays else t, result
        )


def _copy_from(source, target, non_blocking=False):
    getattr(target, "cpu_values", target).copy_(getattr(source, "cpu_values", source))
    return target


_library = torch.library.Library("aten", "IMPL", "PrivateUse1")
_library.impl("empty.memory_format", lambda size, dtype=None, **_: OnDevice(torch.empty(size, dtype=dtype)))
_library.impl("empty_strided", lambda *shape, dtype=None, **_: OnDevice(torch.empty_strided(*shape, dtype=dtype)))
_library.impl("_copy_from", _copy_from)
_library.impl("arange.start_step", lambda *range, dtype=None, **_: OnDevice(torch.arange(*range, dtype=dtype)))
