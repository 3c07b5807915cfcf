"""Fused operators for several LoRA linear layers with the same input, used by ``backend/graph.py``.

x and its gradient are read and written once for all layers. Dropout and row weights are not supported. A, B and scaling
are concatenated over the layers, and ``counts`` gives each layer's number of adapters.
"""

import torch

from .autograd import below_autograd, overload

SCHEMAS = (
    "_lora_linears(Tensor x, Tensor[] weight, Tensor?[] bias, Tensor[] A, Tensor[] B, float[] scaling, int[] counts)"
    " -> (Tensor[], Tensor)",
    "_lora_linears_backward(Tensor[] grad, Tensor x, Tensor[] h, Tensor[] weight, Tensor[] A, Tensor[] B, float[] scaling,"
    " int[] counts) -> (Tensor, Tensor[], Tensor[])",
)


def _each(values, counts):
    """Split ``values`` by layer."""
    end = 0
    for count in counts:
        end += count
        yield values[end - count : end]


def _rows(t):
    return t.reshape(-1, t.shape[-1])


def _forward(x, weight, bias, A, B, scaling, counts):
    """Return each layer's y, and the concatenated h."""
    h = overload("lora_shrink")(x, A)
    widths = [sum(a.shape[0] for a in own) for own in _each(A, counts)]
    results = []
    for w, b, own_h, own_B, s in zip(weight, bias, h.split(widths, -1), _each(B, counts), _each(scaling, counts)):
        y = x.new_empty((*x.shape[:-1], w.shape[0]))
        overload("_lora_expand_over_")(y, b, own_h, own_B, s)
        y.view(-1, w.shape[0]).addmm_(_rows(x), w.t())
        results.append(y)
    return results, h


def _backward(grad, x, h, weight, A, B, scaling, counts):
    """Return dx summed over the layers, dA and dB."""
    dh: list[torch.Tensor] = []
    dB: list[torch.Tensor] = []
    dx = x.new_empty(x.shape)
    for dy, w, own_h, own_B, s in zip(grad, weight, h, _each(B, counts), _each(scaling, counts)):
        own_dh, own_dB = overload("_lora_expand_backward")(dy, own_h, own_B, s, True)
        _rows(dx).addmm_(_rows(dy), w, beta=1 if dh else 0)
        dh.append(own_dh)
        dB += own_dB
    dA = overload("_lora_shrink_backward_")(dx, True, torch.cat(dh, -1), x, A)
    return dx, dA, dB


def define(library: torch.library.Library) -> None:
    """Register the operators. They are composed of native operators and so work on both devices."""
    for schema, kernel in zip(SCHEMAS, (_forward, _backward)):
        name = library.define(schema)
        for key in ("CPU", "CUDA"):
            library.impl(name, lambda *args, kernel=kernel: below_autograd(kernel, *args), key)
