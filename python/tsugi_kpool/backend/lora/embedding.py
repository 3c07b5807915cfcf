"""LoRA on embeddings: gather columns of A, multiply by B and add the result to the base embedding."""

from typing import Any

import torch
from torch import Tensor
from torch.nn.parameter import Parameter

from ... import ops
from ...ops import reference
from ..core.plan import (
    ADAPTER_DTYPES,
    PARAMETER,
    Plan,
    in_dispatch_mode,
    is_hooked,
    is_plain,
    refuse_context,
    refuse_state,
)
from ..core.refusal import Refusal
from .adapters import Adapter, kind_of, read_each, read_scaling
from .dora import norm


class EmbeddingPlan(Plan):
    """PEFT indexes A^T, which yields a transposed dense gradient. Indexing A keeps the gradient in A's layout."""

    __slots__ = ("base", "adapters", "factor")
    op = "lora_expand_"

    def __init__(self, base: Any, adapters: list[Adapter], factor: Tensor | None):
        self.base, self.adapters, self.factor = base, adapters, factor

    @classmethod
    def read(cls, layer: Any, args: tuple, kwargs: dict) -> "EmbeddingPlan | Refusal":
        if refused := refuse_state(layer, bool(args or kwargs)):
            return refused
        base = layer.get_base_layer()
        weight = base._parameters.get("weight")
        if not is_plain(weight):
            return Refusal("the embedding's weight is not a plain nn.Parameter")
        if base.max_norm is not None or base.scale_grad_by_freq or base.sparse:
            return Refusal("the embedding has max_norm, scale_grad_by_freq or sparse gradients")
        adapters = read_each(layer, _read, "lora_embedding_A")
        if isinstance(adapters, Refusal):
            return adapters
        if adapters[0].a.dtype not in ADAPTER_DTYPES.get(weight.dtype, ()):
            return Refusal("the adapters' dtype is not the embedding's, nor a wider one")
        return cls(base, adapters, layer._get_embed_scale())

    def refuse(self, layer: Any, x: Any) -> Refusal | None:
        if self.adapters[0].a.device != x.device:
            return Refusal("the adapters are on another device than the input")
        return refuse_context(x)

    def compute(self, layer: Any, x: Tensor) -> Tensor:
        y = layer._modules["base_layer"](x)
        dtype, ids, padding = y.dtype, x.reshape(-1), self.base.padding_idx
        H: list[Tensor] = []
        B: list[Tensor] = []
        scaling: list[float] = []
        for adapter in self.adapters:
            h = adapter.a.index_select(1, ids).mT
            if padding is not None and h.requires_grad:
                h = torch.where((ids == padding).unsqueeze(1), h.detach(), h)  # the padding column gets no gradient
            H.append(h if self.factor is None else h * self.factor.to(h.dtype))
            B.append(adapter.b)
            scaling.append(adapter.scaling)
            if adapter.magnitude is not None:
                norms = norm(layer, self.base.weight, adapter, transposed=True)
                y = (_expanded(y, H, B, scaling) * (adapter.magnitude / norms)).to(dtype)
                H, B, scaling = [], [], []
        return _expanded(y, H, B, scaling) if H else y


def _read(layer: Any, name: str) -> Adapter | Refusal:
    a, b, scaling = layer.lora_embedding_A[name], layer.lora_embedding_B[name], read_scaling(layer, name)
    if not all(is_plain(factor) and factor.ndim == 2 for factor in (a, b)):
        return PARAMETER
    if isinstance(scaling, Refusal):
        return scaling
    if getattr(layer, "input_fns", {}).get(name) is not None:
        return Refusal("the embedding is sharded by tensor parallelism")
    variant, magnitude = layer.lora_variant.get(name), None
    kind = None if variant is None else kind_of(variant)
    if kind == "DoraEmbeddingVariant":
        module = layer.lora_magnitude_vector[name]
        magnitude = module._parameters.get("weight")
        device = layer.get_base_layer().weight.device
        if type(magnitude) is not Parameter or magnitude.device != device or is_hooked(module):
            return Refusal("DoRA whose magnitude is not a plain nn.Parameter on the embedding's device, or has hooks")
    elif kind not in (None, "MiCAEmbeddingVariant"):
        return Refusal(f"LoRA variant {type(variant).__name__}")
    if isinstance(scaling, Tensor):
        return Adapter(name, a, b * scaling, 1.0, magnitude=magnitude)
    return Adapter(name, a, b, scaling, magnitude=magnitude)


def _expanded(y: Tensor, H: list[Tensor], B: list[Tensor], scaling: list[float]) -> Tensor:
    """Return y + sum of s h B^T in y's dtype."""
    if not torch.compiler.is_compiling() and in_dispatch_mode():
        parts = [s * (h @ b.mT) for h, b, s in zip(H, B, scaling)]
        return (y + torch.stack(parts).sum(0).view(y.shape)).to(y.dtype)
    return _Expanded.apply(y, torch.cat(H, dim=1), scaling, *B)


class _Expanded(torch.autograd.Function):
    """A differentiable, out-of-place ``lora_expand_``."""

    @staticmethod
    def forward(ctx: Any, y: Tensor, h: Tensor, scaling: list[float], *B: Tensor) -> Tensor:
        ctx.save_for_backward(h, *B)
        ctx.scaling = scaling
        result = y.clone(memory_format=torch.contiguous_format)  # autograd forbids in-place edits of a returned view
        ops.lora_expand_(result.view(-1, y.shape[-1]), h.contiguous(), B, scaling)
        return result

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple:
        h, *B = ctx.saved_tensors
        rows = grad.reshape(-1, grad.shape[-1])
        dh = reference.grad_h(rows, B, ctx.scaling, h.dtype)
        ranks = [b.shape[1] for b in B]
        return grad, dh, None, *reference.grad_B(rows, h, ranks, B[0].dtype, ctx.scaling)
