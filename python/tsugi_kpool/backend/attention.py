"""Wraps the ``"sdpa"`` attention function of transformers, for packed batches and accelerated layers.

Causal attention on the CPU runs on this package's kernel, which reads a packed batch in place. Elsewhere, a packed batch is
gathered into rows for torch. Where the CPU emulates 16-bit arithmetic, torch's backward kernel takes about 7 times as long
as in float32, so its attention then runs in float32.
"""

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend

from ..ops.autograd import native, overload
from . import frozen
from .calls import has_swapped_child
from .layout import Layout
from .plan import DEVICE_TYPES, has_cpu_kernels, is_autocast, is_ordinary_call, refuse_context

#: The attribute of a mask's storage that holds the layout of a packed batch. Checkpointing may replace the mask itself.
_LAYOUT = "_tsugi_layout"
#: The fewest queries and the widest head for the CPU kernel.
_MIN_QUERIES, _MAX_WIDTH = 16, 256


def is_installed(functions: Any) -> bool:
    return getattr(functions["sdpa"], "__globals__", None) is globals()


def has_kernel(device: torch.device) -> bool:
    return device.type == "cpu" and "cpu" in DEVICE_TYPES


def mask_of(layout: Layout) -> Tensor:
    """Return the mask of a packed batch. transformers passes a 4D mask on, and any other attention fails on this one."""
    mask = torch.empty(1, 1, 0, 0, dtype=torch.bool, device=layout.device)
    setattr(mask.untyped_storage(), _LAYOUT, layout)
    return mask


def install(functions: Any) -> None:
    """Wrap the ``"sdpa"`` entry of transformers' ``ALL_ATTENTION_FUNCTIONS``, once."""
    original = functions._global_mapping["sdpa"]
    if hasattr(original, "_tsugi_original"):
        return

    @functools.wraps(original)
    def attention(module: Any, query: Any, key: Any, value: Any, attention_mask: Any, *args: Any, **kwargs: Any) -> Any:
        mask, by_torch = attention_mask, functools.partial(_by_torch, original, module)
        if args or not is_ordinary_call():
            return by_torch(query, key, value, mask, *args, **kwargs)
        layout = getattr(mask.untyped_storage(), _LAYOUT, None) if type(mask) is Tensor else None
        is_causal = getattr(module, "is_causal", True) if kwargs.get("is_causal") is None else kwargs["is_causal"]
        is_plain = is_causal and mask is None and query.shape[2] == key.shape[2] >= _MIN_QUERIES
        if (layout or (is_plain and has_swapped_child(module))) and _fits_kernel(query, key, value, kwargs):
            return _on_cpu(query, key, value, layout, kwargs), None
        if layout is not None:
            attend = functools.partial(by_torch, **kwargs)
            return _in_rows(attend, (query, key, value), layout, kwargs.get("sliding_window")), None
        key, value = _with_heads(query, key, value) if is_plain else (key, value)
        return by_torch(query, key, value, mask, **kwargs)

    attention.__dict__["_tsugi_original"] = original
    functions.register("sdpa", attention)


def _fits_kernel(query: Tensor, key: Tensor, value: Tensor, options: dict[str, Any]) -> bool:
    is_usual = not options.get("dropout") and all(options.get(name) is None for name in ("softcap", "position_bias"))
    has_shape = query.shape[3] == value.shape[3] <= _MAX_WIDTH and len(query) == len(key)
    groups = [(query,), (key,), (value,)] if is_autocast(query) else [(query, key, value)]
    return is_usual and has_shape and all(has_cpu_kernels(*group) for group in groups)


def _on_cpu(query: Tensor, key: Tensor, value: Tensor, layout: Layout | None, options: dict[str, Any]) -> Tensor:
    rows, _, length, width = query.shape
    forest = (layout.ends, layout.parents) if layout else ([*range(length, rows * length + 1, length)], [-1] * rows)
    # A padded batch whose window matters has a mask.
    window, scale = layout and options.get("sliding_window"), options.get("scaling") or width**-0.5
    states = (each.to(_compute_dtype(query)).transpose(1, 2).flatten(0, 1) for each in (query, key, value))
    return _CausalAttention.apply(*states, (*forest, scale, window or 0)).unflatten(0, (rows, length))


class _CausalAttention(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, query: Tensor, key: Tensor, value: Tensor, settings: tuple[Any, ...]) -> Tensor:
        output, logsumexp = native(overload("_attention"), query, key, value, *settings)
        ctx.save_for_backward(query, key, value, output, logsumexp)
        ctx.settings = settings
        return output

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        return *native(overload("_attention_backward"), grad, *ctx.saved_tensors, *ctx.settings), None


def _in_rows(attend: Callable[..., Any], states: tuple[Tensor, ...], layout: Layout, window: int | None) -> Tensor:
    """Gather packed states [1, heads, tokens, width] into one row per sequence, attend, and pack the result again."""
    to_rows, from_rows = layout.as_rows
    rows = (_select(each[0].transpose(0, 1), to_rows).unflatten(0, (-1, layout.longest)) for each in states)
    query, key, value = (each.transpose(1, 2) for each in rows)
    # Causal attention ignores the padding, because it follows all real tokens of its row.
    if window and layout.longest > window:
        band = query.new_ones(1, 1, layout.longest, layout.longest, dtype=torch.bool).tril_().triu_(1 - window)
        output, _ = attend(query, key, value, band)
    else:
        output, _ = attend(query, *_with_heads(query, key, value), None)
    return _select(output.flatten(0, 1), from_rows)[None]


def _select(tokens: Tensor, index: Tensor | None) -> Tensor:
    return tokens if index is None else tokens.index_select(0, index.to(tokens.device))


def _with_heads(query: Tensor, key: Tensor, value: Tensor) -> tuple[Tensor, ...]:
    """Repeat grouped keys and values if no fused kernel takes them, as on a T4. torch would then store all scores."""
    if (groups := query.shape[1] // key.shape[1]) > 1 and query.is_cuda:
        query, key, value = (each.to(_compute_dtype(query)) for each in (query, key, value))
        if torch._fused_sdp_choice(query, key, value, is_causal=True, enable_gqa=True) == SDPBackend.MATH.value:
            return key.repeat_interleave(groups, 1), value.repeat_interleave(groups, 1)
    return key, value


def _by_torch(original: Any, module: nn.Module, query: Tensor, *args: Any, **kwargs: Any) -> Any:
    is_emulated = query.is_cpu and query.shape[2] > 1 and (dtype := _compute_dtype(query)) in frozen.SLOW_DTYPES
    if not (is_emulated and has_swapped_child(module) and refuse_context(query) is None):
        return original(module, query, *args, **kwargs)
    with torch.autocast("cpu", enabled=False):
        output, weights = original(
            module, query.float(), *map(_widen, args), **{k: _widen(v) for k, v in kwargs.items()}
        )
    return output.to(dtype), weights


def _compute_dtype(query: Tensor) -> torch.dtype:
    is_cast = is_autocast(query) and query.dtype is not torch.float64
    return torch.get_autocast_dtype(query.device.type) if is_cast else query.dtype


def _widen(value: Any) -> Any:
    return value.float() if isinstance(value, Tensor) and value.is_floating_point() else value
