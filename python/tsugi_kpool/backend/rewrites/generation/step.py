"""Runs a decoder's own forward, with layers that only collect their arguments. The last one then computes them all."""

import contextlib
import copy
import functools
import math
from collections.abc import Iterator, Sequence
from contextvars import ContextVar

import torch
from torch import Tensor, nn
from transformers import Cache, PreTrainedModel
from transformers.utils import ModelOutput

from .... import ops
from ....ops.autograd import native, overload
from ...core.plan import original_class
from ...core.refusal import Refusal
from ...frozen.dense import SLOW_DTYPES
from ..base.arguments import Inputs
from ..packing.batch import CACHES, NOT_PADDING, OUTPUTS, TOKEN_TYPES, tokens_of
from ..packing.forms import TOLERANCE, CallForm, probe_batch
from ..probing.copies import can_replace, part_at, replacing
from ..probing.probe import Mismatch, agree
from ..probing.twin import TwinBuilder
from . import caches
from .expert_twins import add_expert_twins
from .layers import Layer, Names
from .modules import Unfit
from .program import Input

INPUTS = ("input_ids", "inputs_embeds", "attention_mask", "position_ids", "cache_position", *TOKEN_TYPES, *CACHES)
#: The sizes of the prompt's images, which only its positions depend on.
_UNUSED = ("image_grid_thw", "video_grid_thw")
#: The most rows, where torch's matmul is fast and where it is emulated.
_MAX_ROWS, _MAX_EMULATED_ROWS = 16, 32
#: Those further rows pay off only while they stay in the L2 cache. At twice this width, they halve the speed.
_MAX_EMULATED_WIDTH = 1024
#: How many sets of weights a probe tries for the experts.
_ATTEMPTS = 3
_OTHER_LAYERS = Refusal("the cache has other layers than the model")

_readings: ContextVar[dict[tuple[nn.Module, int], list[Layer] | Refusal] | None] = ContextVar("readings", default=None)


@contextlib.contextmanager
def unchanged_models() -> Iterator[None]:
    """Promise that no model changes in this context, so that each is read only once."""
    token = _readings.set({})
    try:
        yield
    finally:
        _readings.reset(token)


def cache_of(inputs: Inputs) -> Cache | None:
    return next((inputs[name] for name in CACHES if inputs.get(name) is not None), None)


def decline(decoder: PreTrainedModel, inputs: Inputs) -> Refusal | None:
    """Return a refusal unless this call adds one token to each row of an ordinary cache, and asks for nothing else."""
    if reason := caches.refuse(cache_of(inputs)):
        return reason

    given = (name for name, value in inputs.items() if not isinstance(value, int | str | None))
    others = [name for name in given if name not in INPUTS and name not in _UNUSED]
    config = decoder.config.get_text_config()
    others += [name for name in (*OUTPUTS, "return_shared_kv_states") if inputs.get(name) or getattr(config, name, 0)]
    if others:
        return Refusal(f"the step has {others[0]}")

    mask, (rows, length) = inputs.get("attention_mask"), tokens_of(inputs).shape[:2]
    if not (rows and length) or (mask is not None and not (type(mask) is Tensor and mask.ndim == 2)):
        return NOT_PADDING
    takes_more = rows > _MAX_ROWS and decoder.dtype in SLOW_DTYPES and config.hidden_size <= _MAX_EMULATED_WIDTH
    most = _MAX_EMULATED_ROWS if takes_more else _MAX_ROWS
    return Refusal(f"the step has more than {most} rows") if rows > most else None


def run(names: Names, decoder: PreTrainedModel, inputs: Inputs) -> ModelOutput | Refusal:
    """Return the decoder's output and extend the cache, or return why a layer needs its own code."""
    readings = _readings.get()
    readings = {} if readings is None else readings
    # An early exit lowers the number of layers for its drafts.
    key = decoder, decoder.config.get_text_config().num_hidden_layers
    if key not in readings:
        readings[key] = _read(names, decoder)
    if isinstance(layers := readings[key], Refusal):
        return layers

    step = _Step(layers, cache_of(inputs))
    if reason := step.refuse():
        return reason
    collectors = [functools.partial(step.collect, index) for index in range(len(layers))]
    with replacing(decoder, {names.find_layers(decoder): lambda _: collectors}) as stand_in:
        return original_class(decoder).forward(stand_in, **inputs)


def _read(names: Names, decoder: PreTrainedModel) -> list[Layer] | Refusal:
    path = names.find_layers(decoder)
    if not can_replace(decoder, path):
        return Refusal("the language model has a hook")

    count = vars(part_at(decoder, path[:-1]))["config"].num_hidden_layers
    modules = [*vars(part_at(decoder, path))["_modules"].values()]
    try:
        return [Layer(names, module) for module in modules[:count]]
    except Unfit as unfit:
        return Refusal(*unfit.args)


class _Step:
    def __init__(self, layers: list[Layer], cache: Cache):
        self._layers, self._cache = layers, cache
        #: What each layer's program takes. The last layers have no cache if they share the keys of others.
        self._inputs = [*map(caches.read, cache.layers), *({} for _ in layers[len(cache.layers) :])]
        self._biases = {id(None): torch.empty(0, dtype=torch.float32, device="cpu")}
        self._repeated = functools.cache(lambda cos, sin: (cos.repeat(1, 1, 2), sin.repeat(1, 1, 2)))

    def refuse(self) -> Refusal | None:
        if any([*states] != layer.program.states for layer, states in zip(self._layers, self._inputs)):
            return _OTHER_LAYERS
        return caches.refuse_states(self._inputs[0])

    def collect(
        self,
        index: int,
        hidden_states: Tensor,
        per_layer_input: Tensor | None = None,
        *,
        position_embeddings: tuple[Tensor, Tensor],
        attention_mask: Tensor | None,
        **unused: object,
    ) -> Tensor:
        inputs = self._inputs[index]
        if self._layers[index].has_half_angles:
            position_embeddings = self._repeated(*position_embeddings)
        inputs[Input.COS], inputs[Input.SIN] = position_embeddings
        if per_layer_input is not None:
            inputs[Input.EMBEDDING] = per_layer_input

        if Input.MASK in self._layers[index].program.inputs:
            if attention_mask is not None and id(attention_mask) not in self._biases:
                bias = attention_mask.flatten(1)
                if not bias.is_floating_point():  # eager attention gets a bias already
                    bias = torch.where(bias, 0.0, -math.inf)
                self._biases[id(attention_mask)] = bias.float().expand(len(hidden_states), -1)
            inputs[Input.MASK] = self._biases[id(attention_mask)]
        return self._compute(hidden_states) if index == len(self._layers) - 1 else hidden_states

    def _compute(self, hidden: Tensor) -> Tensor:
        # These are what the linear layers would draw one by one, so the dropout masks are theirs.
        seeds = [[word for _ in range(each.program.draws) for word in ops.draw_rng().tolist()] for each in self._layers]
        shared: dict[object, caches.States] = {}
        decode = overload("_decode")

        for index, layer in enumerate(self._layers):
            program, own = layer.program, self._inputs[index]
            if not program.states:
                own |= shared[layer.kind]
            inputs = [own[each] for each in program.inputs]
            hidden, *new = native(decode, hidden, program.code, program.numbers, program.weights, inputs, seeds[index])

            if new:
                own.update(zip(program.states, new))  # which frees the old ones
                caches.advance(self._cache.layers[index], own)
            if layer.shares_keys:
                shared[layer.kind] = dict(zip(program.states, new))

        for layer in self._layers:
            for calls in layer.counters:
                calls.fast += 1
        return hidden


@torch.no_grad()
def verify(names: Names, decoder: PreTrainedModel, windows: Sequence[int]) -> None:
    """Compare two steps of the decoder's twin with :func:`run`, or raise :class:`Mismatch`."""
    for attempt in range(_ATTEMPTS):
        builder = TwinBuilder(windows)
        has_experts = add_expert_twins(builder, decoder, names.expert_weights, seed=attempt)
        if _steps_agree(names, builder.twin_of(decoder).eval()):
            return
        if not has_experts:  # with experts, rounding may have decided between two nearly equal logits
            break
    raise Mismatch


def _steps_agree(names: Names, twin: PreTrainedModel) -> bool:
    inputs = probe_batch(twin, CallForm(options=(("use_cache", True), ("return_dict", True))))
    ids, mask = inputs["input_ids"], inputs["attention_mask"]

    before = twin.forward(**inputs | {"input_ids": ids[:, :6], "attention_mask": mask[:, :6]})
    name = next(name for name in CACHES if name in before)
    ours, theirs = copy.deepcopy(before[name]), before[name]

    def at(column: int, cache: Cache) -> Inputs:
        # Some models scale their attention only after thousands of tokens.
        positions = column + torch.tensor([[0], [2**17], [-2]])
        step = {"input_ids": ids[:, column, None], "attention_mask": mask[:, : column + 1], "position_ids": positions}
        return inputs | step | {name: cache}

    first = caches.refuse(ours) or run(names, twin, at(6, ours))
    if isinstance(first, Refusal):
        raise Mismatch(first)
    # The model's own code continues from the cache that the first step has left.
    for column, got in ((6, first), (7, twin.forward(**at(7, ours)))):
        if not agree(got.last_hidden_state, twin.forward(**at(column, theirs)).last_hidden_state, TOLERANCE):
            return False
    return int(ours.get_seq_length()) == int(theirs.get_seq_length())
