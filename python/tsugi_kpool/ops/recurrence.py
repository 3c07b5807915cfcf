"""The CPU's operators for recurrent layers, with autograd, and their definitions in plain torch, token by token.

``src/ops/layers/causal_conv.rs`` and ``src/cpu/scan`` describe the arguments. The definitions serve for higher
derivatives, for gradients that come through a state, and in float64 as the reference of the tests.
"""

import functools
import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Literal, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.autograd.function import FunctionCtx

from .autograd import below_autograd, eager_apply, must_be_composed, overload

Rule = Literal["_delta_rule", "_mamba2_scan"]


class Forest(NamedTuple):
    """Segment ``s`` ends before token ``ends[s]``, and continues segment ``parents[s]``, or none if that is -1."""

    ends: list[int]
    parents: list[int]

    @classmethod
    def of_rows(cls, rows: int, length: int) -> "Forest":
        return cls([*range(length, rows * length + 1, length)], [-1] * rows)

    def segments(self) -> Iterator[tuple[range, int]]:
        """Yield the tokens and the parent of each segment."""
        return zip(map(range, [0, *self.ends], self.ends), self.parents)


def causal_conv(x: Tensor, weight: Tensor, bias: Tensor | None, forest: Forest, silu: bool) -> Tensor:
    """Convolve [tokens, channels] with [channels, taps]. Only ``x`` gets a gradient."""
    return _causal_conv(x, weight, bias, forest, silu)


def scan(
    rule: Rule, inputs: Sequence[Tensor], initial: Tensor | None, forest: Forest, with_states: bool
) -> tuple[Tensor, Tensor]:
    """Return the output for q, k, v, g and beta, and if asked for, the state after each segment.

    ``initial`` gets no gradient.
    """
    return _scan(*inputs, initial, rule, forest, with_states)


def causal_conv_by_token(x: Tensor, weight: Tensor, bias: Tensor | None, forest: Forest, silu: bool) -> Tensor:
    dtype = torch.promote_types(x.dtype, torch.float32)
    columns, weight = x.to(dtype)[..., None].unbind(), weight.to(dtype)

    sums = []
    windows: list[Tensor] = []
    for tokens, parent in forest.segments():
        window = torch.zeros_like(weight) if parent < 0 else windows[parent]
        for token in tokens:
            window = torch.cat([window[:, 1:], columns[token]], 1)
            sums.append((window * weight).sum(1))
        windows.append(window)

    y = torch.stack(sums) if bias is None else torch.stack(sums) + bias
    return (F.silu(y) if silu else y).to(x.dtype)


def scan_by_token(
    rule: Rule, inputs: Sequence[Tensor], initial: Tensor | None, forest: Forest
) -> tuple[Tensor, Tensor]:
    q, k, v, g, beta = (each.to(torch.promote_types(each.dtype, torch.float32)) for each in inputs)
    q, k = (each.repeat_interleave(v.shape[1] // each.shape[1], 1) for each in (q, k))
    if rule == "_delta_rule":
        q, k = (each * (each.square().sum(2, keepdim=True) + 1e-6).rsqrt() for each in (q, k))
        q = q * q.shape[2] ** -0.5
    if initial is None:
        initial = v.new_zeros(len(forest.ends), *k.shape[1:], v.shape[2])
    steps = [*zip(q[:, :, None], k[:, :, None], v[:, :, None], g.exp()[..., None, None], beta[..., None, None])]

    outputs = []
    states: list[Tensor] = []
    for tokens, parent in forest.segments():
        state = initial[len(states)] if parent < 0 else states[parent]
        for query, key, value, decay, rate in steps[tokens.start : tokens.stop]:
            state = decay * state
            residual = value - key @ state if rule == "_delta_rule" else value
            state = state + key.mT * (rate * residual)
            outputs.append(query @ state)
        states.append(state)
    return torch.stack(outputs)[:, :, 0].to(inputs[2].dtype), torch.stack(states)


class _Context(FunctionCtx):
    saved_tensors: tuple[Tensor, ...]
    rule: Rule
    forest: Forest
    silu: bool


class _CausalConv(torch.autograd.Function):
    @staticmethod
    def forward(ctx: _Context, x: Tensor, weight: Tensor, bias: Tensor, forest: Forest, silu: bool) -> Tensor:
        ctx.save_for_backward(x, weight, bias)
        ctx.forest, ctx.silu = forest, silu
        return below_autograd(overload("_causal_conv"), x, weight, bias, *forest, silu)

    @staticmethod
    def backward(ctx: _Context, grad: Tensor) -> tuple[Tensor | None, ...]:
        x, weight, bias = ctx.saved_tensors
        if must_be_composed(grad, None):
            (dx,) = _by_autograd(
                lambda x: [causal_conv_by_token(x[0], weight, bias, ctx.forest, ctx.silu)], [x], [grad]
            )
        else:
            dx = below_autograd(overload("_causal_conv_backward"), grad, x, weight, bias, *ctx.forest, ctx.silu)
        return dx, None, None, None, None


class _Scan(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: _Context,
        q: Tensor,
        k: Tensor,
        v: Tensor,
        g: Tensor,
        beta: Tensor,
        initial: Tensor,
        rule: Rule,
        forest: Forest,
        with_states: bool,
    ) -> tuple[Tensor, Tensor]:
        ctx.save_for_backward(q, k, v, g, beta, initial)
        ctx.set_materialize_grads(False)
        ctx.rule, ctx.forest = rule, forest
        return below_autograd(overload(rule), q, k, v, g, beta, initial, *forest, with_states)

    @staticmethod
    def backward(ctx: _Context, grad: Tensor | None, grad_of_states: Tensor | None) -> tuple[Tensor | None, ...]:
        *inputs, initial = ctx.saved_tensors
        grad = torch.zeros_like(inputs[2]) if grad is None else grad
        if must_be_composed(grad, grad_of_states):
            by_token = functools.partial(scan_by_token, ctx.rule, initial=initial, forest=ctx.forest)
            gradients = _by_autograd(by_token, inputs, [grad] if grad_of_states is None else [grad, grad_of_states])
        else:
            gradients = below_autograd(overload(f"{ctx.rule}_backward"), grad, *inputs, initial, *ctx.forest)
        return *gradients, None, None, None, None


def _by_autograd(
    function: Callable[[list[Tensor]], Sequence[Tensor]], inputs: list[Tensor], grads: list[Tensor]
) -> list[Tensor | None]:
    """Return the gradients of the inputs, from those of the function's first results."""
    with torch.enable_grad(), torch.autocast("cpu", enabled=False):
        inputs = [each.view_as(each) for each in inputs]  # differentiation must stop here
        outputs = function(inputs)[: len(grads)]

    is_needed = [each.requires_grad for each in inputs]
    wanted = [*itertools.compress(inputs, is_needed)]
    found = iter(torch.autograd.grad(outputs, wanted, grads, create_graph=torch.is_grad_enabled()))
    return [next(found) if needed else None for needed in is_needed]


_causal_conv = eager_apply(_CausalConv)
_scan = eager_apply(_Scan)
