"""LoRA on torch's own matmuls: on a GPU without this package's kernels, and where a layer is bound by its launches.

PEFT casts the input, scales the adapter's output and adds it, which are all passes over memory. Here the matmul with B
does the scaling and accumulates into the base layer's output.
"""

from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ...ops import autograd
from ...ops.autograd import LazyWeight
from ..core.plan import Adapters, device_type, is_autocast, is_hooked
from ..frozen import dequantized
from ..frozen.quantized import is_quantized


def lora_linear(x: Tensor, weight: Tensor | LazyWeight, bias: Tensor | None, groups: Sequence[Adapters]) -> Tensor:
    """Compute a dense layer with its adapters."""
    rows = _rows_of(x)
    if is_autocast(x):  # once for all matmuls
        rows = rows.to(torch.get_autocast_dtype(device_type(x)))
    y = dequantized.Linear.apply(rows, weight, bias) if isinstance(weight, LazyWeight) else F.linear(rows, weight, bias)
    y = _add(y, rows, groups, may_overwrite=True)
    return y.view(*x.shape[:-1], y.shape[1])


def lora_delta(base: nn.Module, x: Tensor, groups: Sequence[Adapters]) -> Tensor:
    """Call any base layer, and add the adapters to its output."""
    rows = _rows_of(x)
    # Only bitsandbytes' layers are known to keep no reference to their output, and to take any leading sizes.
    is_known = is_quantized(base) and not is_hooked(base)
    y = base(rows) if is_known else _rows_of(base(x))
    y = _add(y, rows, groups, may_overwrite=is_known and not y._is_view())
    return y.view(*x.shape[:-1], y.shape[1])


def _rows_of(x: Tensor) -> Tensor:
    return x.reshape(x.shape[:-1].numel(), x.shape[-1])


def _add(y: Tensor, rows: Tensor, groups: Sequence[Adapters], may_overwrite: bool) -> Tensor:
    dtype = torch.get_autocast_dtype(device_type(rows)) if is_autocast(rows) else groups[0][0][0].dtype
    rows = rows if rows.dtype is dtype else rows.to(dtype)
    # A dispatch mode may have cached y, as selective checkpointing does.
    add = Tensor.addmm_ if may_overwrite and not autograd.in_dispatch_mode() else torch.addmm

    for A, B, scaling, dropout_p in groups:
        for a, b, scale in zip(A, B, scaling):
            dropped = torch.native_dropout(rows, dropout_p, True)[0] if dropout_p else rows  # as in group.py
            h = F.linear(dropped, a)
            if y.dtype is dtype:
                y = add(y, h, b.to(dtype).t(), alpha=scale)
            else:
                y = torch.add(y, F.linear(h, b), alpha=scale).to(y.dtype)
    return y
