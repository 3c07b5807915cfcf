"""Attention with sinks, as in gpt-oss, on a packed batch. transformers has only eager code for it on the CPU.

A sink is one more score for each head, whose value is zero. Padded batches keep the model's own code, because their
callers may ask for its attention weights.
"""

import functools
import sys
from collections.abc import Sequence

import torch
from torch import Tensor, nn

from ...core.plan import is_plain, original_class
from ...core.refusal import Refusal
from ..base.family_functions import original_of, wrap_function
from ..base.grants import verdict_of
from ..base.layout import LAYOUT, Layout
from ..base.rewrite import NOT_NEEDED, Forward, Rewrite
from ..probing.evidence import Candidate
from ..probing.probe import Mismatch, functions_agree, noise
from ..probing.twin import TwinBuilder
from . import attention, cpu_attention
from .attention import AttentionFunction, Options

#: The parameter of the layer, and the option with which the layer also passes it on.
PARAMETER, _OPTION = "sinks", "s_aux"


def install(name: str, rewrite: Rewrite, plain: type[nn.Module]) -> None:
    wrap_function(plain, name, functools.partial(_attend, rewrite))


def forward_of(rewrite: Rewrite, plain: type[nn.Module], inner: Forward) -> Forward:
    def forward(self: nn.Module, *args: object, **kwargs: object) -> object:
        if LAYOUT not in kwargs:
            rewrite.count(self, verdict_of(rewrite, plain, self) or Refusal("the batch is not packed into one row"))
        return inner(self, *args, **kwargs)

    return forward


def verify(name: str, layer: Candidate) -> Refusal | None:
    if not layer.evidence.on_cpu:
        return NOT_NEEDED
    home = type(layer.module).__module__
    original = original_of(vars(sys.modules[home])[name])
    return layer.refuse_code(home) or layer.probe(functools.partial(_probe, original, layer.module))


def _probe(original: AttentionFunction, module: nn.Module) -> None:
    twin = TwinBuilder().copy_without_children(module)
    heads = len(sinks := getattr(twin, PARAMETER))
    key_heads = heads // vars(twin)["num_key_value_groups"]
    # The first row's scores are small enough to show the sinks, and the second's large enough to show capping.
    sizes = torch.tensor([0.5, 3.0], dtype=torch.float32).view(2, 1, 1, 1)
    states = [sizes * noise(2, count, 6, 8, seed=seed) for seed, count in enumerate((heads, key_heads, key_heads))]

    def ours(*states: Tensor) -> Tensor:
        return cpu_attention.attend(states, cpu_attention.Problem([6, 12], [-1, -1], 0.3, sinks=sinks))

    theirs = functools.partial(_by_library, original, twin, {"scaling": 0.3, _OPTION: sinks})
    if not functions_agree(ours, theirs, states):
        raise Mismatch


def decline(sinks: Tensor, states: Sequence[Tensor], options: Options) -> Refusal | None:
    if not is_plain(sinks) or sinks.requires_grad:
        return Refusal("its sinks are trained or sharded")
    if not attention.has_usual_scores({name: value for name, value in options.items() if name != _OPTION}):
        return attention.OTHER_SCORES
    query, key, value = states
    return None if cpu_attention.fits(query, key, value, options.get("dropout") or 0.0) else attention.NO_KERNEL


def _attend(
    rewrite: Rewrite, original: AttentionFunction, module: nn.Module, *args: Tensor, **options: object
) -> tuple[Tensor, Tensor | None]:
    if attention.OBSERVER in module.__dict__:
        query, _, value, mask = args
        return module.__dict__[attention.OBSERVER](query, value, mask, options), None

    layout = options.pop(LAYOUT, None)
    if not isinstance(layout, Layout):
        return original(module, *args, **options)

    def attend(states: Sequence[Tensor]) -> Tensor:
        sinks = getattr(module, PARAMETER)
        reason = verdict_of(rewrite, original_class(module), module) or rewrite.decline(sinks, states, options)
        rewrite.count(module, reason)
        if reason:
            return attention.in_rows(functools.partial(_by_library, original, module, options), states, layout, options)
        return cpu_attention.attend(states, attention.packed_problem(states[0], layout, options, sinks))

    query, key, value, _ = args
    return attention.without_isolated(attend, (query, key, value), layout), None


def _by_library(
    original: AttentionFunction,
    module: nn.Module,
    options: Options,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    mask: Tensor | None = None,
) -> Tensor:
    """Eager attention adds its mask to the scores, and is not causal without one."""
    if mask is None:
        mask = query.new_ones(1, 1, query.shape[2], key.shape[2], dtype=torch.bool).tril_()
    bias = query.new_zeros(mask.shape).masked_fill_(~mask, torch.finfo(query.dtype).min)
    return original(module, query, key, value, bias, **options)[0]
