"""A step of generation on the CPU, with one operator call for each layer of a Llama-like decoder.

Reading a layer's weights empties the CPU's caches, so Python between two matmuls runs several times slower than usual.
This first reads what all layers need, and then computes them. It does so on every step, so weights, adapters and
hooks may change between any two. The model's code is checked with the prompt.
"""

import contextlib
import copy
import itertools
import math
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from typing import NamedTuple

import torch
from peft.utils.other import ModulesToSaveWrapper
from torch import Tensor, nn
from transformers import PreTrainedModel, cache_utils
from transformers.utils import ModelOutput

from ... import ops
from ...ops.autograd import native, overload
from ...ops.selftest import LORA
from ..calls import CALLS, Calls
from ..frozen import SLOW_DTYPES
from ..linear import LinearPlan
from ..plan import FLOATS, IDLE, Adapters, has_cpu_kernels, is_dense, is_hooked, weight_of
from ..projections import plan_of
from .arguments import Inputs
from .mlp import Parts as MlpParts
from .packing import NOT_PADDING, OUTPUTS, TOLERANCE, CallForm, option, probe_batch
from .probe import Mismatch, agree
from .provenance import only_captures
from .rewrite import NOT_NEEDED, no_kernel
from .twin import LowRankLinear, TwinBuilder

#: The names of the cache in the versions of transformers.
_CACHES = ("cache", "past_key_values")
INPUTS = ("input_ids", "attention_mask", "position_ids", "cache_position", *_CACHES)
_HOOKED = "a layer has a hook or a forward of its own"
#: The most rows, where torch's matmul is fast and where it is emulated.
_MAX_ROWS, _MAX_EMULATED_ROWS = 16, 32
#: Builds the decoder's output from its hidden states and its cache.
Wrap = Callable[[Tensor, cache_utils.Cache], ModelOutput]


class Parts(NamedTuple):
    """The names of the children of a decoder, of its layers, and of their blocks."""

    embedding: str
    rotary: str
    layers: str
    final_norm: str
    attention: str
    #: Of q, k, v and the output.
    projections: tuple[str, ...]
    mlp: str
    of_mlp: MlpParts
    #: Before attention and before the MLP.
    norms: tuple[str, str]
    #: Of q and of k, if the model has them.
    head_norms: tuple[str, str]


class _Layer(NamedTuple):
    """The arguments of the operator ``_decode_layer`` that a layer's modules hold."""

    norms: list[Tensor]
    eps: list[float]
    weights: list[Tensor]
    biases: list[Tensor]
    biased: list[int]
    A: list[Tensor]
    B: list[Tensor]
    scaling: list[float]
    adapted: list[int]
    scale: float
    dropout_p: list[float]


class _Reading(NamedTuple):
    layers: list[_Layer]
    #: Of the LoRA layers that have an active adapter.
    counters: list[Calls]


_readings: ContextVar[dict[nn.Module, _Reading | str] | None] = ContextVar("readings", default=None)


@contextlib.contextmanager
def unchanged_models() -> Iterator[None]:
    """Promise that no model changes in this context, so that each is read only once."""
    token = _readings.set({})
    try:
        yield
    finally:
        _readings.reset(token)


def cache_of(inputs: Inputs) -> cache_utils.Cache | None:
    return next((inputs[name] for name in _CACHES if inputs.get(name) is not None), None)


def decline(parts: Parts, decoder: PreTrainedModel, inputs: Inputs) -> str | None:
    """Return a refusal unless this call adds one token to each row of an ordinary cache, and asks for nothing else."""
    ids, mask, cache = inputs.get("input_ids"), inputs.get("attention_mask"), cache_of(inputs)
    if cache is None or not (length := cache.get_seq_length()):
        return NOT_NEEDED
    if reason := _refuse_cache(cache):
        return reason

    others = [name for name, value in inputs.items() if name not in INPUTS and not isinstance(value, int | None)]
    others += [name for name in OUTPUTS if option(decoder, inputs, name) not in (None, False)]
    others += [f"{name}=False" for name in ("use_cache", "return_dict") if not option(decoder, inputs, name)]
    if others:
        return f"the step has {others[0]}"
    if type(ids) is not Tensor or not ids.is_cpu or ids.shape[1:] != (1,) or not len(ids):
        return "input_ids is not [rows, 1] on the CPU"
    if mask is not None and not (type(mask) is Tensor and mask.shape == (len(ids), length + 1)):
        return NOT_PADDING

    most = _MAX_EMULATED_ROWS if getattr(decoder, parts.embedding).weight.dtype in SLOW_DTYPES else _MAX_ROWS
    return f"the step has more than {most} rows" if len(ids) > most else None


def _refuse_cache(cache: cache_utils.Cache) -> str | None:
    if type(cache) is not cache_utils.DynamicCache or cache.offloading:
        return "the cache is not the default one; leave out cache_implementation"
    length = cache.get_seq_length()
    if any(type(layer) is not cache_utils.DynamicLayer or layer.get_seq_length() != length for layer in cache.layers):
        return "the model's cache has a window"
    keys = cache.layers[0].keys
    return None if has_cpu_kernels(keys) else no_kernel(LORA, keys)


def step(parts: Parts, decoder: PreTrainedModel, inputs: Inputs, cache: cache_utils.Cache) -> Tensor | str:
    """Return the hidden states and extend the cache, or return why a layer needs its own code."""
    readings = _readings.get()
    readings = {} if readings is None else readings
    if decoder not in readings:
        readings[decoder] = _read(parts, decoder)
    if isinstance(reading := readings[decoder], str):
        return reading
    layers, counters = reading
    if len(layers) != len(cache.layers):
        return "the cache has other layers than the model"

    hidden = getattr(decoder, parts.embedding)(inputs["input_ids"])
    positions = inputs.get("position_ids")
    positions = torch.tensor([[cache.get_seq_length()]]) if positions is None else positions
    cos, sin = (each.expand(len(hidden), 1, -1) for each in getattr(decoder, parts.rotary)(hidden, positions))
    mask = inputs.get("attention_mask")
    bias = None if mask is None else torch.where(mask.bool(), 0.0, -math.inf).float()
    seeds = _draw_seeds(layers)

    decode = overload("_decode_layer")
    for (*held, dropout_p), rng, own in zip(layers, seeds, cache.layers):
        arguments = *held, cos, sin, own.keys, own.values, bias, dropout_p, rng
        hidden, own.keys, own.values = native(decode, hidden, *arguments)
    for calls in counters:
        calls.fast += 1
    return getattr(decoder, parts.final_norm)(hidden)


def _draw_seeds(layers: list[_Layer]) -> list[list[int]]:
    """Draw for each layer what its linear layers would draw one by one, so that the dropout masks are theirs."""
    return [[word for p in layer.dropout_p if p for word in ops.draw_rng().tolist()] for layer in layers]


def _read(parts: Parts, decoder: PreTrainedModel) -> _Reading | str:
    reading = _Reading([], [])
    for module in itertools.islice(getattr(decoder, parts.layers), decoder.config.num_hidden_layers):
        layer = _read_layer(parts, module, type(decoder).__module__, reading.counters)
        if isinstance(layer, str):
            return layer
        reading.layers.append(layer)
    return reading


def _read_layer(parts: Parts, module: nn.Module, home: str, counters: list[Calls]) -> _Layer | str:
    """``home`` is the Python module that defines the family's classes."""
    if reason := _refuse_modules(home, module):
        return reason
    attention, mlp, *norms = _children(module, (parts.attention, parts.mlp, *parts.norms))
    if parts.head_norms[0] in vars(attention)["_modules"]:
        norms += _children(attention, parts.head_norms)
    if reason := _refuse_modules(home, attention, mlp, *norms):
        return reason

    *of_mlp, activation = _children(mlp, parts.of_mlp)
    if is_hooked(activation):
        return _HOOKED
    if attention.training and attention.attention_dropout:
        return "attention has dropout; call model.eval()"

    weights = [vars(norm)["_parameters"]["weight"] for norm in norms]
    eps = [vars(norm)["variance_epsilon"] for norm in norms]
    layer = _Layer(weights, eps, [], [], [], [], [], [], [], vars(attention)["scaling"], [])
    for linear in (*_children(attention, parts.projections), *of_mlp):
        if reason := _add_linear(layer, linear, counters):
            return reason
    return layer


def _children(module: nn.Module, names: Iterable[str]) -> list[nn.Module]:
    children = vars(module)["_modules"]
    found = [children[name] for name in names]
    return [_active_copy(each) if type(each) is ModulesToSaveWrapper else each for each in found]


def _active_copy(wrapper: ModulesToSaveWrapper) -> nn.Module:
    """Return the module that PEFT's wrapper for ``modules_to_save`` would call, or else the wrapper."""
    active = wrapper.active_adapters
    if is_hooked(wrapper) or len(active) != 1:
        return wrapper
    is_saved = not wrapper.disable_adapters and active[0] in wrapper.modules_to_save
    return wrapper.modules_to_save[active[0]] if is_saved else wrapper.original_module


def _refuse_modules(home: str, *modules: nn.Module) -> str | None:
    for module in modules:
        if type(module).__module__ != home:
            return f"a layer has a {type(module).__name__}"
        if is_hooked(module) and not only_captures(module):
            return _HOOKED
    return None


def _add_linear(layer: _Layer, linear: nn.Module, counters: list[Calls]) -> str | None:
    """Append the next linear layer's tensors. Return a refusal unless the operator computes what the layer does."""
    if type(linear) is LowRankLinear:  # in a probe
        down, up = vars(linear)["factors"]
        zeros = down.new_zeros(linear.in_features).expand(linear.out_features, -1)
        return _add_tensors(layer, zeros, None, ([down], [up], [1.0], 0.0))

    own = vars(linear)
    base = own["_modules"].get("base_layer", linear)
    adapters: Adapters = [], [], [], 0.0
    if base is not linear:
        plan = plan_of(linear)
        if type(plan) is LinearPlan and plan.is_plain:
            adapters = plan.groups[0]
            counters.append(own[CALLS])
        elif not (isinstance(plan, str) and plan in IDLE):
            return _HOOKED if is_hooked(linear) else "an adapter is not plain LoRA; call merge_and_unload()"
        elif own["_disable_adapters"] and own["merged_adapters"]:
            return "PEFT is about to unmerge the disabled adapters"

    if not is_dense(base, may_train=True):
        return _HOOKED if is_hooked(base) else "a weight is quantized or sharded"
    return _add_tensors(layer, weight_of(base), base._parameters["bias"], adapters)


def _add_tensors(layer: _Layer, weight: Tensor, bias: Tensor | None, adapters: Adapters) -> str | None:
    index = len(layer.weights)
    layer.weights.append(weight)
    if bias is not None:
        layer.biases.append(bias)
        layer.biased.append(index)

    A, B, scaling, dropout_p = adapters
    layer.A.extend(A)
    layer.B.extend(B)
    layer.scaling.extend(scaling)
    layer.adapted.extend([index] * len(A))
    layer.dropout_p.append(dropout_p)
    fits = all(each.is_cpu and each.dtype in FLOATS for each in (weight, *A))
    return None if fits else "a weight is not float32, bfloat16 or float16 on the CPU"


def verify(parts: Parts, decoder: PreTrainedModel) -> Wrap:
    """Compare a step of the decoder's twin with :func:`step`, or raise :class:`Mismatch`."""
    twin: PreTrainedModel = TwinBuilder().twin_of(decoder).eval()
    inputs = probe_batch(decoder, CallForm(options=(("use_cache", True), ("return_dict", True))))
    ids, mask = inputs["input_ids"], inputs["attention_mask"]

    with torch.no_grad():
        before = twin.forward(**inputs | {"input_ids": ids[:, :-1], "attention_mask": mask[:, :-1]})
        name = next(name for name in _CACHES if name in before)
        # Some models scale their attention only after thousands of tokens.
        inputs |= {"input_ids": ids[:, -1:], "position_ids": torch.tensor([[7], [2**17], [5]])}
        cache = copy.deepcopy(before[name])
        got = _refuse_cache(cache) or step(parts, twin, inputs, cache)
        if isinstance(got, str):
            raise Mismatch(got)
        want = twin.forward(**inputs, **{name: before[name]})

    pairs = [(ours.keys, theirs.keys) for ours, theirs in zip(cache.layers, want[name].layers)]
    if not all(agree(*pair, TOLERANCE) for pair in [(got, want.last_hidden_state), *pairs]):
        raise Mismatch
    output_class = type(want)
    return lambda hidden, cache: output_class(last_hidden_state=hidden, **{name: cache})
