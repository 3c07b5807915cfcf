"""Finds the backbones of transformers in a model: its decoders and encoders, without their heads."""

import weakref

from torch import nn
from transformers import PreTrainedModel

_verdicts: weakref.WeakKeyDictionary[nn.Module, bool] = weakref.WeakKeyDictionary()


def _has_no_head(module: nn.Module) -> bool:
    is_known = isinstance(module, PreTrainedModel) and type(module).__module__.startswith("transformers.models.")
    return is_known and module.base_model is module


def is_decoder(module: nn.Module) -> bool:
    """Return whether this is a language model without its head. That of a multimodal model includes all towers."""
    if module in _verdicts:
        return _verdicts[module]
    if not _has_no_head(module) or getattr(module.config, "is_encoder_decoder", False):
        return False
    marks = (vars(each).get("is_causal") or type(each).__name__.endswith("RMSNorm") for each in module.modules())
    return _verdicts.setdefault(module, any(marks))


def find_backbones(model: nn.Module) -> list[nn.Module]:
    """Return the decoders, and as encoders the innermost other models, such as BERT, ViT or the halves of Whisper."""
    if is_decoder(model):
        return [model]
    inner = [found for child in model.children() for found in find_backbones(child)]
    return inner or [model] * _has_no_head(model)


def stack_of(encoder: nn.Module) -> nn.Module | None:
    """Return the module that runs an encoder's layers, between its embeddings and its pooler."""
    stack = encoder._modules.get("encoder") or encoder._modules.get("transformer")
    is_known = type(stack).__module__.startswith("transformers.models.")
    return stack if is_known and not isinstance(stack, PreTrainedModel) else None
