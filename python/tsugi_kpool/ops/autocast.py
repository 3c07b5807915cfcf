"""Autocast kernels of the operators."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from .checks import FLOATS


def caster(device_type: str) -> Callable[[Any], Any]:
    dtype = torch.get_autocast_dtype(device_type)

    def cast(value: Any) -> Any:
        if isinstance(value, Tensor) and value.dtype is not dtype:
            # float64 is left alone, as autocast does everywhere.
            eligible = value.is_floating_point() and value.dtype != torch.float64 and value.device.type == device_type
            return value.to(dtype) if eligible else value
        return [cast(item) for item in value] if isinstance(value, (list, tuple)) else value

    return cast


def _is_wider(base: Any, low: Any) -> bool:
    """Return whether ``base`` differs in dtype from the autocast input, so that the sum must be promoted.

    False for unsupported tensors, which the operator then rejects by name.
    """
    plain = all(
        isinstance(t, Tensor) and t.layout is torch.strided and not t.is_nested and t.dtype in FLOATS
        for t in (base, low)
    )
    return plain and base.dtype != low.dtype


def kernel_for(op: Any, device_type: str, key: str) -> Callable[..., Tensor]:
    """Return a kernel that casts the arguments as autocast does for ``F.linear``, except base and row weights."""
    excluded = torch._C.DispatchKeySet(getattr(torch._C.DispatchKey, key))
    names = [argument.name for argument in op._schema.arguments]

    def kernel(*args: Any) -> Tensor:
        with torch._C._ExcludeDispatchKeyGuard(excluded):
            cast = caster(device_type)
            args = tuple(value if name in ("base", "row_weights") else cast(value) for name, value in zip(names, args))
            base, low, *others = args
            if names[0] != "base" or not _is_wider(base, low):
                return op(*args)
            return base + op(low.new_zeros(base.shape), low, *others)

    return kernel
