"""The one place that decides which rewrites a model gets, and that decides again when the model changes."""

import contextlib
import functools
import inspect
import threading
import weakref
from collections.abc import Iterator
from typing import NamedTuple, TypeVar, cast

import torch
from torch import nn
from transformers import PreTrainedModel

from ..core.calls import CALLS
from ..core.plan import original_class
from ..core.refusal import Refusal
from ..core.replay import repeated
from .base.arguments import Inputs
from .base.grants import Grant, granted
from .base.rewrite import NOT_NEEDED
from .head import chunked as head
from .head.snapshot import refuse_sharded
from .layers import attention, flash
from .packing.forms import CallForm
from .packing.masks import checked_length, verify_masks
from .packing.reach import Reach, find_reach
from .packing.verification import Packing
from .probing import liger, provenance
from .probing.evidence import Candidate, Evidence
from .probing.survey import SHARED_CODE, Survey, modules_of, registered_functions, take_survey
from .probing.twin import windows_of
from .table import (
    ATTENTION,
    CHUNKED_HEAD,
    DENSE_LAYERS,
    GENERATION,
    OF_LAYERS,
    PACKED_ROW,
    PACKING,
    RECURRENT_LAYERS,
    SINKS,
    has_capacity,
    is_mixer,
    refuse_adapters,
)

#: How many states of one model are remembered. Trainers alternate between a few, for example to evaluate.
_REMEMBERED = 8


class Decisions(Evidence):
    """The decisions for one state of a model."""

    def apply(self, modules: list[nn.Module]) -> None:
        """Let the modules know these decisions."""


class BackboneDecisions(Decisions):
    """The decisions for a decoder or an encoder, and for its layers.

    Attributes:
        refusals: Why a rewrite, by its name, is not verified for some of the layers that it matches.
        windows: The lengths beyond which a layer attends to only a part of a sequence.
        no_packing: Why no call can be packed, or None.
        no_packed_row: Why attention or a recurrence needs the padded rows of any call, or None.
        is_sparse: Whether attention may be sparse. That equals the usual kind on a short batch, so no probe could tell.
        may_look_ahead: Whether a text layer is not causal. A mask overrides that, so a probe with padding cannot tell.
        has_flash: Whether the text layers attend with a FlashAttention.
        has_dropout: Whether a dropout layer or NEFTune is active. The probe finds the dropout that needs no layer.
    """

    def __init__(self, modules: list[nn.Module], survey: Survey, on_cpu: bool):
        super().__init__(modules, survey, on_cpu)
        layers = [modules[index] for index in survey.settings]
        self.windows = _windows_of(layers)
        self.has_dropout = any(_drops(layer) or provenance.adds_noise(layer) for layer in layers)
        self.is_bidirectional = {vars(layer).get("is_causal") for layer in layers} - {None} == {False}

        config = cast(PreTrainedModel, modules[0]).config.get_text_config()
        of_text = [layer for layer in layers if type(vars(layer).get("config", config)) is type(config)]
        self.may_look_ahead = any(vars(layer).get("is_causal") is False for layer in of_text)

        declared = set(getattr(config, "layer_types", None) or ()) - DENSE_LAYERS
        mixers = [*filter(is_mixer, layers)]
        self.is_recurrent = bool(mixers or declared & RECURRENT_LAYERS)
        self.is_sparse = bool(declared - RECURRENT_LAYERS)

        self.has_flash = attention.is_flash(config)
        self._other_attention = attention.refuse_implementation(config)
        if self._other_attention and not getattr(modules[0], "_supports_sdpa", True):
            self._other_attention = Refusal("the model has attention or a recurrence of its own")
        self.no_packing = self._refuse_packing(config, layers) or refuse_adapters(survey)
        has_only_sinks = on_cpu and any(map(SINKS.matches, layers)) and not any(map(ATTENTION.matches, layers))
        self._unknown_attention = None if has_only_sinks else self._other_attention
        of_row = flash.refuse_code({*map(type, of_text)}) if self.has_flash else self._unknown_attention
        self.no_packed_row = self.no_packing or of_row or self._refuse_layers(declared, mixers)

        self.refusals: dict[str, Refusal] = {}
        indexes = {module: index for index, module in enumerate(modules)}
        swapped = (index for index in survey.settings if CALLS in vars(modules[index]))
        self._grants = {index: self._verify_layer(modules[index], indexes) for index in swapped}

    def packed_row(self, backbone: nn.Module, form: CallForm) -> Packing | Refusal:
        """Return how calls of this form can be packed into one row, or why they cannot."""
        if self.no_packed_row:
            return self.no_packed_row
        probe = functools.partial(PACKED_ROW.verify, backbone, form)
        return self.probe(PACKED_ROW, backbone if form.is_usual else None, form, probe)

    def refuse_masks(self, backbone: PreTrainedModel, form: CallForm, length: int) -> Refusal | None:
        """Return why a packed row would not attend as the model's own masks say for sequences of this length."""
        length = checked_length(backbone, length, self.windows)
        return self.probe(PACKED_ROW, None, (form, length), functools.partial(verify_masks, backbone, form, length))

    def packed_blocks(self, backbone: nn.Module, form: CallForm) -> Packing | Refusal:
        return self.probe(PACKING, None, form, functools.partial(PACKING.verify, backbone, form))

    def refuse_generation(self, decoder: PreTrainedModel) -> Refusal | None:
        probe = functools.partial(GENERATION.verify, decoder, self.windows)
        return self.no_packing or self._unknown_attention or self.probe(GENERATION, decoder, None, probe)

    def apply(self, modules: list[nn.Module]) -> None:
        for index, grant in self._grants.items():
            granted[modules[index]] = grant

    def _refuse_packing(self, config: object, layers: list[nn.Module]) -> Refusal | None:
        if any(map(has_capacity, layers)):
            return Refusal("the model's experts take a limited number of tokens")
        takes_any_mask = self.has_flash or getattr(config, "_attn_implementation", None) == "eager"
        return (
            (None if takes_any_mask else self._other_attention)
            or provenance.foreign_function(registered_functions())
            or self.first_foreign(*SHARED_CODE)
        )

    def _refuse_layers(self, declared: set[str], mixers: list[nn.Module]) -> Refusal | None:
        if self.is_sparse:
            return Refusal(f"the model has {min(declared - RECURRENT_LAYERS)} layers")
        # No probe runs these kernels, and they know nothing of the layout.
        if self.is_recurrent and (not self.on_cpu or any(map(provenance.has_hub_kernel, mixers))):
            return Refusal("its recurrent layers keep the kernels of the Hub and of other packages")
        return None

    def _verify_layer(self, module: nn.Module, indexes: dict[nn.Module, int]) -> Grant:
        matching = (rewrite for rewrite in OF_LAYERS if rewrite.matches(module))
        verdicts = {rewrite.name: rewrite.verify(Candidate(rewrite, module, self, indexes)) for rewrite in matching}
        for name, verdict in verdicts.items():
            if isinstance(verdict, Refusal) and verdict != NOT_NEEDED:
                self.refusals.setdefault(name, verdict)
        return Grant(original_class(module).forward, verdicts)


class HeadDecisions(Decisions):
    """The decisions for the layers of a model around its backbone, whose own layers do not matter here."""

    def __init__(self, modules: list[nn.Module], survey: Survey, on_cpu: bool):
        super().__init__(modules, survey, on_cpu)
        self._customized = self.first_foreign("torch.nn.functional")

    def refuse_chunks(self, model: PreTrainedModel, form: head.LossForm) -> Refusal | None:
        """Return why the loss of calls of this form needs all logits, or None."""
        probe = functools.partial(CHUNKED_HEAD.verify, model, form)
        return self._customized or self.probe(CHUNKED_HEAD, model, form, probe)

    def reach(self, model: PreTrainedModel) -> Reach | Refusal:
        """Many heads read the padding, so a refusal says nothing about the version of transformers."""
        if self._customized:
            return self._customized
        return self.probe(PACKING, None, None, functools.partial(find_reach, model))


D = TypeVar("D", bound=Decisions)
#: The decisions for each backbone and each model with a head, the latest first. They outlive a switch to PEFT and back.
_remembered: weakref.WeakKeyDictionary[nn.Module, list[Decisions]] = weakref.WeakKeyDictionary()


class Decided(NamedTuple):
    #: The result of ``modules_of``, which begins with the backbone.
    modules: list[nn.Module]
    decisions: BackboneDecisions


class _Held(threading.local):
    decided: Decided | None = None


_held = _Held()


def decide_backbone(backbone: nn.Module, device: torch.device) -> Decided:
    """Return the decisions for the backbone as it is now, and let its layers know them."""
    on_cpu, held = attention.has_kernel(device), _held.decided
    if held is not None and held.modules[0] is backbone and held.decisions.on_cpu == on_cpu:
        return held

    modules = modules_of(backbone)
    decisions = _decide(BackboneDecisions, modules, on_cpu)
    vars(backbone)[CALLS].refusals = decisions.refusals
    return Decided(modules, decisions)


@contextlib.contextmanager
def holding(decided: Decided | None) -> Iterator[None]:
    """Save the next walk over this backbone. Only the libraries' code may run in this context."""
    before, _held.decided = _held.decided, decided
    try:
        yield
    finally:
        _held.decided = before


def latest_decisions(backbone: nn.Module) -> BackboneDecisions | None:
    """Return the decisions of the backbone's latest pass over several tokens, without looking at it again."""
    history = _remembered.get(backbone)
    return cast(BackboneDecisions, history[0]) if history else None


def refuse_head(model: PreTrainedModel, inputs: Inputs) -> Refusal | None:
    """Return why the loss of this call needs all logits, or None."""
    if reason := CHUNKED_HEAD.decline(model, inputs):
        return reason
    if any(liger.is_known(inspect.unwrap(each)) for each in (model.forward, original_class(model).forward)):
        return Refusal("Liger-Kernel computes the loss")

    modules = modules_of(model, leaf=model.base_model)
    if reason := refuse_sharded(model, modules):
        return reason
    decisions = _decide(HeadDecisions, modules, False)
    return decisions.refuse_chunks(model, head.LossForm.of(inputs))


def has_usual_head(model: PreTrainedModel, backbone: nn.Module) -> bool:
    """Return whether the layers around a backbone are the libraries' own, so that it is known what they read."""
    decisions = _decide(HeadDecisions, modules_of(model, leaf=backbone), False)
    return not decisions.foreign


def reach_of(model: PreTrainedModel) -> Reach | Refusal:
    """Return what a head on an encoder reads, or why packing may change more than the outputs of padding."""
    decisions = _decide(HeadDecisions, modules_of(model, leaf=model.base_model), False)
    return decisions.reach(model)


def _decide(kind: type[D], modules: list[nn.Module], on_cpu: bool) -> D:
    """Return the decisions for these modules. If a whole model is recomputed, it gets those of its forward pass."""
    return repeated((modules[0], kind), _decide_now(kind, modules, on_cpu))


def _decide_now(kind: type[D], modules: list[nn.Module], on_cpu: bool) -> D:
    """Threads that race both probe, and come to equal decisions."""
    survey = take_survey(modules)
    history = _remembered.get(modules[0], [])
    known = next((each for each in history if each.on_cpu == on_cpu and each.survey == survey), None)
    if known is not None and known is history[0]:
        return cast(D, known)

    decisions = known or kind(modules, survey, on_cpu)
    decisions.apply(modules)  # before another thread can find them
    _remembered[modules[0]] = [decisions, *(each for each in history if each is not decisions)][:_REMEMBERED]
    return cast(D, decisions)


def _windows_of(modules: list[nn.Module]) -> list[int]:
    holders = {id(each): each for module in modules for each in (module, vars(module).get("config"))}
    return sorted({window for holder in holders.values() for window in windows_of(holder)})


def _drops(module: nn.Module) -> bool:
    return isinstance(module, nn.modules.dropout._DropoutNd) and module.training and module.p > 0
