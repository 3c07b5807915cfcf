"""The sizes of a model, from its config alone."""

import copy
import warnings
from typing import NamedTuple

import torch
import transformers
from peft import LoraConfig
from peft.utils.transformers_weight_conversion import convert_peft_config_for_transformers
from torch import nn
from transformers import PretrainedConfig, PreTrainedModel
from transformers.pytorch_utils import Conv1D


class Matrix(NamedTuple):
    name: str
    inputs: int
    outputs: int
    #: For experts: how many of them a token passes, and how many the layer has.
    active: int = 1
    stored: int = 1

    @property
    def is_of_experts(self) -> bool:
        return self.stored > 1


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
    #: Whether PEFT's all-linear includes the experts.
    adapts_experts: bool = False

    @property
    def active(self) -> int:
        """Those by which the layers multiply each token."""
        return sum(each.inputs * each.outputs * each.active for each in self.matrices)

    @property
    def experts(self) -> int:
        """Those of all routed experts."""
        return sum(each.inputs * each.outputs * each.stored for each in self.matrices if each.is_of_experts)

    @property
    def sparsity(self) -> float:
        return _sparsity(self.matrices)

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


def sparsity_of(model: PreTrainedModel) -> float:
    """Return the weights of a loaded model's layers over those that a token passes, which is 1 without experts."""
    if not _experts(model, model):
        return 1.0
    is_multimodal = model.config.get_text_config() is not model.config
    return _sparsity(_matrices(model, model.get_decoder() if is_multimodal else model))


def _sparsity(matrices: list[Matrix]) -> float:
    stored = sum(each.inputs * each.outputs * each.stored for each in matrices)
    return stored / sum(each.inputs * each.outputs * each.active for each in matrices)


def _count(model: PreTrainedModel, language: nn.Module) -> Shape:
    text, head = model.config.get_text_config(), model.get_output_embeddings()
    of_head = {*head.parameters()} if head else set()
    linear = {each for each in model.modules() if isinstance(each, (nn.Linear, Conv1D)) and each is not head}
    embeddings = {each.weight for each in language.modules() if isinstance(each, nn.Embedding)}
    read = ({*language.parameters()} - embeddings) | of_head

    return Shape(
        total=sum(each.numel() for each in model.parameters()),
        quantizable=sum(each.weight.numel() for each in linear),
        unread=sum(each.numel() for each in model.parameters() if each not in read),
        head=sum(each.numel() for each in of_head),
        matrices=_matrices(model, language),
        layers=text.num_hidden_layers,
        adapts_experts=bool(_experts(model, language)) and _adapts_experts(model),
    )


def _matrices(model: PreTrainedModel, language: nn.Module) -> list[Matrix]:
    head, matrices = model.get_output_embeddings(), []
    for name, module in language.named_modules():
        if isinstance(module, Conv1D):
            matrices.append(Matrix(name, module.nx, module.nf))
        elif isinstance(module, nn.Linear) and module is not head and "lora_" not in name:
            matrices.append(Matrix(name, module.in_features, module.out_features))
    return matrices + _experts(model, language)


def _experts(model: PreTrainedModel, language: nn.Module) -> list[Matrix]:
    text, matrices = model.config.get_text_config(), []
    chosen = getattr(text, "num_experts_per_tok", None) or getattr(text, "top_k_experts", None) or 1
    for name, weight in language.named_parameters():
        if weight.ndim == 3 and "expert" in name:
            stored, outputs, inputs = weight.shape
            if getattr(language.get_submodule(name.rpartition(".")[0]), "is_transposed", False):
                inputs, outputs = outputs, inputs
            matrices.append(Matrix(name, inputs, outputs, min(chosen, stored), stored))
    return matrices


def _adapts_experts(model: PreTrainedModel) -> bool:
    config = LoraConfig(target_modules="all-linear")
    convert_peft_config_for_transformers(config, model, None)
    return any(name.endswith("down_proj") for name in config.target_parameters or ())
