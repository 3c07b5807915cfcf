"""Reads and advances the layers of transformers' default cache."""

import weakref

import torch
from torch import Tensor, nn
from transformers import Cache, PreTrainedModel, cache_utils

from ....ops.selftest import LORA
from ...core.plan import has_cpu_kernels
from ...core.refusal import Refusal
from ..base.rewrite import NOT_NEEDED, no_kernel
from ..packing.batch import CACHES
from ..packing.forms import TOLERANCE, CallForm, probe_batch
from ..probing.probe import agree, run_probe
from ..probing.twin import TwinBuilder
from .program import Input

States = dict[Input, Tensor]
_WINDOW, _RECURRENT = "DynamicSlidingWindowLayer", "LinearAttentionLayer"
_OTHER_CACHE = Refusal("the cache is not the default one", "leave out cache_implementation")
_continues: weakref.WeakKeyDictionary[nn.Module, bool] = weakref.WeakKeyDictionary()


def refuse(cache: Cache) -> Refusal | None:
    if type(cache) is not cache_utils.DynamicCache or cache.offloading:
        return _OTHER_CACHE
    if not cache.get_seq_length():
        return NOT_NEEDED

    for layer in cache.layers:
        if type(layer).__name__ not in ("DynamicLayer", "DummyLayer", _WINDOW, _RECURRENT):
            return _OTHER_CACHE
        if vars(layer).get("record_past"):
            return Refusal("the cache records its past for an assistant")
    return None


def read(layer: object) -> States:
    """Return the states that this layer has."""
    own = vars(layer)
    if type(layer).__name__ != _RECURRENT:
        return {} if own["keys"] is None else {Input.KEYS: own["keys"], Input.VALUES: own["values"]}

    states = {}
    if own["has_previous_state"][0]:
        states[Input.CONVOLUTION] = own["conv_states"][0].flatten(1)
    if (state := own["recurrent_states"][0]) is not None and state.dtype is torch.float32:
        states[Input.RECURRENCE] = state
    return states


def refuse_states(states: States) -> Refusal | None:
    return next((no_kernel(LORA, each) for each in states.values() if not has_cpu_kernels(each)), None)


def advance(layer: object, states: States) -> None:
    """Store the states after one more token."""
    own, name = vars(layer), type(layer).__name__
    if name == _RECURRENT:
        own["conv_states"][0] = states[Input.CONVOLUTION].view_as(own["conv_states"][0])
        own["recurrent_states"][0] = states.get(Input.RECURRENCE)
        if "cumulative_length_linear" in own:
            own["cumulative_length_linear"].add_(1)
        return

    keys, values = states[Input.KEYS], states[Input.VALUES]
    if name == _WINDOW:
        own["cumulative_length"] += 1
        if own["cumulative_length"] >= (window := own["sliding_window"]):
            keys, values = keys[:, :, 1 - window :], values[:, :, 1 - window :]
    own["keys"], own["values"] = keys, values


def continues_its_cache(decoder: PreTrainedModel) -> bool:
    """Return whether the decoder's own code gives several tokens after a cache what it gives them in one pass."""

    @torch.no_grad()
    def probe() -> bool:
        twin = TwinBuilder().twin_of(decoder).eval()
        ids = probe_batch(decoder, CallForm())["input_ids"]
        whole, start = (twin.forward(input_ids=each, use_cache=True) for each in (ids, ids[:, :5]))
        name = next(name for name in CACHES if name in start)
        rest = twin.forward(input_ids=ids[:, 5:], use_cache=True, **{name: start[name]})
        return agree(rest.last_hidden_state, whole.last_hidden_state[:, 5:], TOLERANCE)

    if decoder not in _continues:
        _continues[decoder] = run_probe(probe) is True
    return _continues[decoder]
