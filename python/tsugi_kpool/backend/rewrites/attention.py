"""Wraps the ``"sdpa"`` attention function of transformers, for packed batches and accelerated backbones.

The CPU's kernel (``cpu_attention.py``) reads a packed batch in place. On CUDA, torch's variable-length kernels read it.
Otherwise it is gathered into rows for torch. Where the CPU emulates 16-bit arithmetic, torch's backward kernel takes
about 7 times as long as in float32, so its attention then runs in float32.
"""

import functools
import sys
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.attention import SDPBackend

from ...ops import selftest, varlen
from .. import frozen
from ..calls import has_swapped_child
from ..plan import DEVICE_TYPES, has_cpu_kernels, is_ordinary_call, refuse_context
from . import cpu_attention
from .cpu_attention import compute_dtype
from .grants import granted
from .layout import Layout
from .probe import Mismatch, functions_agree, noise

#: The keyword argument that takes the layout of a packed batch through the decoder's layers.
LAYOUT = "tsugi_layout"
#: The fewest queries of a row for the CPU's kernel.
_MIN_QUERIES = 16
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
        is_granted = is_accelerated and module in granted
        is_usual = is_granted and _has_usual_scores(options)
        if layout is not None:
            if bool(is_causal) != layout.is_causal:  # which ends the probe, so that no real pass gets here
                raise RuntimeError("a packed batch needs one kind of attention in all layers")
            return _packed(states, layout, options, by_torch, is_usual), None

        # Where nothing is masked, dropped or converted, the CPU's kernel has no advantage over torch's.
        is_dense = is_usual and not (is_causal or options.get("dropout")) and attention_mask is None
        if query.shape[2] < _MIN_QUERIES or (is_dense and compute_dtype(query) is torch.float32):
            return _by_torch(original, module, *states, attention_mask, **options)
        is_plain = is_causal and attention_mask is None and query.shape[2] == key.shape[2]
        if is_granted and cpu_attention.fits(*states, options.get("dropout") or 0.0):
            if is_plain and is_usual:
                return _causal_on_cpu(states, options), None
            with cpu_attention.OnKernel():
                return original(module, *states, attention_mask, **options)

        key, value = _with_heads(*states) if is_plain else (key, value)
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
            return _causal_on_cpu((q, k, v), options)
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


def _causal_on_cpu(states: Sequence[Tensor], options: Options) -> Tensor:
    problem = cpu_attention.in_rows(states, _scale_of(states[0], options), True, options.get("dropout") or 0.0)
    return cpu_attention.attend(states, problem)


def _packed(states: Sequence[Tensor], layout: Layout, options: Options, by_torch: Attend, is_usual: bool) -> Tensor:
    """Attend within each sequence of a packed batch."""
    isolated = len(layout.kept) - layout.ends[-1]
    if isolated:
        states = [each[:, :, :-isolated] for each in states]

    output = None
    query, key, value = states
    window, dropout_p = options.get("sliding_window"), options.get("dropout") or 0.0
    if is_usual and cpu_attention.fits(query, key, value, dropout_p):
        key_ends = () if layout.is_causal else layout.ends
        scale = _scale_of(query, options)
        problem = cpu_attention.Problem(layout.ends, layout.parents, scale, window or 0, key_ends, dropout_p)
        output = cpu_attention.attend(states, problem)
    elif is_usual and layout.is_causal and not layout.is_rectangular:  # torch has the most kernels for equal rows
        output = _without_padding(states, layout, options)
    if output is None:
        output = _in_rows(by_torch, states, layout, window)
    return F.pad(output, (0, 0, 0, 0, 0, isolated)) if isolated else output


def _without_padding(states: Sequence[Tensor], layout: Layout, options: Options) -> Tensor | None:
    """Attend with one of torch's variable-length kernels, or return None if none applies."""
    dtype, window = compute_dtype(states[0]), options.get("sliding_window") or 0
    query, key, value = (each.to(dtype) for each in states)
    settings = varlen.Options(_scale_of(query, options), window * (window < layout.longest), options.get("dropout", 0))

    kernel = varlen.find_kernel(query, key, value, settings)
    if kernel is None or selftest.fault(query.device, "attention"):
        return None
    return varlen.attend(kernel, (query, key, value), layout.segments(query.device), settings)


def _in_rows(attend: Attend, states: Sequence[Tensor], layout: Layout, window: int | None) -> Tensor:
    """Gather packed states [1, heads, tokens, width] into one row per sequence, attend, and pack the result again."""
    to_rows, from_rows = layout.as_rows
    rows = (_select(each.squeeze(0).transpose(0, 1), to_rows).unflatten(0, (-1, layout.longest)) for each in states)
    query, key, value = (each.transpose(1, 2) for each in rows)

    # Causal attention ignores the padding, because it follows all real tokens of its row.
    if not layout.is_causal:
        lengths = torch.tensor([*map(len, layout.sequences)], device=query.device)
        is_real = torch.arange(layout.longest, device=query.device) < lengths[:, None]
        output = attend(query, key, value, is_real[:, None, None])
    elif window and layout.longest > window:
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
        query, key, value = (each.to(compute_dtype(query)) for each in (query, key, value))
        if torch._fused_sdp_choice(query, key, value, is_causal=True, enable_gqa=True) == SDPBackend.MATH.value:
            return key.repeat_interleave(groups, 1), value.repeat_interleave(groups, 1)
    return key, value


def _by_torch(
    original: AttentionFunction, module: nn.Module, query: Tensor, *args: object, **options: object
) -> tuple[Tensor, Tensor | None]:
    is_emulated = query.is_cpu and query.shape[2] > 1 and (dtype := compute_dtype(query)) in frozen.SLOW_DTYPES
    if not (is_emulated and has_swapped_child(module) and refuse_context(query) is None):
        return original(module, query, *args, **options)

    options = {name: _widen(value) for name, value in options.items()}
    with torch.autocast("cpu", enabled=False):
        output, weights = original(module, query.float(), *map(_widen, args), **options)
    return output.to(dtype), weights


def _widen(value: object) -> object:
    return value.float() if isinstance(value, Tensor) and value.is_floating_point() else value
