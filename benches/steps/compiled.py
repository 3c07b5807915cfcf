"""``torch.compile`` for the contenders of the training benchmarks."""

from collections.abc import Iterator

import torch
from torch import Tensor, nn
from transformers import PreTrainedModel

#: Each kind of layer is compiled for each contender, with and without dropout. Past the limit, layers run eagerly.
_RECOMPILE_LIMIT = 64


def compile_layers(model: PreTrainedModel, dynamic: bool) -> None:
    """Compile every layer and the loss in place.

    Layers share their compiled code, so this takes a fraction of the time that the whole model would.
    """
    layers = list(_layers_of(model))
    if not layers:
        raise ValueError(f"model is a {type(model).__name__}, which has no list of layers to compile")

    torch.compiler.reset()
    torch._dynamo.config.recompile_limit = _RECOMPILE_LIMIT
    model.config.use_cache = False  # a cache would give each layer its own code

    model.loss_function = torch.compile(model.loss_function, dynamic=dynamic)
    for layer in layers:
        layer.register_forward_pre_hook(_make_contiguous)
        layer.compile(dynamic=dynamic)


@torch.compiler.disable
def _make_contiguous(_: nn.Module, arguments: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
    """torch 2.11 compiles wrong gradients for transposed hidden states, which Whisper and SmolVLM have."""
    if not arguments:
        return arguments
    hidden, *others = arguments
    return hidden.contiguous(), *others


def _layers_of(module: nn.Module) -> Iterator[nn.Module]:
    for child in module.children():
        yield from child if isinstance(child, nn.ModuleList) else _layers_of(child)
