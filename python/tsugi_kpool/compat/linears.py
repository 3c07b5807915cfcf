"""The two operators of the former Inductor pass. Nothing here calls them, but released programs may name them.

They compute several LoRA layers with the same input, one after the other. A, B and scaling are concatenated over the
layers, and ``counts`` gives each layer's number of adapters.
"""

import itertools

import torch
from torch import Tensor

SCHEMAS = (
    "_lora_linears(Tensor x, Tensor[] weight, Tensor?[] bias, Tensor[] A, Tensor[] B, float[] scaling, int[] counts)"
    " -> (Tensor[], Tensor)",
    "_lora_linears_backward(Tensor[] grad, Tensor x, Tensor[] h, Tensor[] weight, Tensor[] A, Tensor[] B,"
    " float[] scaling, int[] counts) -> (Tensor, Tensor[], Tensor[])",
)


def define(library: torch.library.Library) -> None:
    for schema, kernel in zip(SCHEMAS, (_forward, _backward)):
        library.impl(library.define(schema), kernel, "CompositeImplicitAutograd")


def _adapters_by_layer(counts: list[int]) -> list[slice]:
    ends = itertools.accumulate(counts, initial=0)
    return [slice(start, end) for start, end in itertools.pairwise(ends)]


def _forward(
    x: Tensor,
    weight: list[Tensor],
    bias: list[Tensor | None],
    A: list[Tensor],
    B: list[Tensor],
    scaling: list[float],
    counts: list[int],
) -> tuple[list[Tensor], Tensor]:
    """Return each layer's y, and the concatenated h."""
    outputs = [
        torch.ops.tsugi.lora_linear(x, weight[layer], bias[layer], A[own], B[own], scaling[own])
        for layer, own in enumerate(_adapters_by_layer(counts))
    ]
    return outputs, torch.ops.tsugi.lora_shrink(x, A)


def _backward(
    grad: list[Tensor],
    x: Tensor,
    h: list[Tensor],
    weight: list[Tensor],
    A: list[Tensor],
    B: list[Tensor],
    scaling: list[float],
    counts: list[int],
) -> tuple[Tensor, list[Tensor], list[Tensor]]:
    """Return dx summed over the layers, dA and dB."""
    dx = torch.zeros_like(x)
    dA: list[Tensor] = []
    dB: list[Tensor] = []
    for layer, own in enumerate(_adapters_by_layer(counts)):
        own_dx, own_dA, own_dB = torch.ops.tsugi.lora_backward(
            grad[layer], x, h[layer], weight[layer], A[own], B[own], scaling[own]
        )
        dx = dx + own_dx
        dA += own_dA
        dB += own_dB
    return dx, dA, dB
