"""The one place that decides which rewrites a model gets, and that decides again when the model changes."""

import functools
import inspect
import weakref
from collections.abc import Callable, Hashable
from typing import TypeVar, cast

import torch
from torch import nn
from transformers import PreTrainedModel

from ... import ops
from ..calls import CALLS
from ..frozen import SLOW_DTYPES
from ..plan import original_class
from . import attention, elementwise, encoder_packing, generation, head, liger, mlp, norm, packing, provenance, rope
from .grants import Compute, Grant, granted
from .packing import CallForm, Packing
from .probe import run_probe
from .survey import SHARED_CODE, Survey, code_of, modules_of, registered_functions, take_survey
from .twin import WINDOWS

T = TypeVar("T")
NORMS, MLPS, ROPE, ATTENTION = "RMSNorm", "gated MLP", "RoPE", "attention"
GELU, DROPOUT, CONVOLUTIONS, GENERATION = "GELU", "dropout", "convolution", "generation"
#: How many states of one model are remembered. Trainers alternate between a few, for example to evaluate.
_REMEMBERED = 8


class Decisions:
    """The decisions for one state of a model. They refer to none of its modules, so the model can be freed."""

    def __init__(self, modules: list[nn.Module], survey: Survey, on_cpu: bool):
        self.survey, self.on_cpu = survey, on_cpu
        self._verdicts: dict[Hashable, object] = {}

        by_class = {cls: provenance.foreign_class(cls) for cls in set(survey.classes)}
        #: Why a module, by its index, does not run the libraries' own code.
        self._foreign = {index: reason for index, cls in enumerate(survey.classes) if (reason := by_class[cls])}
        names = {module: name for name, module in modules[0].named_modules()} if survey.patches else {}
        for index, patch in survey.patches.items():
            self._foreign[index] = f"{names[modules[index]] or type(modules[index]).__name__} {patch}"

    def _probe(self, key: Hashable, probe: Callable[[], T]) -> T | str:
        if key not in self._verdicts:
            self._verdicts[key] = run_probe(probe)
        return cast(T | str, self._verdicts[key])

    def _first_foreign(self, *module_names: str) -> str | None:
        """Return which of the modules, or of the functions in these Python modules, is not the libraries' own."""
        if self._foreign:
            return self._foreign[min(self._foreign)]
        return _foreign_function(*code_of(self.survey.classes), *module_names)


class BackboneDecisions(Decisions):
    """The decisions for a decoder or an encoder, and for its layers.

    Attributes:
        outcomes: For each kind of layer that the decoder has, why some are not rewritten, or an empty string.
        windows: The lengths beyond which a layer attends to only a part of a sequence.
        recomputes: Whether the results of norms and activations may be dropped. A hook could edit them unnoticed.
        no_packing: Why no call can be packed, or None.
        has_dropout: Whether a dropout layer is active. The probe finds the dropout that needs no layer.
    """

    def __init__(self, modules: list[nn.Module], survey: Survey, on_cpu: bool):
        super().__init__(modules, survey, on_cpu)
        self.outcomes: dict[str, str] = {}
        self.windows = _windows_of([modules[index] for index in survey.settings])
        self.recomputes = all(isinstance(modules[index], nn.Embedding) for index in self._foreign)
        self.has_dropout = any(_drops(modules[index]) for index in survey.settings)
        # On a GPU, slices cost time. Only under checkpointing are an MLP's temporary tensors much of the memory.
        is_checkpointed = any(vars(modules[index]).get("gradient_checkpointing") for index in survey.settings)
        self._savings = mlp.Savings(self.recomputes and (on_cpu or is_checkpointed), self.recomputes and not on_cpu)

        self._no_attention = _refuse_attention(modules[0])
        no_masks = provenance.foreign_function(registered_functions())
        self.no_packing = (
            _refuse_layers(modules[0]) or self._no_attention or no_masks or self._first_foreign(*SHARED_CODE)
        )
        self._grants: dict[int, Grant] = {}
        indexes = {module: index for index, module in enumerate(modules)}
        for index in survey.settings:
            self._decide_layer(modules[index], indexes)

    def packing(self, decoder: nn.Module, form: CallForm) -> Packing | str:
        """Return how calls of this form can be packed, or why they cannot."""
        if self.no_packing:
            return self.no_packing
        return self._probe(form, functools.partial(packing.verify, decoder, form))

    def for_generation(self, decoder: PreTrainedModel) -> generation.Wrap | str:
        """Return how to build the output of ``generation.step``, or why that cannot compute this decoder."""
        reason = self.no_packing or ("the model's attention has a window" if self.windows else None)
        probe = functools.partial(generation.verify, decoder)
        verdict: generation.Wrap | str = reason if reason else self._probe(GENERATION, probe)
        self.outcomes[GENERATION] = verdict if isinstance(verdict, str) else ""
        return verdict

    def refuse_encoder_packing(self, encoder: PreTrainedModel) -> str | None:
        """Return why an encoder's layers cannot run on a packed batch, or None."""
        if self.windows:
            return "the encoder's attention has a window"
        verdict = self._probe(encoder_packing.verify, functools.partial(encoder_packing.verify, encoder))
        return verdict if isinstance(verdict, str) else None

    def apply(self, modules: list[nn.Module]) -> None:
        for index in self.survey.settings:
            if index in self._grants:
                granted[modules[index]] = self._grants[index]
            else:
                granted.pop(modules[index], None)

    def _decide_layer(self, module: nn.Module, indexes: dict[nn.Module, int]) -> None:
        cls, index = original_class(module), indexes[module]
        is_swapped = CALLS in vars(module)
        key = (cls, *self.survey.settings[index], *(weight.shape for weight in module.parameters(recurse=False)))
        verdict: Compute | str | None

        if is_swapped and norm.is_norm(cls):
            kind = NORMS
            verdict = self._refuse_code(index) or self._probe(key, lambda: norm.verify(module))
        elif is_swapped and mlp.is_mlp(cls) and mlp.is_gated(module):
            kind = MLPS
            verdict = self._decide_mlp(module, key, index, indexes[module.get_submodule("act_fn")])
        elif is_swapped and rope.is_rotary(cls) and ops.available():
            kind = ROPE
            verdict = self._refuse_code(index, cls.__module__) or self._probe(cls, lambda: rope.verify(module))
        elif "is_causal" in vars(module):
            kind = ATTENTION
            verdict = self._no_attention or self._probe(ATTENTION, attention.verify)
        elif not (is_swapped and self.on_cpu):
            return
        elif elementwise.is_gelu(cls):
            kind = GELU
            key = (*key, index)  # its function may be an attribute
            verdict = self._refuse_code(index, cls.__module__) or self._probe(
                key, lambda: elementwise.verify_gelu(module)
            )
        elif _drops(module):
            kind = DROPOUT
            verdict = self._refuse_code(index) or elementwise.dropout
        elif elementwise.is_convolution(cls) and SLOW_DTYPES:
            kind = CONVOLUTIONS
            verdict = self._refuse_code(index) or elementwise.convolution
        else:
            return

        if isinstance(verdict, str):
            self.outcomes[kind] = self.outcomes.get(kind) or verdict
        else:
            self.outcomes.setdefault(kind, "")
            self._grants[index] = Grant(cls.forward, verdict)

    def _decide_mlp(self, module: nn.Module, key: tuple[object, ...], index: int, activation: int) -> Compute | str:
        if reason := self._refuse_code(index) or self._refuse_code(activation, "transformers.activations"):
            return reason
        key = (*key, self.survey.classes[activation], *self.survey.settings.get(activation, ()))
        return self._probe(key, lambda: mlp.verify(module, self._savings))

    def _refuse_code(self, index: int, *module_names: str) -> str | None:
        """Return why a module, or a function that it may call, is not the libraries' own, or None."""
        names = ("torch.nn.functional", *module_names)
        if names not in self._verdicts:
            self._verdicts[names] = _foreign_function(*names)
        return self._foreign.get(index) or cast(str | None, self._verdicts[names])


class HeadDecisions(Decisions):
    """The decisions for the layers of a model around its backbone, whose own layers do not matter here."""

    def __init__(self, modules: list[nn.Module], survey: Survey, on_cpu: bool):
        super().__init__(modules, survey, on_cpu)
        self._customized = self._first_foreign("torch.nn.functional")

    @property
    def is_customized(self) -> bool:
        return bool(self._foreign)

    def refuse_chunks(self, model: PreTrainedModel, form: head.LossForm) -> str | None:
        """Return why the loss of calls of this form needs all logits, or None."""
        return self._customized or self._probe(form, functools.partial(head.verify, model, form))

    def reach(self, model: PreTrainedModel) -> encoder_packing.Reach | str:
        if self._customized:
            return self._customized
        return self._probe(encoder_packing.verify, functools.partial(encoder_packing.verify, model))


D = TypeVar("D", bound=Decisions)
#: The decisions for each backbone and each model with a head, the latest first. They outlive a switch to PEFT and back.
_remembered: weakref.WeakKeyDictionary[nn.Module, list[Decisions]] = weakref.WeakKeyDictionary()


def decide_backbone(backbone: nn.Module, device: torch.device) -> BackboneDecisions:
    """Return the decisions for the backbone as it is now, and let its layers know them."""
    modules = modules_of(backbone)
    decisions, has_changed = _decide(BackboneDecisions, modules, attention.has_kernel(device))
    if has_changed:
        decisions.apply(modules)
    return decisions


def latest_decisions(backbone: nn.Module) -> BackboneDecisions | None:
    """Return the decisions of the backbone's latest pass over several tokens, without looking at it again."""
    history = _remembered.get(backbone)
    return cast(BackboneDecisions, history[0]) if history else None


def refuse_head(model: PreTrainedModel, inputs: packing.Inputs) -> str | None:
    """Return why the loss of this call needs all logits, or None."""
    if reason := head.refuse_call(model, inputs):
        return reason
    if any(liger.is_known(inspect.unwrap(each)) for each in (model.forward, original_class(model).forward)):
        return "Liger-Kernel computes the loss"

    modules = modules_of(model, leaf=model.base_model)
    # Each chunk calls these modules again, and ranks differ in their number of chunks.
    if any("FSDP" in type(module).__name__ for module in modules[1:]):
        return "FSDP shards the decoder or the head by itself"
    decisions, _ = _decide(HeadDecisions, modules, False)
    return decisions.refuse_chunks(model, head.LossForm.of(inputs))


def has_usual_head(model: PreTrainedModel) -> bool:
    """Return whether the layers around the decoder are the libraries' own, so that it is known what they read."""
    decisions, _ = _decide(HeadDecisions, modules_of(model, leaf=model.base_model), False)
    return not decisions.is_customized


def reach_of(model: PreTrainedModel) -> encoder_packing.Reach | str:
    """Return what a head on an encoder reads, or why packing may change more than the outputs of padding."""
    decisions, _ = _decide(HeadDecisions, modules_of(model, leaf=model.base_model), False)
    return decisions.reach(model)


def _decide(kind: type[D], modules: list[nn.Module], on_cpu: bool) -> tuple[D, bool]:
    """Return the decisions for these modules, and whether the previous call had others."""
    survey = take_survey(modules)
    history = _remembered.setdefault(modules[0], [])
    known = next((each for each in history if each.on_cpu == on_cpu and each.survey == survey), None)
    if known is not None and known is history[0]:
        return cast(D, known), False

    decisions = known or kind(modules, survey, on_cpu)
    history[:] = [decisions, *(each for each in history if each is not decisions)][:_REMEMBERED]
    return cast(D, decisions), True


def _foreign_function(*module_names: str) -> str | None:
    return provenance.foreign_function(each for name in module_names for each in provenance.functions_of(name))


def _refuse_attention(decoder: PreTrainedModel) -> str | None:
    implementation = decoder.config.get_text_config()._attn_implementation
    if implementation != "sdpa":
        return f"attn_implementation is {implementation!r}, not 'sdpa'"
    if reason := provenance.foreign_function(registered_functions()[:1]):
        return reason
    if not attention.is_installed():
        return "the attention function 'sdpa' is registered anew"
    return _foreign_function("torch.nn.functional", "transformers.integrations.sdpa_attention")


def _refuse_layers(decoder: PreTrainedModel) -> str | None:
    """Sparse attention equals the usual kind on a short batch, so no probe could tell the two apart."""
    declared = getattr(decoder.config.get_text_config(), "layer_types", None) or ()
    others = set(declared) - {"full_attention", "sliding_attention"}
    return f"the model has {min(others)} layers" if others else None


def _windows_of(modules: list[nn.Module]) -> list[int]:
    holders = {id(each): each for module in modules for each in (module, vars(module).get("config"))}
    values = (getattr(holder, "__dict__", {}).get(name) for holder in holders.values() for name in WINDOWS)
    return sorted({value for value in values if type(value) is int and value > 0})


def _drops(module: nn.Module) -> bool:
    return isinstance(module, nn.modules.dropout._DropoutNd) and module.training and module.p > 0
