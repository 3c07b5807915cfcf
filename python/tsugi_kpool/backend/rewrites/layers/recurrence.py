"""Wraps the functions with which the recurrent layers of a family mix their tokens (``recurrent_functions.py``).

On the CPU, a kernel computes the calls of accelerated layers. A packed call that it declines is gathered into rows for
the library's function. Other devices keep the kernels of the Hub, of flash-linear-attention and of mamba_ssm.
"""

import dataclasses
import functools
import inspect
import sys
import threading
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from transformers import Cache

from ....ops.recurrence import Forest
from ....ops.selftest import LORA
from ...core.plan import compute_dtype, has_cpu_kernels
from ...core.refusal import Refusal
from ...frozen import dense as frozen
from ..base.arguments import Inputs, bind
from ..base.boundaries import BOUNDARIES, has_boundaries, starts_of
from ..base.family_functions import original_of, wrap_function
from ..base.grants import verdict_of
from ..base.layout import LAYOUT, Layout
from ..base.rewrite import NOT_NEEDED, OTHER_ARGUMENTS, Forward, Rewrite, no_kernel
from ..probing.evidence import Candidate
from ..probing.probe import Mismatch, functions_agree, is_probing
from ..probing.provenance import has_hub_kernel
from .recurrent_functions import Function, Result

Original = Callable[..., Result]
#: The library's functions take these among their other keyword arguments, and do not ignore them.
_NOT_IMPLEMENTED = ("cu_seqlens", "seq_idx", "z")
#: A twin's rows are short, and the library pads each to a whole chunk.
_CHUNK_OF_PROBES = 8
_UPDATE_ARGUMENTS = ("hidden_states", "conv_state", "weight", "bias", "activation")


class Recurrence(NamedTuple):
    #: Of the function in a family's Python module.
    name: str
    arguments: type[Function]
    #: Of a convolution's function for a generated token.
    update_name: str | None = None


class _Current(threading.local):
    def __init__(self) -> None:
        #: For each rewrite, the accelerated layer that is running, and why it is refused.
        self.layers: dict[Rewrite, tuple[nn.Module, Refusal | None]] = {}


_current = _Current()


def install(recurrence: Recurrence, rewrite: Rewrite, plain: type[nn.Module]) -> None:
    wrap_function(plain, recurrence.name, functools.partial(_call, rewrite, recurrence.arguments))
    if recurrence.update_name:
        wrap_function(plain, recurrence.update_name, functools.partial(_update, rewrite))


def forward_of(rewrite: Rewrite, plain: type[nn.Module], inner: Forward) -> Forward:
    def forward(self: nn.Module, *args: object, **kwargs: object) -> object:
        outer = _current.layers
        verdict = verdict_of(rewrite, plain, self)
        if verdict is None and has_boundaries(kwargs):
            kwargs = _with_layout(args[0] if args else kwargs.get("hidden_states"), kwargs)
        _current.layers = outer | {rewrite: (self, verdict)}
        try:
            return inner(self, *args, **kwargs)
        finally:
            _current.layers = outer

    return forward


def _with_layout(hidden: object, kwargs: Inputs) -> Inputs:
    """Replace the boundaries of a padding-free row by a layout, which reaches all functions of the layer.

    The library's own functions refuse boundaries on the CPU. They still do so for a call with a cache.
    """
    if not isinstance(hidden, Tensor) or len(hidden) != 1 or any(isinstance(each, Cache) for each in kwargs.values()):
        return kwargs
    if (starts := starts_of(kwargs, hidden.shape[:2])) is None:
        return kwargs

    distinct = np.arange(starts.size).astype(">i8")[None]  # whose bytes sort the sequences in the order of the row
    layout = Layout(np.ones_like(starts), starts, distinct, hidden.device)
    return {name: value for name, value in kwargs.items() if name not in BOUNDARIES} | {LAYOUT: layout}


def verify(recurrence: Recurrence, layer: Candidate) -> Refusal | None:
    if not layer.evidence.on_cpu or has_hub_kernel(layer.module):
        return NOT_NEEDED

    home = type(layer.module).__module__
    if reason := layer.evidence.foreign_function("torch.nn.functional", home):
        return reason
    original = original_of(vars(sys.modules[home])[recurrence.name])
    probe = functools.partial(_probe, recurrence.arguments, _reference_of(original))
    return layer.evidence.probe(layer.rewrite, layer.module, home, probe)


def _reference_of(original: Original) -> Original:
    """Return the function's code in plain torch. Its wrappers would log that this is slow."""
    if inspect.ismethod(original):  # of the kernels package
        original = inspect.getclosurevars(original).nonlocals.get("func", original)
    return inspect.unwrap(original)


def _probe(kind: type[Function], reference: Original) -> None:
    def results(example: Function, is_ours: bool, *tensors: Tensor) -> Tensor:
        call = dataclasses.replace(example, **dict(zip(kind.per_token, tensors)))
        result = _by_kernel(call, None) if is_ours else reference(**vars(call))
        parts = result if isinstance(result, tuple) else [result]
        # The marks show a part that has moved, and a state is only compared by its value.
        marks = torch.full((len(tensors[0]), len(parts)), float(isinstance(result, tuple)), dtype=torch.float32)
        states = [each.detach().flatten(1) for each in parts[1:] if each is not None]
        return torch.cat([_output_of(result).flatten(1), *states, marks], 1)

    for example in kind.examples():
        tensors = [getattr(example, name) for name in kind.per_token]
        if reason := decline(example):
            raise Mismatch(reason)
        ours, theirs = (functools.partial(results, example, is_ours) for is_ours in (True, False))
        if not functions_agree(ours, theirs, tensors):
            raise Mismatch


def decline(call: Function) -> Refusal | None:
    for tensor in vars(call).values():
        if isinstance(tensor, Tensor) and not (tensor.numel() and has_cpu_kernels(tensor)):
            return no_kernel(LORA, tensor)
    return call.decline()


def _call(rewrite: Rewrite, kind: type[Function], original: Original, *args: object, **kwargs: object) -> Result:
    if torch.compiler.is_compiling():
        return original(*args, **kwargs)
    layout = kwargs.pop(LAYOUT, None)
    assert isinstance(layout, Layout | None)
    layer, reason = _current.layers.get(rewrite, (None, NOT_NEEDED))
    if layout is None and reason == NOT_NEEDED and not is_probing():
        return original(*args, **kwargs)

    named = _by_name(kind, original, args, kwargs)
    reason = reason or (OTHER_ARGUMENTS if named is None else rewrite.decline(kind(**named)))
    if layer is not None:
        rewrite.count(layer, reason)
    if named is None:
        if layout is not None:  # which ends the probe, so that no real pass gets here
            raise RuntimeError(f"a packed batch cannot use its {rewrite.name}: {OTHER_ARGUMENTS}")
        return original(*args, **kwargs)

    if is_probing():
        original = _reference_of(original)
        named |= {"chunk_size": _CHUNK_OF_PROBES} if "chunk_size" in named else {}
    elif reason and layout is None:
        return original(*args, **kwargs)
    compute = functools.partial(_by_library, original) if reason else _by_kernel
    return _without_isolated(compute, kind(**named), layout)


def _update(rewrite: Rewrite, original: Original, *args: object, **kwargs: object) -> Result:
    """Give the library float32 weights where the CPU emulates their dtype. torch would convolve channel by channel."""
    if torch.compiler.is_compiling():
        return original(*args, **kwargs)

    _, reason = _current.layers.get(rewrite, (None, NOT_NEEDED))
    named = reason or bind(original, args, kwargs, _UPDATE_ARGUMENTS)
    if isinstance(named, Refusal) or not _is_emulated(named.get("weight")):
        return original(*args, **kwargs)

    widened = {name: named[name].float() for name in ("weight", "bias") if named.get(name) is not None}
    with torch.autocast("cpu", enabled=False):
        return original(**named | widened)


def _is_emulated(weight: object) -> bool:
    return isinstance(weight, Tensor) and weight.is_cpu and compute_dtype(weight) in frozen.SLOW_DTYPES


def _by_name(kind: type[Function], original: Original, args: tuple[object, ...], kwargs: Inputs) -> Inputs | None:
    names = {field.name for field in dataclasses.fields(kind)}
    named = bind(original, args, kwargs, (*names, "kwargs"))
    if isinstance(named, Refusal) or any(kwargs.get(name) is not None for name in _NOT_IMPLEMENTED):
        return None
    named.pop("kwargs", None)
    return named if named.keys() == names else None


def _without_isolated(
    compute: Callable[[Function, Layout | None], Result], call: Function, layout: Layout | None
) -> Result:
    """Left padding that is computed comes last in a packed batch, and gets zeros."""
    if layout is None or not (isolated := len(layout.kept) - layout.ends[-1]):
        return compute(call, layout)

    count = layout.ends[-1]
    result = compute(_map_tokens(call, lambda x: x.narrow(call.token_dim, 0, count)), layout)
    output = _output_of(result)
    return _with_output(result, F.pad(output, (0, 0) * (output.ndim - 1 - call.token_dim) + (0, isolated)))


def _by_kernel(call: Function, layout: Layout | None) -> Result:
    shape = getattr(call, call.per_token[0]).shape
    forest = Forest.of_rows(shape[0], shape[call.token_dim]) if layout is None else Forest(layout.ends, layout.parents)
    return call.compute(forest)


def _by_library(original: Original, call: Function, layout: Layout | None) -> Result:
    if layout is None:
        return original(**vars(call))

    dim = call.token_dim
    in_rows = _map_tokens(call, lambda x: layout.to_rows(x.transpose(1, dim).squeeze(0)).transpose(1, dim))
    result = original(**vars(in_rows))
    return _with_output(result, layout.from_rows(_output_of(result).transpose(1, dim))[None].transpose(1, dim))


def _map_tokens(call: Function, function: Callable[[Tensor], Tensor]) -> Function:
    return dataclasses.replace(call, **{name: function(getattr(call, name)) for name in call.per_token})


def _output_of(result: Result) -> Tensor:
    return result[0] if isinstance(result, tuple) else result


def _with_output(result: Result, output: Tensor) -> Result:
    return (output, result[1]) if isinstance(result, tuple) else output
