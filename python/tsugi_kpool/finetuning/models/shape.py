"""The sizes of a model, from its config alone."""

import copy
import warnings
from typing import NamedTuple

import torch
import transformers
from torch import nn
from transformers import PretrainedConfig, PreTrainedModel
from transformers.pytorch_utils import Conv1D


class Matrix(NamedTuple):
    name: str
    inputs: int
    outputs: int
    #: How many of them a token passes, which is more than one for experts.
    active: int = 1


class Shape(NamedTuple):
    """All counts are of parameters."""

    total: int
    #: Those in linear layers other than the head, which bitsandbytes quantizes.
    quantizable: int
    #: Those that training on text hardly reads: other towers, and embeddings that are not also the head.
    unread: int
    head: int
    #: The matrices of the language model's layers.
    matrices: list[Matrix]
    layers: int

    @property
    def active(self) -> int:
        """Those by which the layers multiply each token."""
        return sum(each.inputs * each.outputs * each.active for each in self.matrices)

    @property
    def outputs(self) -> int:
        """The values that those multiplications give for each token."""
        return sum(each.outputs * each.active for each in self.matrices)


def shape_of(config: PretrainedConfig, is_encoder: bool, trust_remote_code: bool) -> Shape | None:
    """Return None if the model cannot be built without its weights."""
    is_multimodal = config.get_text_config() is not config
    auto = transformers.AutoModel if is_encoder else transformers.AutoModelForCausalLM
    if is_multimodal and type(config) in transformers.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING:
        auto = transformers.AutoModelForImageTextToText

    try:
        with torch.device("meta"), warnings.catch_warnings():
            warnings.simplefilter("ignore")
            model = auto.from_config(copy.deepcopy(config), trust_remote_code=trust_remote_code)
        shape = _count(model, model.get_decoder() if is_multimodal else model)
    except Exception:  # a model's own code can raise anything. If it is broken, loading explains that
        return None
    return shape if shape.active else None


def _count(model: PreTrainedModel, language: nn.Module) -> Shape:
    text, head = model.config.get_text_config(), model.get_output_embeddings()
    of_head = {*head.parameters()} if head else set()
    linear = {each for each in model.modules() if isinstance(each, (nn.Linear, Conv1D)) and each is not head}
    embeddings = {each.weight for each in language.modules() if isinstance(each, nn.Embedding)}
    read = ({*language.parameters()} - embeddings) | of_head

    matrices = []
    for name, module in language.named_modules():
        if module in linear:
            outputs, inputs = (module.weight.T if isinstance(module, Conv1D) else module.weight).shape
            matrices.append(Matrix(name, inputs, outputs))
    chosen = getattr(text, "num_experts_per_tok", None) or getattr(text, "top_k_experts", None) or 1
    for name, weight in language.named_parameters():
        if weight.ndim == 3 and "expert" in name:
            matrices.append(Matrix(name, weight.shape[2], weight.shape[1], chosen))

    return Shape(
        total=sum(each.numel() for each in model.parameters()),
        quantizable=sum(each.weight.numel() for each in linear),
        unread=sum(each.numel() for each in model.parameters() if each not in read),
        head=sum(each.numel() for each in of_head),
        matrices=matrices,
        layers=text.num_hidden_layers,
    )
