"""Which modules of a model may be rewritten, and the methods that their swapped classes get."""

import functools
import sys
from collections.abc import Callable, Iterator
from typing import Any

import torch
from peft.tuners.tuners_utils import BaseTunerLayer
from torch import nn
from transformers import PreTrainedModel

from ..core import sharding
from ..core.calls import CALLS
from ..core.plan import is_ordinary_call, original_class
from . import compiled, table, walks
from .backbones import find_backbones
from .base import small_passes
from .base.arguments import by_name
from .base.outer_call import run_outer_call
from .base.rewrite import Forward
from .base.shared_keys import avoid_reentrant_checkpointing
from .graphs import replay
from .head import loss
from .layers import attention, flash
from .layers.layer_rewrite import LayerRewrite
from .model import install_on_tuner, model_methods
from .packing.batch import tokens_of
from .passes import run_backbone
from .probing.survey import registered_functions

_is_compiling = torch.compiler.is_compiling


def prepare(model: nn.Module) -> tuple[list[nn.Module], list[nn.Module]]:
    """Wrap the libraries' functions, once. Return the model's backbones, and its other modules whose class to swap.

    Raises:
        AttributeError, KeyError: If this version of transformers lacks one of those functions.
    """
    registered_functions()
    attention.install(table.ATTENTION)
    flash.install(table.ATTENTION)
    loss.install(table.LOSS, PreTrainedModel, sys.modules["transformers.modeling_utils"].LOSS_MAPPING["ForCausalLM"])
    install_on_tuner()

    backbones = find_backbones(model)
    for backbone in backbones:
        sharding.gather_by_blocks(backbone)

    layers = [layer for backbone in backbones for layer in _candidates(backbone)]
    for layer in layers:
        for rewrite in _rewrites_of(layer):
            if rewrite.install is not None:
                rewrite.install(rewrite, original_class(layer))

    models = (each for each in model.modules() if isinstance(each, PreTrainedModel) and each not in backbones)
    return backbones, [*layers, *(each for each in models if not set(backbones).isdisjoint(each.modules()))]


def _rewrites_of(module: nn.Module) -> list[LayerRewrite]:
    return [rewrite for rewrite in table.OF_LAYERS if rewrite.matches(module)]


def _candidates(parent: nn.Module) -> Iterator[nn.Module]:
    for module in parent.children():
        if rewrites := _rewrites_of(module):
            yield module
        # An adapter's dropout and a gated MLP's activation are parts of their operators.
        if isinstance(module, BaseTunerLayer):
            yield from filter(table.EXPERTS.matches, [module.get_base_layer()])
        elif table.MLP not in rewrites:
            yield from _candidates(module)


def methods_for(module: nn.Module) -> dict[str, Callable[..., object]]:
    """Return the methods for the swapped class of a module that :func:`prepare` has returned."""
    cls = type(module)
    if not isinstance(module, PreTrainedModel):
        return {"forward": _layer_forward(cls, _rewrites_of(module))}

    backbones = find_backbones(module)
    if module in backbones:
        methods = {"forward": _backbone_forward(cls), "_apply": _releasing_apply(cls)} | walks.methods_of_backbone(cls)
    elif module.base_model in backbones:
        methods = model_methods(cls) | walks.methods_of_model(cls)
        return methods | {"forward": compiled.leaving_for_trainers(_as_outer_call(methods["forward"]))}
    else:  # such as an encoder-decoder
        methods = {"forward": functools.wraps(cls.forward)(_own_code_of(cls))}
    return methods | {"forward": _as_outer_call(methods["forward"])}


def _own_code_of(plain: type[nn.Module]) -> Forward:
    def own_code(self: nn.Module, *args: object, **kwargs: object) -> object:
        return plain.forward(self, *args, **kwargs)  # which may be patched later

    return own_code


def _as_outer_call(inner: Forward) -> Forward:
    @functools.wraps(inner)
    def forward(self: nn.Module, *args: object, **kwargs: object) -> object:
        if not is_ordinary_call():
            return inner(self, *args, **kwargs)
        return run_outer_call(self, functools.partial(inner, self, *args, **kwargs))

    return forward


def _backbone_forward(plain: type[PreTrainedModel]) -> Callable[..., object]:
    @functools.wraps(plain.forward)
    def forward(self: PreTrainedModel, *args: object, **kwargs: object) -> object:
        calls = self.__dict__.get(CALLS)
        if calls is not None and self.training:
            avoid_reentrant_checkpointing(self)
        inputs = by_name(plain.forward, args, kwargs) if calls is not None and is_ordinary_call() else None
        if calls is None or inputs is None:
            return plain.forward(self, *args, **kwargs)
        with small_passes.leaving_to_torch(small_passes.is_small(self, tokens_of(inputs))):
            return run_backbone(self, calls, inputs)

    return forward


def _releasing_apply(plain: type[nn.Module]) -> Forward:
    """Moving or casting a model makes its graphs useless, and the caller may want their memory."""

    def apply(self: nn.Module, *args: Any, **kwargs: Any) -> object:
        replay.release(self)
        return plain._apply(self, *args, **kwargs)

    return apply


def _layer_forward(plain: type[nn.Module], rewrites: list[LayerRewrite]) -> Forward:
    rewritten = _own_code_of(plain)
    for rewrite in rewrites:
        rewritten = rewrite.forward(rewrite, plain, rewritten)

    @functools.wraps(plain.forward)
    def forward(self: nn.Module, *args: object, **kwargs: object) -> object:
        is_skipped = _is_compiling() or (small_passes.current.is_small and not self.training)
        if not is_skipped and CALLS in self.__dict__ and is_ordinary_call():
            return rewritten(self, *args, **kwargs)
        return plain.forward(self, *args, **kwargs)

    return forward
