"""Autograd kernel of ``lora_experts``."""

import torch
from torch import Tensor

from . import autograd, fakes


class _LoraExperts(autograd._LoraApply):
    """Computes (y, h) for ``lora_experts``, with the saved tensors and the backward pass of ``lora_delta``.

    ``settings`` is (scaling, dropout_p, K, in_place, rows). If x is ``tokens[rows]``, ``tokens`` is saved instead of x,
    which repeats each token once per expert.
    """

    @staticmethod
    def forward(ctx, base, x, ends, tokens, rng, row_weights, settings, *adapters):
        scaling, dropout_p, count, in_place, ctx.rows = settings
        A, B = adapters[:count], adapters[count:]
        if in_place:
            y = base.detach()  # the same storage with a separate autograd history
            h = add_onto(y, x, ends, A, B, scaling)
        else:
            args = (base, x, ends, A, B, scaling, dropout_p, rng, row_weights, ctx.needs_input_grad[5])
            native = torch.ops.tsugi._lora_experts_apply.default
            try:
                y, h = autograd.below_autograd(native, *args)
            except NotImplementedError:  # from a tensor subclass, whose message has only the internal operator name
                fakes.refusal(native)(*args)
        kept = x if ctx.rows is None else tokens
        autograd._LoraApply._keep(ctx, kept, h, ends, rng, row_weights, settings, adapters, is_moe=True)
        return y, h


def lora_experts(base, x, ends, A, B, scaling, dropout_p=0.0, rng=None, row_weights=None):
    if autograd.wants_grad(scaling):
        autograd.refuse_grad("lora_experts", None, scaling)
    args = (base, x, ends, A, B, scaling, dropout_p, rng, row_weights)
    if autograd.transformed():
        return fakes.composed(torch.ops.tsugi.lora_experts.default)(*args)
    tensors = isinstance(base, Tensor) and isinstance(ends, Tensor)
    if not (autograd.wants_grad(base, x, A, B, row_weights) and autograd.are_lists(A, B) and tensors):
        return autograd.below_autograd(torch.ops.tsugi.lora_experts.default, *args)
    settings = scaling, dropout_p, len(A), False, None
    return _LoraExperts.apply(base, x, ends, None, rng, row_weights, settings, *A, *B)[0]


def lora_experts_onto(y, x, ends, A, B, scaling, tokens=None, rows=None):
    """Compute ``lora_experts`` in place on a fresh, unshared matmul output y. With ``rows``, x is tokens[rows]."""
    if autograd.transformed() or autograd.in_dispatch_mode():
        return lora_experts(y, x, ends, A, B, scaling)
    if autograd.wants_grad(y, x, A, B):
        tokens = None if rows is None else tokens
        return _LoraExperts.apply(y, x, ends, tokens, None, None, (scaling, 0.0, len(A), True, rows), *A, *B)[0]
    add_onto(y, x, ends, A, B, scaling)
    return y


def add_onto(y, x, ends, A, B, scaling):
    """Update y in place below autograd, bump its version counter and return h."""
    h = autograd.below_autograd(torch.ops.tsugi._lora_experts_add_.default, y, x, ends, A, B, scaling)
    torch.autograd.graph.increment_version(y)
    return h
