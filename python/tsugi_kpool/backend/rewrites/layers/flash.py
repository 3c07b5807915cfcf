"""Lets a model that was loaded with a FlashAttention take a packed row.

transformers' function for those kernels already attends within sequences whose offsets it is given. So a packed pass
keeps the user's kernel with all its options, and only passes other offsets. Every other call is left alone. The twins
of the probes run on the CPU, and have ``"sdpa"`` instead.
"""

import functools
import sys
from collections.abc import Iterable, Sequence
from types import CodeType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from ....util.rows import repeat_rows
from ...core.refusal import Refusal
from ..base.arguments import parameters_of
from ..base.layout import LAYOUT, Layout
from ..base.rewrite import Rewrite
from ..probing.probe import Mismatch, functions_agree, noise, run_probe
from ..probing.provenance import foreign_function, model_classes
from .attention import FLASH, AttentionFunction, Options, registered, without_isolated

#: The kernels take only 16 bits.
_TOLERANCE = 0.02


def install(rewrite: Rewrite) -> None:
    """Wrap each name of transformers' function, once. Loading a kernel from the Hub adds a name."""
    functions = sys.modules["transformers.modeling_utils"].ALL_ATTENTION_FUNCTIONS
    original = sys.modules["transformers.integrations.flash_attention"].flash_attention_forward

    @functools.wraps(original)
    def attention(module: nn.Module, *args: Any, **options: Any) -> tuple[Tensor, Tensor | None]:
        if (layout := options.pop(LAYOUT, None)) is None:
            return original(module, *args, **options)

        rewrite.count(module)
        named = dict(zip(parameters_of(original), args)) | options
        states = [named.pop(name) for name in ("query", "key", "value")]
        return without_isolated(functools.partial(_packed, original, module, layout, named), states, layout), None

    vars(attention)[FLASH] = original
    for name in [name for name, function in functions._global_mapping.items() if function is original]:
        functions.register(name, attention)


def _packed(
    original: AttentionFunction, module: object, layout: Layout, options: Options, states: Sequence[Tensor]
) -> Tensor:
    query, *others = states
    segments = layout.segments(query.device)
    if segments.keys is not None:
        others = [repeat_rows(each[0].transpose(0, 1), segments.keys).transpose(0, 1)[None] for each in others]

    offsets = dict(zip(("cu_seq_lens_q", "cu_seq_lens_k", "max_length_q", "max_length_k"), segments.offsets))
    return original(module, query, *others, **options | offsets | {"attention_mask": None})[0]


def refuse_code(classes: Iterable[type]) -> Refusal | None:
    """Return a refusal if a model has code for FlashAttention alone, which its twin would not run."""
    for base in (base for cls in classes for base in model_classes(cls)):
        methods = (getattr(each, "__wrapped__", each) for each in vars(base).values())
        if any(_names_flash(each.__code__) for each in methods if hasattr(each, "__code__")):
            return Refusal(f"{base.__name__} has its own code for FlashAttention", "load the model with 'sdpa'")
    return None


def _names_flash(code: CodeType) -> bool:
    words = [*code.co_names, *(each for each in code.co_consts if isinstance(each, str) and " " not in each)]
    return any("flash" in word for word in words)


def verify(config: object, device: torch.device) -> Refusal | None:
    """Return a refusal unless this device's kernel attends within a packed row as it does within separate ones."""
    name = getattr(config, "_attn_implementation")  # noqa: B009
    return _verdict(vars(registered(name))[FLASH], name, device)


@functools.lru_cache(maxsize=8)
def _verdict(original: AttentionFunction, name: str, device: torch.device) -> Refusal | None:
    reason = foreign_function([(f"the attention function {name!r}", original)])
    return reason or run_probe(functools.partial(_probe, original, name, device))


def _probe(original: AttentionFunction, name: str, device: torch.device) -> None:
    """Two of three rows have a common prefix, and all are longer than the window."""
    keys = np.arange(60).reshape(3, 20)
    keys[1, :7] = keys[0, :7]
    layout = Layout(keys >= 0, np.arange(20) == np.zeros((3, 1)), keys, device)
    module = SimpleNamespace(is_causal=True, config=SimpleNamespace(_attn_implementation=name))
    options = {"scaling": 0.2, "sliding_window": 12}

    def ours(*states: Tensor) -> Tensor:
        given = [each.to(device, torch.float16) for each in states]
        return layout.to_rows(_packed(original, module, layout, options, given)[0]).float().cpu()

    def theirs(*states: Tensor) -> Tensor:
        rows = [layout.to_rows(each[0].transpose(0, 1).to(device, torch.float16)).transpose(1, 2) for each in states]
        return original(module, *rows, None, **options)[0].float().cpu()

    states = [noise(1, heads, len(layout.kept), 64, seed=seed) for seed, heads in enumerate((4, 2, 2))]
    if not functions_agree(ours, theirs, states, _TOLERANCE):
        raise Mismatch(f"{name} attends differently within a packed row")
