"""Attention on the CPU's kernel, for packed batches and in place of ``scaled_dot_product_attention``."""

import inspect
import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.autograd.function import FunctionCtx
from torch.overrides import TorchFunctionMode

from .... import ops
from ....ops.autograd import below_autograd, eager_apply, must_be_composed, overload, wants_grad
from ...core.plan import compute_dtype, has_cpu_kernels, is_autocast
from ...core.replay import repeated
from ...frozen.dense import uses_int16
from ...frozen.quantized import BUILD_INFO

#: The operands and the instructions of this CPU's matmuls for long sequences, by dtype.
KERNELS = {getattr(torch, dtype): name for dtype, name in BUILD_INFO.get("attention_kernels", {}).items()}
_MAX_WIDTH = 512
#: A row whose bias is below this everywhere would lose digits of its logsumexp, which the backward pass needs.
_MIN_BIAS = -1e3


@dataclass(frozen=True)
class Problem:
    """The arguments of the operator ``_attention``, after q, k and v. ``src/cpu/attention`` describes them."""

    ends: list[int]
    parents: list[int]
    scale: float
    window: int = 0
    key_ends: Sequence[int] = ()
    dropout_p: float = 0.0
    #: A frozen score for each head, whose value is zero.
    sinks: Tensor | None = None

    def arguments(self, bias: Tensor | None, rng: Tensor | None) -> tuple[object, ...]:
        allow_16_bit = True
        has_sinks = self.sinks is not None
        mask = self.window, self.key_ends, bias
        return self.ends, self.parents, self.scale, *mask, self.dropout_p, rng, allow_16_bit, has_sinks


def is_in_16_bits(dtype: torch.dtype, length: int) -> bool:
    """Return whether the kernel's matmuls take 16-bit operands now, for at least this many queries and keys."""
    is_allowed = dtype is not torch.float32 or uses_int16(dtype)
    return is_allowed and KERNELS.get(dtype, "float32") != "float32" and length >= BUILD_INFO["attention_min_length"]


def fits(query: Tensor, key: Tensor, value: Tensor, dropout_p: float) -> bool:
    """Return whether the kernel takes these states, [rows, heads, tokens, width]."""
    # The user may have chosen another of torch's kernels, also for the CPU.
    is_allowed = repeated("flash attention", torch.backends.cuda.flash_sdp_enabled())
    if not (query.is_cpu and 0 <= dropout_p < 1 and is_allowed):
        return False
    if not (query.ndim == key.ndim == 4 and key.shape == value.shape and query.numel() and key.numel()):
        return False

    rows, heads, _, width = query.shape
    has_shape = rows == key.shape[0] and heads % key.shape[1] == 0 and width == key.shape[3] <= _MAX_WIDTH
    groups = [(query,), (key,), (value,)] if is_autocast(query) else [(query, key, value)]
    return has_shape and all(has_cpu_kernels(*group) for group in groups)


def attend(states: Sequence[Tensor], problem: Problem, bias: Tensor | None = None) -> Tensor:
    """Map queries, keys and values [rows, heads, tokens, width] to [rows, tokens, heads, width]."""
    rows, _, length, _ = states[0].shape
    dtype = compute_dtype(states[0])
    tokens = [each.to(dtype).transpose(1, 2).flatten(0, 1) for each in states]
    rng = ops.draw_rng() if problem.dropout_p else None
    if wants_grad(tokens, bias):
        output = _attention(*tokens, bias, rng, problem)
    else:
        output, _ = _by_kernel(tokens, problem, bias, rng)
    return output.unflatten(0, (rows, length))


def _by_kernel(
    tokens: Sequence[Tensor], problem: Problem, bias: Tensor | None, rng: Tensor | None
) -> tuple[Tensor, Tensor]:
    """Return the output and the logsumexp. Once both include the sinks, the backward kernel needs no more of those."""
    output, logsumexp = below_autograd(overload("_attention"), *tokens, *problem.arguments(bias, rng))
    if problem.sinks is None:
        return output, logsumexp
    total = torch.logaddexp(logsumexp, problem.sinks.float())
    return (output * (logsumexp - total).exp()[..., None]).to(output.dtype), total


def in_rows(states: Sequence[Tensor], scale: float, is_causal: bool, dropout_p: float) -> Problem:
    """Describe a batch in which each row is one sequence."""
    rows, queries, keys = len(states[0]), states[0].shape[2], states[1].shape[2]
    ends = [*range(queries, rows * queries + 1, queries)]
    key_ends = () if is_causal else [*range(keys, rows * keys + 1, keys)]
    return Problem(ends, [-1] * rows, scale, 0, key_ends, dropout_p)


def scaled_dot_product_attention(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    scale: float | None = None,
    enable_gqa: bool = False,
) -> Tensor | None:
    """Compute torch's function of this name, or return None if the kernel does not cover the call."""
    states = query, key, value
    if not fits(*states, dropout_p) or (query.shape[1] != key.shape[1] and not enable_gqa):
        return None
    if is_causal and (attn_mask is not None or query.shape[2] != key.shape[2]):
        return None
    # torch differentiates a bias faster. But dropout must draw the same masks with and without gradients.
    if wants_grad(attn_mask) and not dropout_p:
        return None
    bias = None if attn_mask is None else _as_bias(attn_mask, query, key.shape[2])
    if bias is None and attn_mask is not None:
        return None

    # The kernel then skips the keys after each query.
    if attn_mask is not None and attn_mask.dtype is torch.bool and query.shape[2] == key.shape[2]:
        is_causal = attn_mask.shape[2:] == (key.shape[2],) * 2 and not attn_mask.triu(1).any()
    problem = in_rows(states, query.shape[3] ** -0.5 if scale is None else scale, is_causal, dropout_p)
    return attend(states, problem, bias).transpose(1, 2)


_PARAMETERS = frozenset(inspect.signature(scaled_dot_product_attention).parameters)


def _as_bias(mask: Tensor, query: Tensor, keys: int) -> Tensor | None:
    """Return what a mask adds to the scores, [rows, heads, queries, keys], or None if the kernel cannot take it."""
    shape = *query.shape[:3], keys
    has_shape = mask.ndim == 4 and all(size in (1, full) for size, full in zip(mask.shape, shape))
    if not (type(mask) is Tensor and mask.is_cpu and has_shape):
        return None
    if mask.dtype is torch.bool:
        return torch.where(mask, 0.0, -math.inf).float().expand(shape)

    if not (mask.dtype in (torch.float32, query.dtype) and has_cpu_kernels(mask)):
        return None
    largest = mask.detach().amax(-1)
    return None if ((largest < _MIN_BIAS) & (largest > -math.inf)).any() else mask.expand(shape)


class OnKernel(TorchFunctionMode):
    """Replaces ``scaled_dot_product_attention``, so that the code that prepares its mask stays the library's."""

    #: Whether the kernel has taken a call.
    has_computed = False

    def __torch_function__(
        self,
        function: Callable[..., object],
        types: object,
        args: tuple[Tensor, ...] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        kwargs = kwargs or {}
        replacement: Callable[..., Tensor | None] = scaled_dot_product_attention
        if function is F.scaled_dot_product_attention:
            if kwargs.keys() <= _PARAMETERS and (output := replacement(*args, **kwargs)) is not None:
                self.has_computed = True
                return output
        return function(*args, **kwargs)


class _Context(FunctionCtx):
    saved_tensors: tuple[Tensor, ...]
    needs_input_grad: tuple[bool, ...]
    problem: Problem


class _Attention(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: _Context, q: Tensor, k: Tensor, v: Tensor, bias: Tensor | None, rng: Tensor | None, problem: Problem
    ) -> Tensor:
        output, logsumexp = _by_kernel((q, k, v), problem, bias, rng)
        ctx.save_for_backward(q, k, v, output, logsumexp, bias, rng)  # type: ignore[arg-type]
        ctx.problem = problem
        return output

    @staticmethod
    def backward(ctx: _Context, grad: Tensor) -> tuple[Tensor | None, ...]:
        *saved, bias, rng = ctx.saved_tensors
        trains_bias = ctx.needs_input_grad[3]
        if not (trains_bias or must_be_composed(grad, None)):
            arguments = ctx.problem.arguments(bias, rng)
            return *below_autograd(overload("_attention_backward"), grad, *saved, *arguments), None, None, None

        with torch.enable_grad(), torch.autocast("cpu", enabled=False):
            inputs = [each.view_as(each) for each in saved[:3]]  # differentiation must stop here
            bias = bias.view_as(bias) if trains_bias else bias
            output = composed(inputs, ctx.problem, bias, rng)
        wanted = [*itertools.compress((*inputs, bias), ctx.needs_input_grad)]
        grads = iter(torch.autograd.grad(output, wanted, grad, create_graph=torch.is_grad_enabled()))
        return tuple(next(grads) if is_needed else None for is_needed in ctx.needs_input_grad)


_attention = eager_apply(_Attention)


def composed(tokens: Sequence[Tensor], problem: Problem, bias: Tensor | None, rng: Tensor | None) -> Tensor:
    """Compute what the kernel does with [tokens, heads, width], from operators that can be differentiated twice."""
    count, heads, _ = tokens[0].shape
    dtype = torch.promote_types(tokens[0].dtype, torch.float32)
    q, k, v = (each.to(dtype).repeat_interleave(heads // each.shape[1], 1) for each in tokens)
    visible = _keys_of_segments(problem)
    if rng is not None:
        ones = torch.ones(count * heads, max(map(len, visible)), dtype=torch.float32, device="cpu")
        factors = below_autograd(overload("_dropout"), ones, problem.dropout_p, rng)
    biases = () if bias is None else bias.unbind()

    outputs = []
    for index, (start, end) in enumerate(itertools.pairwise([0, *problem.ends])):
        keys = visible[index]
        scores = problem.scale * torch.einsum("qhd,khd->qhk", q[start:end], k[keys])
        if bias is not None:
            scores = scores + biases[index].transpose(0, 1)
        if problem.window or not problem.key_ends:
            positions = torch.arange(len(keys))
            ages = positions[len(keys) - (end - start) :, None, None] - positions
            ages = ages.abs() if problem.key_ends else ages
            scores = scores.masked_fill((ages < 0) | (ages >= (problem.window or len(keys))), -math.inf)

        probabilities = torch._safe_softmax(scores, -1)
        if problem.sinks is not None:
            probabilities = probabilities * (scores.logsumexp(-1) - problem.sinks).sigmoid()[..., None]
        if rng is not None:
            probabilities = probabilities * factors.view(count, heads, -1)[start:end, :, : len(keys)]
        outputs.append(torch.einsum("qhk,khd->qhd", probabilities, v[keys]))
    return torch.cat(outputs).to(tokens[0].dtype)


def _keys_of_segments(problem: Problem) -> list[list[int]]:
    keys: list[list[int]] = []
    for parent, (start, end) in zip(problem.parents, itertools.pairwise([0, *(problem.key_ends or problem.ends)])):
        keys.append([*(keys[parent] if parent >= 0 else ()), *range(start, end)])
    return keys
