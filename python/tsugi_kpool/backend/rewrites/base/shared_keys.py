"""Keeps the gradient of the keys and values that layers share, as in Gemma 4 E2B and E4B, under gradient checkpointing.

transformers passes them from layer to layer in a dictionary. Reentrant checkpointing runs a layer without gradients,
and later differentiates only its outputs, so the layers that read the dictionary would get constants.
"""

import functools
from collections.abc import Callable

import torch
from torch import nn

from ...core.plan import CHECKPOINT

Function = Callable[..., object]
#: The modules whose checkpointing functions take ``use_reentrant``.
_LIBRARIES = ("torch.utils.checkpoint", "transformers.modeling_utils")


def avoid_reentrant_checkpointing(backbone: nn.Module) -> None:
    """Switch a decoder whose layers share keys to the non-reentrant kind, which gives the gradient of a plain pass."""
    config = vars(backbone).get("config")
    config = getattr(config, "text_config", None) or config
    modes = getattr(config, "kv_sharing_modes", None) or ()
    count = getattr(config, "num_kv_shared_layers", 0)
    if not (count or "reuse" in modes or "reuse_but_indexer" in modes):
        return

    for module in backbone.modules():
        checkpoint = vars(module).get(CHECKPOINT)
        if checkpoint is not None and not _is_safe(checkpoint):
            _replace(module, checkpoint)


def _is_safe(checkpoint: Function) -> bool:
    if not isinstance(checkpoint, functools.partial):
        return False
    return checkpoint.func is _checked or checkpoint.keywords.get("use_reentrant") is False


@torch.compiler.disable  # Dynamo would hide the module of torch's function
def _replace(module: nn.Module, checkpoint: Function) -> None:
    function = checkpoint.func if isinstance(checkpoint, functools.partial) else checkpoint
    if getattr(function, "__module__", None) in _LIBRARIES:
        vars(module)[CHECKPOINT] = functools.partial(checkpoint, use_reentrant=False)
    else:
        vars(module)[CHECKPOINT] = functools.partial(_checked, checkpoint)


def _checked(checkpoint: Function, layer: Function, /, *args: object, **kwargs: object) -> object:
    """Call the checkpointing function of another package, which cannot be switched. Stop if it is reentrant."""
    needs_gradient = torch.is_grad_enabled()

    def checked_layer(*args: object, **kwargs: object) -> object:
        if needs_gradient and not torch.is_grad_enabled():
            raise RuntimeError(
                "use_backend: this model's layers share keys and values, and its reentrant checkpointing function "
                'would drop their gradient. Call model.gradient_checkpointing_enable({"use_reentrant": False}).'
            )
        return layer(*args, **kwargs)

    return checkpoint(checked_layer, *args, **kwargs)
