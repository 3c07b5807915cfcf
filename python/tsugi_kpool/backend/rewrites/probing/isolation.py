"""Keeps a probe independent of torch's global state without changing that state, which other threads rely on."""

import functools
import math
from collections.abc import Callable, Mapping

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map_only

#: The functions that ``torch.set_float32_matmul_precision`` may let round to bfloat16.
_MATMULS = frozenset({"linear", "matmul", "__matmul__", "mm", "bmm", "addmm", "baddbmm", "einsum"})


class DrawsRandomNumbers(Exception):
    """The probed code would have advanced torch's generator."""


class Isolated(TorchFunctionMode):
    """Computes in full precision whichever kernels the user has enabled, and uses no global generator."""

    def __torch_function__(
        self,
        function: Callable[..., object],
        types: object,
        args: tuple[object, ...] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        kwargs = kwargs or {}
        name = getattr(function, "__name__", "")
        if name in _MATMULS or name.startswith("conv"):
            _require_data(name, args, kwargs)
        if name == "scaled_dot_product_attention":
            return _in_float64(_attention, args, kwargs)
        if name in _MATMULS and "out" not in kwargs and _is_rounded():
            return _in_float64(function, args, kwargs)

        if _draws(name, kwargs):
            if function is torch.rand and args in (([],), ((),)):  # LayerDrop, which then keeps the layer
                return torch.ones(())
            raise DrawsRandomNumbers(name)
        return function(*args, **kwargs)


def _require_data(name: str, args: tuple[object, ...], kwargs: Mapping[str, object]) -> None:
    """torch multiplies a real tensor by one without data, and returns uninitialized memory. Other operators raise."""
    is_meta = {each.is_meta for each in tree_leaves((args, kwargs)) if isinstance(each, Tensor)}
    if len(is_meta) > 1:
        raise RuntimeError(f"{name} uses a weight that is too large for a probe")


def _is_rounded() -> bool:
    return torch._C._get_fp32_precision_getter("mkldnn", "matmul") in ("tf32", "bf16")


def _in_float64(function: Callable[..., object], args: tuple[object, ...], kwargs: Mapping[str, object]) -> object:
    dtypes = []

    def widen(x: Tensor) -> Tensor:
        dtypes.append(x.dtype)
        return x.double() if x.is_floating_point() else x

    args, kwargs = tree_map_only(Tensor, widen, (args, kwargs))
    return tree_map_only(Tensor, lambda result: result.to(dtypes[0]), function(*args, **kwargs))


def _draws(name: str, kwargs: Mapping[str, object]) -> bool:
    if "dropout" in name:
        return bool(kwargs.get("training", True) and kwargs.get("p", True))
    return _is_random_operator(name) and kwargs.get("generator") is None


@functools.cache
def _is_random_operator(name: str) -> bool:
    operator = getattr(torch.ops.aten, name, None)
    tags = getattr(getattr(operator, "default", None), "tags", ())
    # torch marks no default overload of these.
    return torch.Tag.nondeterministic_seeded in tags or name in ("gumbel_softmax", "normal", "bernoulli_")


def _attention(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    scale: float | None = None,
    enable_gqa: bool = False,
) -> Tensor:
    """Compute ``scaled_dot_product_attention``, which ``sdpa_kernel`` may have left without a kernel for the CPU."""
    if dropout_p:
        raise DrawsRandomNumbers("attention dropout")
    if enable_gqa:
        key, value = (each.repeat_interleave(query.shape[-3] // each.shape[-3], -3) for each in (key, value))

    scores = query @ key.mT * (query.shape[-1] ** -0.5 if scale is None else scale)
    if is_causal:
        scores = scores + torch.full_like(scores, -math.inf).triu(1)
    if attn_mask is not None:
        scores = scores.where(attn_mask, -math.inf) if attn_mask.dtype is torch.bool else scores + attn_mask

    is_masked = scores.isneginf().all(-1, keepdim=True)
    return F.softmax(scores, -1).masked_fill(is_masked, 0) @ value
