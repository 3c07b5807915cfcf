"""Wraps the ``"sdpa"`` attention function of transformers, for packed batches and accelerated backbones.

The CPU's kernel (``cpu_attention.py``) reads a packed batch in place. On CUDA, torch's variable-length kernels read it.
Otherwise it is gathered into rows for torch. Where the CPU emulates 16-bit arithmetic, torch's backward kernel takes
about 7 times as long as in float32, so its attention then runs in float32.
"""

import functools
import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.attention import SDPBackend

from ....ops import selftest, varlen
from ...core.calls import CALLS, has_swapped_child
from ...core.plan import DEVICE_TYPES, compute_dtype, has_cpu_kernels, is_ordinary_call
from ...core.refusal import Refusal
from ...frozen import dense as frozen
from ..base import small_passes
from ..base.arguments import parameters_of
from ..base.grants import granted
from ..base.layout import LAYOUT, Layout
from ..base.rewrite import NOT_NEEDED, TOO_SMALL, Forward, Rewrite, warn_of_version
from ..probing.evidence import Candidate
from ..probing.probe import Mismatch, functions_agree, noise, run_probe
from ..probing.provenance import foreign_function, functions_of
from ..probing.survey import registered_functions
from ..probing.twin import FOR_FLASH
from . import cpu_attention, cudnn

NAME = "attention"
#: The attribute of a twin's layer that holds a function to call in place of attention (``packing/masks.py``).
OBSERVER = "_tsugi_observer"
#: The attribute of the wrapper in ``flash.py`` that holds transformers' function.
FLASH = "_tsugi_flash"
_HOME = "transformers.integrations.sdpa_attention"
OTHER_SCORES = Refusal("an option changes its scores, such as a cap, sinks or a bias")
NO_KERNEL = Refusal("no enabled kernel takes its heads, dtype or window on this device")
#: The floating-point options that the kernels implement, or that only pass through on their way to the loss.
_USUAL_OPTIONS = ("scaling", "dropout", "labels", "num_items_in_batch")
_OF_FLASH = ("softcap", "s_aux")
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


def is_causal(module: nn.Module, options: Options) -> bool:
    given = options.get("is_causal")
    return bool(getattr(module, "is_causal", True) if given is None else given)


def registered(name: str = "sdpa") -> AttentionFunction | None:
    return sys.modules["transformers.modeling_utils"].ALL_ATTENTION_FUNCTIONS.get(name)


def is_flash(config: object) -> bool:
    """Return whether the layers with this config call the wrapper in ``flash.py``."""
    return hasattr(registered(getattr(config, "_attn_implementation", "sdpa")), FLASH)


def install(rewrite: Rewrite) -> None:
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
        if (
            layout is None
            and not torch.compiler.is_compiling()
            and small_passes.current.is_small
            and not module.training
        ):
            return original(module, query, key, value, attention_mask, *args, **options)

        options = _without_options_of_flash(module, options)
        named = dict(zip(parameters_of(original)[4:], args)) if args else {}
        if OBSERVER in module.__dict__:
            return module.__dict__[OBSERVER](query, value, attention_mask, named | options), None
        if len(named) < len(args) or (layout is None and not (CALLS in module.__dict__ and is_ordinary_call())):
            return _by_torch(original, module, query, key, value, attention_mask, *args, **options)

        call = _Call(rewrite, original, module, named | options)
        if layout is None:
            return _padded(call, (query, key, value), attention_mask)
        if call.is_causal != layout.is_causal:  # which ends the probe, so that no real pass gets here
            raise RuntimeError("a packed batch needs one kind of attention in all layers")
        return without_isolated(functools.partial(_packed, call, layout), (query, key, value), layout), None

    attention.__dict__["_tsugi_original"] = original
    functions.register("sdpa", attention)


def _without_options_of_flash(module: nn.Module, options: Options) -> Options:
    """A twin leaves out caps and sinks, which "sdpa" rejects. They do not change which tokens are attended to."""
    if not (any(name in options for name in _OF_FLASH) and hasattr(getattr(module, "config", None), FOR_FLASH)):
        return options
    return {name: value for name, value in options.items() if name not in _OF_FLASH}


class _Call(NamedTuple):
    """A call of the attention function, without its tensors."""

    rewrite: Rewrite
    original: AttentionFunction
    module: nn.Module
    options: Options

    @property
    def is_causal(self) -> bool:
        return is_causal(self.module, self.options)

    @property
    def is_verified(self) -> bool:
        """Every call asks, so that no hook or other pass can change which kernel draws its dropout masks."""
        return CALLS in self.module.__dict__ and _refuse_function(self.original) is None

    def by_torch(self, *inputs: Any) -> Tensor:
        return _by_torch(self.original, self.module, *inputs, **self.options)[0]


def forward_of(rewrite: Rewrite, plain: type[nn.Module], inner: Forward) -> Forward:
    """A refused layer may never reach the wrapped function, so its calls are counted here."""

    def forward(self: nn.Module, *args: object, **kwargs: object) -> object:
        if (grant := granted.get(self)) and isinstance(reason := grant.verdicts.get(rewrite.name), Refusal):
            rewrite.count(self, reason)
        return inner(self, *args, **kwargs)

    return forward


def refuse_implementation(config: object) -> Refusal | None:
    """Return why the layers with this config do not call the wrapped function, or None."""
    implementation = getattr(config, "_attn_implementation", "sdpa")
    if implementation != "sdpa":
        return Refusal(
            f"attn_implementation is {implementation!r}, not 'sdpa'", "load the model with 'sdpa' if it supports that"
        )
    if reason := foreign_function(registered_functions()[:1]):
        return reason
    is_installed = getattr(registered(), "__globals__", None) is globals()
    return None if is_installed else Refusal("the attention function 'sdpa' is registered anew")


def verify(layer: Candidate) -> Refusal | None:
    """Return a refusal unless the kernels compute what the library's attention function does."""
    if is_flash(config := vars(layer.module).get("config")):  # which is verified on the device of a packed pass
        return None
    return refuse_implementation(config) or _refuse_function(vars(registered())["_tsugi_original"])


def _refuse_function(original: AttentionFunction) -> Refusal | None:
    helpers = filter(callable, vars(sys.modules[_HOME]).values())
    return _verdict(original, (getattr(original, "__code__", None), F.scaled_dot_product_attention, *helpers))


@functools.lru_cache(maxsize=8)
def _verdict(original: AttentionFunction, code: tuple[object, ...]) -> Refusal | None:
    """``code`` is what the verdict depends on."""
    functions: list[tuple[str, object]] = [
        ("the attention function 'sdpa'", original),
        ("functional.scaled_dot_product_attention", F.scaled_dot_product_attention),
    ]
    if reason := foreign_function(functions + functions_of(_HOME)):
        return reason
    if reason := run_probe(functools.partial(_probe, original)):
        warn_of_version(NAME, "transformers", reason)
    return reason


def _probe(original: AttentionFunction) -> None:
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


def has_usual_scores(options: Options) -> bool:
    # Soft-capping, sinks and biases all arrive as floating-point options.
    others = (value for name, value in options.items() if name not in _USUAL_OPTIONS)
    return not any(x.is_floating_point() if isinstance(x, Tensor) else type(x) is float and x for x in others)


def _scale_of(query: Tensor, options: Options) -> float:
    return query.shape[3] ** -0.5 if options.get("scaling") is None else options["scaling"]


def _causal_on_cpu(states: Sequence[Tensor], options: Options) -> Tensor:
    problem = cpu_attention.in_rows(states, _scale_of(states[0], options), True, options.get("dropout") or 0.0)
    return cpu_attention.attend(states, problem)


def decline(states: Sequence[Tensor], options: Options, is_causal: bool, mask: Tensor | None) -> Refusal | None:
    """Return why torch attends within this padded batch, or None."""
    query, key, value = states
    if not query.is_cpu:
        return NOT_NEEDED
    if query.shape[2] < _MIN_QUERIES:
        return TOO_SMALL

    dropout_p = options.get("dropout") or 0.0
    is_dense = not (is_causal or dropout_p) and mask is None and has_usual_scores(options)
    dtype = compute_dtype(query)
    if (
        is_dense
        and dtype is torch.float32
        and not cpu_attention.is_in_16_bits(dtype, min(query.shape[2], key.shape[2]))
    ):
        return Refusal("torch is as fast in float32 without a mask or dropout")
    return None if cpu_attention.fits(query, key, value, dropout_p) else NO_KERNEL


def _padded(call: _Call, states: Sequence[Tensor], mask: Tensor | None) -> tuple[Tensor, Tensor | None]:
    rewrite, original, module, options = call
    query, key, value = states
    is_plain = call.is_causal and mask is None and query.shape[2] == key.shape[2]

    if reason := rewrite.decline(states, options, call.is_causal, mask):
        rewrite.count(module, reason)
    if reason or not call.is_verified:
        key, value = _with_heads(*states) if is_plain and query.shape[2] >= _MIN_QUERIES else (key, value)
        return _by_torch(original, module, query, key, value, mask, **options)

    if is_plain and has_usual_scores(options):
        rewrite.count(module)
        return _causal_on_cpu(states, options), None
    with cpu_attention.OnKernel() as mode:
        output = original(module, *states, mask, **options)
    rewrite.count(
        module, None if mode.has_computed else Refusal("the kernel does not take its mask or its trained bias")
    )
    return output


def without_isolated(attend: Callable[[Sequence[Tensor]], Tensor], states: Sequence[Tensor], layout: Layout) -> Tensor:
    """Left padding that is computed comes last in a packed batch, and gets zeros."""
    if not (isolated := len(layout.kept) - layout.attended):
        return attend(states)
    return F.pad(attend([each[:, :, :-isolated] for each in states]), (0, 0, 0, 0, 0, isolated))


def packed_problem(
    query: Tensor, layout: Layout, options: Options, sinks: Tensor | None = None
) -> cpu_attention.Problem:
    window, dropout_p = options.get("sliding_window") or 0, options.get("dropout") or 0.0
    scale, key_ends = _scale_of(query, options), () if layout.is_causal else layout.ends
    return cpu_attention.Problem(layout.ends, layout.parents, scale, window, key_ends, dropout_p, sinks)


def _packed(call: _Call, layout: Layout, states: Sequence[Tensor]) -> Tensor:
    """Attend within each sequence of a packed batch."""
    output = _on_packed_row(states, layout, call.options) if call.is_verified else NOT_NEEDED
    call.rewrite.count(call.module, output if isinstance(output, Refusal) else None)
    if output == OTHER_SCORES:
        call.rewrite.warn_if_expected(call.module, OTHER_SCORES)
    if not isinstance(output, Refusal):
        return output

    def by_torch(query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None) -> Tensor:
        key, value = _with_heads(query, key, value) if mask is None else (key, value)
        with cudnn.for_rows(query, layout):
            return call.by_torch(query, key, value, mask)

    return in_rows(by_torch, states, layout, call.options)


def _on_packed_row(states: Sequence[Tensor], layout: Layout, options: Options) -> Tensor | Refusal:
    """Attend with a kernel that reads the packed row, or return why none applies."""
    if not has_usual_scores(options):
        return OTHER_SCORES
    if layout.is_rounded:  # the kernels take only the forest
        return NO_KERNEL

    query, key, value = states
    dropout_p = options.get("dropout") or 0.0
    if cpu_attention.fits(query, key, value, dropout_p):
        return cpu_attention.attend(states, packed_problem(query, layout, options))

    if not layout.is_causal:
        return NO_KERNEL
    if layout.is_rectangular:  # torch has the most kernels for equal rows
        return NOT_NEEDED
    if dropout_p:
        return Refusal("torch's kernels take dropout only in padded rows")
    return _without_padding(states, layout, options)


def _without_padding(states: Sequence[Tensor], layout: Layout, options: Options) -> Tensor | Refusal:
    """Attend with one of torch's variable-length kernels, or return why none applies."""
    dtype, window = compute_dtype(states[0]), options.get("sliding_window") or 0
    query, key, value = (each.to(dtype) for each in states)
    settings = varlen.Options(_scale_of(query, options), window * (window < layout.longest))

    kernel = varlen.find_kernel(query, key, value, settings)
    if kernel is None:
        return NO_KERNEL
    if fault := selftest.fault(query.device, "attention"):
        return Refusal(fault)
    return varlen.attend(kernel, (query, key, value), layout.segments(query.device), settings)


def in_rows(attend: Attend, states: Sequence[Tensor], layout: Layout, options: Options) -> Tensor:
    """Gather packed states [1, heads, tokens, width] into one row per sequence, attend, and pack the result again."""
    query, key, value = (layout.to_rows(each.squeeze(0).transpose(0, 1)).transpose(1, 2) for each in states)
    mask = layout.mask_of_rows(options.get("sliding_window"), query.device)
    return layout.from_rows(attend(query, key, value, mask))[None]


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
    if not (is_emulated and has_swapped_child(module) and frozen.refuse_product(query) is None):
        return original(module, query, *args, **options)

    options = {name: _widen(value) for name, value in options.items()}
    with torch.autocast("cpu", enabled=False):
        output, weights = original(module, query.float(), *map(_widen, args), **options)
    return output.to(dtype), weights


def _widen(value: object) -> object:
    return value.float() if isinstance(value, Tensor) and value.is_floating_point() else value
