"""Which modules of a model may be rewritten, and the methods that their swapped classes get."""

import functools
import sys
from collections.abc import Callable, Iterator

import torch
from peft.tuners.tuners_utils import BaseTunerLayer
from torch import Tensor, nn
from transformers import PreTrainedModel

from ..calls import CALLS
from ..plan import is_ordinary_call, original_class
from ..projections import SharedInput
from . import attention, elementwise, loss, mlp, norm, rope
from .arguments import by_name
from .backbones import find_backbones, is_decoder, stack_of
from .decoder import run_decoder
from .encoder import run_encoder, stack_forward
from .grants import block_forward
from .model import find_heads, install_on_tuner, model_methods
from .survey import registered_functions

#: The names that attention layers give to their query, key and value projections.
_PROJECTIONS = (("q_proj", "k_proj", "v_proj"), ("query", "key", "value"), ("q_lin", "k_lin", "v_lin"), ("q", "k", "v"))


def prepare(model: nn.Module) -> tuple[list[nn.Module], list[nn.Module]]:
    """Wrap the libraries' functions, once. Return the model's backbones, and its other modules whose class to swap.

    Raises:
        AttributeError, KeyError: If this version of transformers lacks one of those functions.
    """
    registered_functions()
    attention.install()
    loss.install(PreTrainedModel, sys.modules["transformers.modeling_utils"].LOSS_MAPPING["ForCausalLM"])
    install_on_tuner()

    backbones = find_backbones(model)
    layers = [layer for backbone in backbones for layer in _candidates(backbone)]
    for cls in filter(rope.is_rotary, map(original_class, layers)):
        rope.install(cls)
    stacks = [stack_of(backbone) for backbone in backbones if not is_decoder(backbone)]
    return backbones, [*layers, *filter(None, stacks), *find_heads(model, backbones)]


def _candidates(parent: nn.Module) -> Iterator[nn.Module]:
    """Select layers by their names. ``decisions.py`` finds out what they compute."""
    for module in parent.children():
        if _is_block(module) or _projections_of(module):
            yield module
        # An adapter's dropout and a gated MLP's activation are parts of their operators.
        is_fused = isinstance(module, BaseTunerLayer) or (_is_block(module) and mlp.is_gated(module))
        yield from () if is_fused else _candidates(module)


def _is_block(module: nn.Module) -> bool:
    cls = original_class(module)
    if cls is nn.Dropout or elementwise.is_gelu(cls) or elementwise.is_convolution(cls):
        return True
    is_candidate = norm.is_norm(cls) or rope.is_rotary(cls) or (mlp.is_mlp(cls) and mlp.is_gated(module))
    return is_candidate and cls.__module__.startswith("transformers.models.")


def _projections_of(module: nn.Module) -> tuple[str, ...]:
    is_attention = "is_causal" in vars(module) and type(module).__module__.startswith("transformers.models.")
    return next((names for names in _PROJECTIONS if is_attention and names[0] in module._modules), ())


def methods_for(module: nn.Module) -> dict[str, Callable[..., object]]:
    """Return the methods for the swapped class of a module that :func:`prepare` has returned."""
    cls = type(module)
    if isinstance(module, PreTrainedModel):
        return {"forward": _backbone_forward(cls)} if module.base_model is module else model_methods(cls)
    if names := _projections_of(module):
        return {"forward": _attention_forward(cls, names)}
    if not _is_block(module):
        return {"forward": stack_forward(cls)}
    return {"forward": rope.rotary_forward(cls) if rope.is_rotary(cls) else block_forward(cls)}


def _backbone_forward(plain: type[PreTrainedModel]) -> Callable[..., object]:
    """A class such as ``BertModel`` is a decoder or an encoder, depending on its config."""

    @functools.wraps(plain.forward)
    def forward(self: PreTrainedModel, *args: object, **kwargs: object) -> object:
        calls = self.__dict__.get(CALLS)
        inputs = by_name(plain.forward, args, kwargs) if calls is not None and is_ordinary_call() else None
        if calls is None or inputs is None:
            return plain.forward(self, *args, **kwargs)
        return (run_decoder if is_decoder(self) else run_encoder)(self, calls, inputs)

    return forward


def _attention_forward(plain: type[nn.Module], names: tuple[str, ...]) -> Callable[..., object]:
    @functools.wraps(plain.forward)
    def forward(self: nn.Module, *args: object, **kwargs: object) -> object:
        if not (torch.is_grad_enabled() and CALLS in self.__dict__ and is_ordinary_call()):
            return plain.forward(self, *args, **kwargs)

        # In cross attention, the keys and values come from a second sequence.
        sequences = sum(type(each) is Tensor and each.ndim == 3 for each in (*args, *kwargs.values()))
        with SharedInput(filter(None, map(self._modules.get, names if sequences == 1 else names[1:]))):
            return plain.forward(self, *args, **kwargs)

    return forward
