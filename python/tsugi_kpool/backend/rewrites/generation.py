"""A step of generation on the CPU, with one operator call for each layer of a Llama-like decoder.

Reading a layer's weights empties the CPU's caches, so Python between two matmuls runs several times slower than usual.
This first reads what all layers need, and then computes them. It does so on every step, so weights, adapters and
hooks may change between any two. The model's code is checked with the prompt.
"""

import contextlib
import copy
import itertools
import math
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import NamedTuple

import torch
from torch import Tensor, nn
from transformers import PreTrainedModel, cache_utils
from transformers.utils import ModelOutput

from ...ops.autograd import native, overload
from ..adapters import is_hooked
from ..calls import CALLS, Calls
from ..frozen import SLOW_DTYPES
from ..linear import LinearPlan
from ..plan import FLOATS, IDLE, Adapters, has_cpu_kernels, is_dense, weight_of
from ..projections import plan_of
from .packing import TOLERANCE, CallForm, Inputs, probe_batch
from .probe import Mismatch, agree
from .twin import LowRankLinear, TwinBuilder

#: The families whose layers are known to have no effect, such as clamping, that a probe could miss.
_FAMILIES = tuple(f"transformers.models.{name}." for name in ("llama", "mistral", "qwen2", "qwen3"))
#: The names of the cache in the versions of transformers.
_CACHES = ("cache", "past_key_values")
_INPUTS = ("input_ids", "attention_mask", "position_ids", "cache_position", *_CACHES)
_ATTENTION, _MLP = ("q_proj", "k_proj", "v_proj", "o_proj"), ("gate_proj", "up_proj", "down_proj")
#: The most rows, where torch's matmul is fast and where it is emulated.
_MAX_ROWS, _MAX_EMULATED_ROWS = 16, 32
#: Builds the decoder's output from its hidden states and its cache.
Wrap = Callable[[Tensor, cache_utils.Cache], ModelOutput]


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


class _Reading(NamedTuple):
    layers: list[_Layer]
    #: Of the LoRA layers that have an active adapter.
    counters: list[Calls]


_readings: ContextVar[dict[nn.Module, _Reading | None] | None] = ContextVar("readings", default=None)


@contextlib.contextmanager
def unchanged_models() -> Iterator[None]:
    """Promise that no model changes in this context, so that each is read only once."""
    token = _readings.set({})
    try:
        yield
    finally:
        _readings.reset(token)


def is_known(module: nn.Module) -> bool:
    return type(module).__module__.startswith(_FAMILIES)


def cache_of(inputs: Inputs) -> cache_utils.Cache | None:
    return next((inputs[name] for name in _CACHES if inputs.get(name) is not None), None)


def is_step(decoder: PreTrainedModel, inputs: Inputs) -> bool:
    """Return whether this call adds one token to each row of an ordinary cache, and asks for nothing else."""
    ids, mask, cache = inputs.get("input_ids"), inputs.get("attention_mask"), cache_of(inputs)
    if torch.is_grad_enabled() or type(ids) is not Tensor or not ids.is_cpu or ids.shape[1:] != (1,):
        return False
    if cache is None or type(cache) is not cache_utils.DynamicCache:
        return False
    if cache.offloading or not (length := cache.get_seq_length()):
        return False
    if any(type(layer) is not cache_utils.DynamicLayer or layer.get_seq_length() != length for layer in cache.layers):
        return False

    has_mask = mask is None or (type(mask) is Tensor and mask.shape == (len(ids), length + 1))
    has_others = any(not isinstance(value, int | None) for name, value in inputs.items() if name not in _INPUTS)
    most = _MAX_EMULATED_ROWS if decoder.embed_tokens.weight.dtype in SLOW_DTYPES else _MAX_ROWS
    return has_mask and not has_others and 0 < len(ids) <= most


def step(decoder: PreTrainedModel, inputs: Inputs) -> Tensor | None:
    """Return the hidden states and extend the cache, or return None if a layer needs its own code."""
    cache, readings = cache_of(inputs), _readings.get()
    readings = {} if readings is None else readings
    if decoder not in readings:
        readings[decoder] = _read(decoder)
    if (reading := readings[decoder]) is None or cache is None:
        return None
    layers, counters = reading
    if len(layers) != len(cache.layers) or not has_cpu_kernels(cache.layers[0].keys):
        return None

    hidden, positions = decoder.embed_tokens(inputs["input_ids"]), inputs.get("position_ids")
    positions = torch.tensor([[cache.get_seq_length()]]) if positions is None else positions
    cos, sin = (each.expand(len(hidden), 1, -1) for each in decoder.rotary_emb(hidden, positions))
    mask = inputs.get("attention_mask")
    bias = None if mask is None else torch.where(mask.bool(), 0.0, -math.inf).float()

    decode = overload("_decode_layer")
    for layer, own in zip(layers, cache.layers):
        hidden, own.keys, own.values = native(decode, hidden, *layer, cos, sin, own.keys, own.values, bias)
    for calls in counters:
        calls.fast += 1
    return decoder.norm(hidden)


def _read(decoder: PreTrainedModel) -> _Reading | None:
    reading = _Reading([], [])
    for module in itertools.islice(decoder.layers, decoder.config.num_hidden_layers):
        if (layer := _read_layer(module, reading.counters)) is None:
            return None
        reading.layers.append(layer)
    return reading


def _read_layer(module: nn.Module, counters: list[Calls]) -> _Layer | None:
    children: dict[str, nn.Module] = vars(module)["_modules"]
    if not all(map(is_known, (module, *children.values()))):
        return None
    attention, mlp = children["self_attn"], children["mlp"]
    of_attention, of_mlp = vars(attention)["_modules"], vars(mlp)["_modules"]
    norms = [children["input_layernorm"], children["post_attention_layernorm"]]
    norms += [of_attention["q_norm"], of_attention["k_norm"]] if "q_norm" in of_attention else []
    if any(map(is_hooked, (module, attention, mlp, of_mlp["act_fn"], *norms))):
        return None
    if attention.training and attention.attention_dropout:
        return None

    weights = [vars(norm)["_parameters"]["weight"] for norm in norms]
    eps = [vars(norm)["variance_epsilon"] for norm in norms]
    layer = _Layer(weights, eps, [], [], [], [], [], [], [], vars(attention)["scaling"])
    linears = [of_attention[name] for name in _ATTENTION] + [of_mlp[name] for name in _MLP]
    return layer if all(_add_linear(layer, linear, counters) for linear in linears) else None


def _add_linear(layer: _Layer, linear: nn.Module, counters: list[Calls]) -> bool:
    """Append the next linear layer's tensors. Return False unless the operator computes what the layer does."""
    if type(linear) is LowRankLinear:  # in a probe
        down, up = vars(linear)["factors"]
        zeros = down.new_zeros(linear.in_features).expand(linear.out_features, -1)
        return _add_tensors(layer, zeros, None, [down], [up], [1.0])
    if is_hooked(linear):
        return False

    own = vars(linear)
    base = own["_modules"].get("base_layer", linear)
    adapters: Adapters = [], [], [], 0.0
    if base is not linear:
        plan = plan_of(linear)
        if type(plan) is LinearPlan and plan.is_plain:
            adapters = plan.groups[0]
            counters.append(own[CALLS])
        elif not (isinstance(plan, str) and plan in IDLE):
            return False
        elif own["_disable_adapters"] and own["merged_adapters"]:  # PEFT would then unmerge
            return False

    A, B, scaling, dropout_p = adapters
    if dropout_p or not is_dense(base):
        return False
    return _add_tensors(layer, weight_of(base), base._parameters["bias"], A, B, scaling)


def _add_tensors(
    layer: _Layer, weight: Tensor, bias: Tensor | None, A: list[Tensor], B: list[Tensor], scaling: list[float]
) -> bool:
    index = len(layer.weights)
    layer.weights.append(weight)
    if bias is not None:
        layer.biases.append(bias)
        layer.biased.append(index)
    layer.A.extend(A)
    layer.B.extend(B)
    layer.scaling.extend(scaling)
    layer.adapted.extend([index] * len(A))
    return all(each.is_cpu and each.dtype in FLOATS for each in (weight, *A))


def verify(decoder: PreTrainedModel) -> Wrap:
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
        if not is_step(twin, inputs | {name: cache}):
            raise Mismatch("the model's cache has a window")
        got = step(twin, inputs | {name: cache})
        want = twin.forward(**inputs, **{name: before[name]})

    pairs = [(ours.keys, theirs.keys) for ours, theirs in zip(cache.layers, want[name].layers)]
    if got is None or not all(agree(*pair, TOLERANCE) for pair in [(got, want.last_hidden_state), *pairs]):
        raise Mismatch
    output_class = type(want)
    return lambda hidden, cache: output_class(last_hidden_state=hidden, **{name: cache})
