"""Runs the backward pass of scaled dot-product attention in float32 on CPUs that emulate bfloat16 and float16.

There torch's 16-bit backward kernel takes about 7 times as long as the float32 one. The forward pass is torch's, unchanged, and
activations are saved in 16 bits. This wraps transformers' ``"sdpa"`` attention function, and acts only on attention modules
whose projections are accelerated.
"""

import functools
import math
from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.attention import SDPBackend
from torch.overrides import TorchFunctionMode

from . import frozen
from .calls import has_swapped_child
from .plan import is_autocast, refuse_context


def install(functions: Any) -> None:
    """Wrap the ``"sdpa"`` entry of transformers' ``ALL_ATTENTION_FUNCTIONS``, once."""
    original = functions._global_mapping["sdpa"]
    if hasattr(original, "_tsugi_original"):
        return

    @functools.wraps(original)
    def attention(module: nn.Module, query: Tensor, key: Tensor, value: Tensor, *args: Any, **kwargs: Any) -> Any:
        if not _applies(module, query, key, value):
            return original(module, query, key, value, *args, **kwargs)
        if not torch.compiler.is_compiling():
            with _Float32Backward():
                return original(module, query, key, value, *args, **kwargs)
        # The compiler saves the 16-bit inputs and repeats the casts. SDPA takes a float32 mask with any dtype.
        dtype, args, kwargs = _compute_dtype(query), tuple(map(_widen, args)), {k: _widen(v) for k, v in kwargs.items()}
        with torch.autocast("cpu", enabled=False):
            output, weights = original(module, query.float(), key.float(), value.float(), *args, **kwargs)
        return output.to(dtype), weights

    attention.__dict__["_tsugi_original"] = original
    functions.register("sdpa", attention)


def _compute_dtype(query: Tensor) -> torch.dtype:
    return torch.get_autocast_dtype("cpu") if is_autocast(query) and query.dtype is not torch.float64 else query.dtype


def _widen(value: Any) -> Any:
    return value.float() if isinstance(value, Tensor) and value.is_floating_point() else value


def _applies(module: nn.Module, query: Tensor, key: Tensor, value: Tensor) -> bool:
    return (
        torch.is_grad_enabled()
        and query.is_cpu
        and (query.requires_grad or key.requires_grad or value.requires_grad)
        and _compute_dtype(query) in frozen.SLOW_DTYPES
        and has_swapped_child(module)
        and refuse_context(query) is None
    )


class _Float32Backward(TorchFunctionMode):
    def __torch_function__(self, function: Callable, types: Any, args: tuple = (), kwargs: dict | None = None) -> Any:
        return (_sdpa if function is F.scaled_dot_product_attention else function)(*args, **(kwargs or {}))


def _sdpa(
    query: Tensor, key: Tensor, value: Tensor, attn_mask: Tensor | None = None, *args: Any, **options: Any
) -> Tensor:
    options |= zip(("dropout_p", "is_causal"), args)
    dtype = _compute_dtype(query)
    if is_autocast(query):
        query, key, value = query.to(dtype), key.to(dtype), value.to(dtype)
        attn_mask = attn_mask if attn_mask is None or attn_mask.dtype is torch.bool else attn_mask.to(dtype)
    # torch's other backend computes in float32 already.
    if torch._fused_sdp_choice(query, key, value, attn_mask, **options) != SDPBackend.FLASH_ATTENTION.value:
        return F.scaled_dot_product_attention(query, key, value, attn_mask, **options)
    return _FlashAttention.apply(query, key, value, attn_mask, options.get("is_causal", False), options.get("scale"))


def _additive(mask: Tensor | None, dtype: torch.dtype) -> Tensor | None:
    if mask is None:
        return None
    return torch.where(mask, 0.0, -math.inf).to(dtype) if mask.dtype is torch.bool else mask.to(dtype)


class _FlashAttention(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None, is_causal: bool, scale: float | None
    ) -> Tensor:
        additive = mask if mask is not None and mask.is_floating_point() else _additive(mask, query.dtype)
        output, logsumexp = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu(
            query, key, value, 0.0, is_causal, attn_mask=additive, scale=scale
        )
        ctx.save_for_backward(query, key, value, output, logsumexp, mask)
        ctx.is_causal, ctx.scale = is_causal, scale
        return output

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        *tensors, logsumexp, mask = ctx.saved_tensors
        with torch.autocast("cpu", enabled=False):
            grads = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu_backward(
                *(tensor.float() for tensor in (grad, *tensors)),
                logsumexp,
                0.0,
                ctx.is_causal,
                attn_mask=_additive(mask, torch.float32),
                scale=ctx.scale,
            )
        return *(each.to(grad.dtype) for each in grads), None, None, None
