"""Which modules of a model may be rewritten, and the methods that their swapped classes get."""

import sys
from collections.abc import Callable

from torch import nn
from transformers import PreTrainedModel

from ..plan import original_class
from . import attention, loss, mlp, norm, rope
from .decoder import decoder_forward, find_decoders
from .grants import block_forward
from .model import find_heads, install_on_tuner, model_methods
from .survey import registered_functions


def prepare(model: nn.Module) -> tuple[list[nn.Module], list[nn.Module]]:
    """Wrap the libraries' functions, once. Return the model's decoders, and its other modules whose class to swap.

    Raises:
        AttributeError, KeyError: If this version of transformers lacks one of those functions.
    """
    registered_functions()
    attention.install()
    loss.install(PreTrainedModel, sys.modules["transformers.modeling_utils"].LOSS_MAPPING["ForCausalLM"])
    install_on_tuner()

    decoders = find_decoders(model)
    blocks = [module for decoder in decoders for module in decoder.modules() if _is_block(module)]
    for cls in filter(rope.is_rotary, map(original_class, blocks)):
        rope.install(cls)
    return decoders, [*blocks, *find_heads(model, decoders)]


def _is_block(module: nn.Module) -> bool:
    """Select candidates by their names. ``decisions.py`` finds out what they compute."""
    cls = original_class(module)
    is_candidate = norm.is_norm(cls) or rope.is_rotary(cls) or (mlp.is_mlp(cls) and mlp.is_gated(module))
    return is_candidate and cls.__module__.startswith("transformers.models.")


def methods_for(module: nn.Module) -> dict[str, Callable[..., object]]:
    """Return the methods for the swapped class of a module that :func:`prepare` has returned."""
    cls = type(module)
    if isinstance(module, PreTrainedModel):
        return {"forward": decoder_forward(cls)} if module.base_model is module else model_methods(cls)
    return {"forward": rope.rotary_forward(cls) if rope.is_rotary(cls) else block_forward(cls)}
