"""LoRA heads tied by ``ensure_weight_tying``: the head's A is the embedding's B^T, and its B is the embedding's A^T.

PEFT ties only the first adapter of a layer, through views that any move, cast, copy or load breaks. A pool ties all its
adapters, and ties them again after each of these operations.
"""

from collections.abc import Sequence
from typing import Any

import torch
from peft import LoraConfig
from peft.tuners.lora import LoraLayer
from torch import Tensor, nn


def _tied_names(config: LoraConfig) -> list[str]:
    """Return the modules that PEFT found to be tied to the embedding."""
    return sorted(getattr(config, "target_modules_to_tie", None) or ())


@torch.no_grad()
def _tie(tied: LoraLayer, embedding: LoraLayer, members: Sequence[str]) -> None:
    """Make a tied layer's adapters views of the embedding's adapters, keeping the tied layer's current values."""
    tied.kwargs.pop("tied_adapter", None)  # non-leaf tensors, which deepcopy rejects
    for member in members:
        emb_A, emb_B = embedding.lora_embedding_A[member], embedding.lora_embedding_B[member]
        if member in tied.lora_A:
            _view(tied.lora_A[member].weight, emb_B.t())
            _view(tied.lora_B[member].weight, emb_A.t())
        elif tied is not embedding:  # an encoder's or a decoder's own embedding
            _view(tied.lora_embedding_A[member], emb_A)
            _view(tied.lora_embedding_B[member], emb_B)


def _view(own: Tensor, source: Tensor) -> None:
    if own.device == source.device and own.data_ptr() != source.data_ptr():
        source.copy_(own)  # the tied layer was initialized or loaded last
        own.data = source.data


def tie_heads(model: Any, config: LoraConfig, members: Sequence[str]) -> None:
    """Tie the adapters of all layers that the config ties."""
    for name in _tied_names(config):
        tied = model.get_submodule(name)
        if isinstance(tied, LoraLayer) and members[0] in tied.scaling:
            _tie(tied, model.get_input_embeddings(), members)


def untie_bases(model: Any, config: LoraConfig) -> list[str]:
    """Give tied heads a base weight of their own, and return their names.

    The embedding and the head have the same delta, so merging both into a shared weight would add it twice.
    """
    heads = []
    for name in _tied_names(config):
        head, shared = model.get_submodule(name).get_base_layer(), model.get_input_embeddings().weight
        if head.weight is shared:
            head.weight = nn.Parameter(shared.detach().clone(), shared.requires_grad)
            heads.append(name)
    return heads
