"""Finds the backbones of transformers in a model: its decoders and encoders, without their heads."""

import weakref

from torch import nn

from .table import PACKING, decodes

_verdicts: weakref.WeakKeyDictionary[nn.Module, bool] = weakref.WeakKeyDictionary()


def is_decoder(module: nn.Module) -> bool:
    """Return whether this is a language model without its head. That of a multimodal model includes all towers."""
    if module in _verdicts:
        return _verdicts[module]
    if not PACKING.matches(module) or getattr(module.config, "is_encoder_decoder", False):
        return False
    return _verdicts.setdefault(module, any(map(decodes, module.modules())))


def find_backbones(model: nn.Module) -> list[nn.Module]:
    """Return the decoders, and as encoders the innermost other models, such as BERT, ViT or the halves of Whisper."""
    if is_decoder(model):
        return [model]
    inner = [found for child in model.children() for found in find_backbones(child)]
    return inner or [model] * PACKING.matches(model)
