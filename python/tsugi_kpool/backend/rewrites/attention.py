"""Wraps the ``"sdpa"`` attention function of transformers, for packed batches and accelerated decoders.

Causal attention on the CPU runs on this package's kernel, which reads a packed batch in place. On CUDA, torch's
variable-length kernels read it. Otherwise it is gathered into rows for torch. Where the CPU emulates 16-bit arithmetic,
torch's backward kernel takes about 7 times as long as in float32, so its attention then runs in float32.
"""

import functools
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.autograd.function import FunctionCtx
from torch.nn.attention import SDPBackend, sdpa_kernel

from ...ops import selftest, varlen
from ...ops.autograd import must_be_composed, native, overload
from .. import frozen
from ..calls import has_swapped_child
from ..plan import DEVICE_TYPES, has_cpu_kernels, is_autocast, is_ordinary_call, refuse_context
from .grants import granted
from .layout import Layout
from .probe import Mismatch, functions_agree, noise

#: The keyword argument that takes the layout of a packed batch through the decoder's layers.
LAYOUT = "tsugi_layout"
#: The fewest queries and the widest head for the CPU kernel.
_MIN_QUERIES, _MAX_WIDTH = 16, 256
#: The keyword arguments of an attention function, which differ between models.
Options = dict[str, Any]
#: Maps queries, keys and values [rows, heads, tokens, width] and a mask to [rows, tokens, heads, width].
Attend = Callable[[Tensor, Tensor, Tensor, Tensor | None], Tensor]
AttentionFunction = Callable[..., tuple[Tensor, Tensor | None]]


def has_kernel(device: torch.device) -> bool:
    return device.type == "cpu" and "cpu" in DEVICE_TYPES


def packed_mask(device: torch.device) -> Tensor:
    """Return the mask of a packed batch. transformers passes a 4D mask on, and other attention fails on this one."""
    return torch.empty(1, 1, 0, 0, dtype=torch.bool, device=device)


def _registered() -> AttentionFunction:
    return sys.modules["transformers.modeling_utils"].ALL_ATTENTION_FUNCTIONS["sdpa"]


def is_installed() -> bool:
    return getattr(_registered(), "__globals__", None) is globals()


def install() -> None:
    """Wrap the ``"sdpa"`` entry of transformers' ``ALL_ATTENTION_FUNCTIONS``, once."""
    functions = sys.modules["transformers.modeling_utils"].ALL_ATTENTION_FUNCTIONS
    original = functions._global_mapping["sdpa"]
    if hasattr(original, "_tsugi_original"):
        return

    @functools.wraps(original)
    def attention(
        module: nn.Module,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        attention_mask: Tensor | None,
        *args: Any,
        **options: Any,
    ) -> tuple[Tensor, Tensor | None]:
        layout = options.pop(LAYOUT, None)
        if args or (layout is None and not is_ordinary_call()):
            return _by_torch(original, module, query, key, value, attention_mask, *args, **options)

        def by_torch(*inputs: Any) -> Tensor:
            return _by_torch(original, module, *inputs, **options)[0]

        states = query, key, value
        is_causal = getattr(module, "is_causal", True) if options.get("is_causal") is None else options["is_causal"]
        is_accelerated = layout is not None or has_swapped_child(module)  # a grant outlives a switch back to PEFT
        is_usual = is_causal and is_accelerated and module in granted and _has_usual_scores(options)
        uses_kernel = is_usual and _fits_kernel(*states, options)
        if layout is not None:
            if not is_causal:  # which ends the probe, so that no real pass gets here
                raise RuntimeError("a packed batch needs causal attention")
            return _packed(states, layout, options, by_torch, is_usual, uses_kernel), None

        if is_causal and attention_mask is None and query.shape[2] == key.shape[2] >= _MIN_QUERIES:
            if uses_kernel:
                return _on_cpu(states, None, options), None
            key, value = _with_heads(*states)
        return _by_torch(original, module, query, key, value, attention_mask, **options)

    attention.__dict__["_tsugi_original"] = original
    functions.register("sdpa", attention)


def verify() -> None:
    """Raise :class:`Mismatch` unless the kernels compute what the library's attention function does."""
    original = vars(_registered())["_tsugi_original"]
    module = nn.Module()
    vars(module).update(is_causal=True, num_key_value_groups=2)
    # The scores are large enough to show capping.
    states = [3 * noise(2, heads, 20, 8, seed=seed) for seed, heads in enumerate((4, 2, 2))]
    options = {"dropout": 0.0, "scaling": 0.3}

    def ours(q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        if has_cpu_kernels(q, k, v):
            return _on_cpu((q, k, v), None, options)
        return F.scaled_dot_product_attention(q, k, v, is_causal=True, scale=0.3, enable_gqa=True).transpose(1, 2)

    def theirs(*states: Tensor) -> Tensor:
        return original(module, *states, None, **options)[0]

    if not functions_agree(ours, theirs, states):
        raise Mismatch


def _has_usual_scores(options: Options) -> bool:
    # Soft-capping, sinks and biases all arrive as floating-point options.
    others = (value for name, value in options.items() if name not in ("scaling", "dropout"))
    return not any(x.is_floating_point() if isinstance(x, Tensor) else type(x) is float and x for x in others)


def _scale_of(query: Tensor, options: Options) -> float:
    return query.shape[3] ** -0.5 if options.get("scaling") is None else options["scaling"]


def _fits_kernel(query: Tensor, key: Tensor, value: Tensor, options: Options) -> bool:
    if options.get("dropout") or not query.is_cpu:
        return False
    if not torch.backends.cuda.flash_sdp_enabled():  # the user has chosen another of torch's kernels, also for the CPU
        return False

    has_shape = query.shape[3] == value.shape[3] <= _MAX_WIDTH and len(query) == len(key)
    groups = [(query,), (key,), (value,)] if is_autocast(query) else [(query, key, value)]
    return has_shape and all(has_cpu_kernels(*group) for group in groups)


def _packed(
    states: Sequence[Tensor], layout: Layout, options: Options, by_torch: Attend, is_usual: bool, uses_kernel: bool
) -> Tensor:
    """Attend within each sequence of a packed batch."""
    isolated = len(layout.kept) - layout.ends[-1]
    if isolated:
        states = [each[:, :, :-isolated] for each in states]

    output = None
    if uses_kernel:
        output = _on_cpu(states, layout, options)
    elif is_usual and not layout.is_rectangular:  # equal rows are a view, for which torch has the most kernels
        output = _without_padding(states, layout, options)
    if output is None:
        output = _in_rows(by_torch, states, layout, options.get("sliding_window"))
    return F.pad(output, (0, 0, 0, 0, 0, isolated)) if isolated else output


def _without_padding(states: Sequence[Tensor], layout: Layout, options: Options) -> Tensor | None:
    """Attend with one of torch's variable-length kernels, or return None if none applies."""
    dtype, window = _compute_dtype(states[0]), options.get("sliding_window") or 0
    query, key, value = (each.to(dtype) for each in states)
    settings = varlen.Options(_scale_of(query, options), window * (window < layout.longest), options.get("dropout", 0))

    kernel = varlen.find_kernel(query, key, value, settings)
    if kernel is None or selftest.fault(query.device, "attention"):
        return None
    return varlen.attend(kernel, (query, key, value), layout.segments(query.device), settings)


@dataclass(frozen=True)
class _Problem:
    """Causal attention over a packed batch, or over ``rows`` sequences of one length."""

    layout: Layout | None
    rows: int
    length: int
    scale: float
    window: int

    def kernel_arguments(self) -> tuple[list[int], list[int], float, int]:
        if self.layout is not None:
            return self.layout.ends, self.layout.parents, self.scale, self.window
        ends = [self.length * (row + 1) for row in range(self.rows)]
        return ends, [-1] * self.rows, self.scale, self.window

    def composed(self, *tokens: Tensor) -> Tensor:
        """Compute what the kernel does, from operators that can be differentiated twice."""

        def attend(query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None) -> Tensor:
            with sdpa_kernel(SDPBackend.MATH):
                output = F.scaled_dot_product_attention(
                    query, key, value, mask, is_causal=mask is None, scale=self.scale, enable_gqa=True
                )
            return output.transpose(1, 2)

        query, key, value = (each.unflatten(0, (self.rows, -1)).transpose(1, 2) for each in tokens)
        if self.layout is None:
            return attend(query, key, value, None).flatten(0, 1)
        return _in_rows(attend, (query, key, value), self.layout, self.window)[0]


def _on_cpu(states: Sequence[Tensor], layout: Layout | None, options: Options) -> Tensor:
    rows, _, length, _ = states[0].shape
    scale = _scale_of(states[0], options)
    window = options.get("sliding_window") if layout else None  # a padded batch whose window matters has a mask
    problem = _Problem(layout, rows, length, scale, window or 0)

    dtype = _compute_dtype(states[0])
    tokens = (each.to(dtype).transpose(1, 2).flatten(0, 1) for each in states)
    return _CausalAttention.apply(*tokens, problem).unflatten(0, (rows, length))


class _Context(FunctionCtx):
    saved_tensors: tuple[Tensor, ...]
    problem: _Problem


class _CausalAttention(torch.autograd.Function):
    @staticmethod
    def forward(ctx: _Context, query: Tensor, key: Tensor, value: Tensor, problem: _Problem) -> Tensor:
        output, logsumexp = native(overload("_attention"), query, key, value, *problem.kernel_arguments())
        ctx.save_for_backward(query, key, value, output, logsumexp)
        ctx.problem = problem
        return output

    @staticmethod
    def backward(ctx: _Context, grad: Tensor) -> tuple[Tensor | None, ...]:
        saved = ctx.saved_tensors
        if not must_be_composed(grad, None):
            return *native(overload("_attention_backward"), grad, *saved, *ctx.problem.kernel_arguments()), None

        with torch.enable_grad():
            inputs = [each.view_as(each) for each in saved[:3]]  # differentiation must stop here
            output = ctx.problem.composed(*inputs)
        wanted = [each for each in inputs if each.requires_grad]
        grads = iter(torch.autograd.grad(output, wanted, grad, create_graph=torch.is_grad_enabled()))
        return *(next(grads) if each.requires_grad else None for each in inputs), None


def _in_rows(attend: Attend, states: Sequence[Tensor], layout: Layout, window: int | None) -> Tensor:
    """Gather packed states [1, heads, tokens, width] into one row per sequence, attend, and pack the result again."""
    to_rows, from_rows = layout.as_rows
    rows = (_select(each.squeeze(0).transpose(0, 1), to_rows).unflatten(0, (-1, layout.longest)) for each in states)
    query, key, value = (each.transpose(1, 2) for each in rows)

    # Causal attention ignores the padding, because it follows all real tokens of its row.
    if window and layout.longest > window:
        band = query.new_ones(1, 1, layout.longest, layout.longest, dtype=torch.bool).tril_().triu_(1 - window)
        output = attend(query, key, value, band)
    else:
        output = attend(query, *_with_heads(query, key, value), None)
    return _select(output.flatten(0, 1), from_rows)[None]


def _select(tokens: Tensor, index: Tensor | None) -> Tensor:
    return tokens if index is None else tokens.index_select(0, index.to(tokens.device))


def _with_heads(query: Tensor, key: Tensor, value: Tensor) -> tuple[Tensor, Tensor]:
    """Repeat grouped keys and values if no fused kernel takes them, as on a T4. torch would then store all scores."""
    if (groups := query.shape[1] // key.shape[1]) > 1 and query.is_cuda:
        query, key, value = (each.to(_compute_dtype(query)) for each in (query, key, value))
        if torch._fused_sdp_choice(query, key, value, is_causal=True, enable_gqa=True) == SDPBackend.MATH.value:
            return key.repeat_interleave(groups, 1), value.repeat_interleave(groups, 1)
    return key, value


def _by_torch(
    original: AttentionFunction, module: nn.Module, query: Tensor, *args: object, **options: object
) -> tuple[Tensor, Tensor | None]:
    is_emulated = query.is_cpu and query.shape[2] > 1 and (dtype := _compute_dtype(query)) in frozen.SLOW_DTYPES
    if not (is_emulated and has_swapped_child(module) and refuse_context(query) is None):
        return original(module, query, *args, **options)

    options = {name: _widen(value) for name, value in options.items()}
    with torch.autocast("cpu", enabled=False):
        output, weights = original(module, query.float(), *map(_widen, args), **options)
    return output.to(dtype), weights


def _compute_dtype(query: Tensor) -> torch.dtype:
    is_cast = is_autocast(query) and query.dtype is not torch.float64
    return torch.get_autocast_dtype(query.device.type) if is_cast else query.dtype


def _widen(value: object) -> object:
    return value.float() if isinstance(value, Tensor) and value.is_floating_point() else value
