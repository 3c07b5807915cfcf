"""The faster forms of ``train`` and ``num_parameters`` do what those of transformers do, after any change."""

import copy
from unittest import mock

import pytest
import torch
from peft import LoraConfig, get_peft_model
from torch import nn

from support.causal_models import tiny_model
from tsugi_kpool import use_backend

LORA = LoraConfig(r=4, lora_dropout=0.1, target_modules="all-linear")


@pytest.fixture
def models():
    """An accelerated model, and its copy with PEFT's backend."""
    model = get_peft_model(tiny_model(), LORA).train()
    plain = copy.deepcopy(model)
    use_backend(model)
    return model, plain


def layer_of(model):
    return model.get_base_model().model.layers[1]


class StaysInEvaluation(nn.Dropout):
    def train(self, mode=True):
        return super().train(False)


def override_on_instance(model):
    layer_of(model).mlp.train = lambda mode: layer_of(model).input_layernorm.eval()


def tie(model):
    layer_of(model).mlp.up_proj.base_layer.weight = layer_of(model).mlp.gate_proj.base_layer.weight


CHANGES = {
    "nothing": lambda model: None,
    "evaluation": lambda model: model.eval(),
    "one dropout in evaluation": lambda model: layer_of(model).mlp.up_proj.lora_dropout.default.eval(),
    "a class with its own train": lambda model: layer_of(model).add_module("added", StaysInEvaluation()),
    "an instance with its own train": override_on_instance,
    "another adapter": lambda model: model.add_adapter("other", LORA),
    "frozen": lambda model: layer_of(model).requires_grad_(False),
    "resized": lambda model: model.resize_token_embeddings(400, mean_resizing=False),
    "other data": lambda model: setattr(layer_of(model).input_layernorm.weight, "data", torch.ones(5)),
    "tied": tie,
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("options", [dict(exclude_embeddings=True), dict(only_trainable=True)], ids=str)
def test_modes_and_counts_follow_a_change(models, change, options):
    def after_the_change(model):
        before = model.num_parameters(), model.train().num_parameters(**options)
        CHANGES[change](model)
        return before, model.train().num_parameters(**options), [module.training for module in model.modules()]

    ours, of_peft = map(after_the_change, models)
    assert ours == of_peft


def test_an_unchanged_model_is_not_walked_by_torch_again(models):
    model, _ = models
    count = model.num_parameters(exclude_embeddings=True)
    with mock.patch.multiple(layer_of(model), named_modules=mock.DEFAULT, children=mock.DEFAULT) as walks:
        assert model.train().num_parameters(exclude_embeddings=True) == count
    assert not any(walk.called for walk in walks.values())
