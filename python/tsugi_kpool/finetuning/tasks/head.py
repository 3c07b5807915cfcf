"""Make the classification head of an encoder as good as a regression on its mean hidden state.

An encoder's mean hidden state is a better feature than its first token. But the heads of transformers read the first
token, and the saved model must work without this package. So the regression is fitted on the mean, and the head is
fitted to its logits, which say much more about a row than its label does.

LoRA then lowers the losses of both, and the distance between their logits.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from transformers import PreTrainedModel

from ...data.tokens.encoder import Tokens
from ...data.tokens.store import TokenStore
from ...util.rows import upload
from ..errors import FinetuneError
from ..scoring.score import sample_rows
from .encoder_inputs import LabelEncoder
from .problems import Problem

_MAX_ROWS = 20_000
#: The standard deviation of the log temperature a priori. It keeps a few rows from setting an extreme one.
_LOG_TEMPERATURE_SPREAD = 0.5
#: A hidden layer of the head starts as ``_GAIN * x + _OFFSET``, where tanh, ReLU and GELU are all nearly linear.
_GAIN, _OFFSET = 0.25, 0.5


class Regression(NamedTuple):
    """A linear classifier of the normalized mean hidden state. It is not trained, and not part of the model."""

    weight: Tensor
    bias: Tensor

    def __call__(self, means: Tensor) -> Tensor:
        return nn.functional.linear(means, upload(self.weight, means.device), upload(self.bias, means.device))


def logits_and_means(model: nn.Module, encoder: nn.Module, inputs: dict[str, Tensor]) -> tuple[Tensor, Tensor]:
    """Call a classifier. Return its logits, and the normalized mean hidden state of its ``encoder`` for each row."""
    states: list[Tensor] = []
    with encoder.register_forward_hook(lambda _, __, outputs: states.append(outputs[0])):
        logits = model(**inputs).logits
    total = (states[0].float() * inputs["attention_mask"][..., None]).sum(1)
    return logits.float(), nn.functional.normalize(total)


def find_layers(model: PreTrainedModel) -> dict[str, nn.Linear]:
    """Return the linear layers that get one vector for each row, by name and in the order of their calls."""
    names = {module: name for name, module in model.named_modules() if isinstance(module, nn.Linear)}
    layers: dict[str, nn.Linear] = {}

    def record(module: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        if inputs[0].shape[:-1] == (2,) and isinstance(module, nn.Linear):
            layers[names[module]] = module

    hooks = [module.register_forward_pre_hook(record) for module in names]
    try:
        with torch.no_grad():
            ids = torch.arange(5, 19, device=model.device).view(2, 7)
            model.eval()(input_ids=ids, attention_mask=torch.ones_like(ids))
    finally:
        for hook in hooks:
            hook.remove()

    if not layers or [*layers.values()][-1].out_features != model.config.num_labels:
        raise FinetuneError(f"the head of {type(model).__name__} is not supported. Choose another encoder")
    return layers


def sample_of(store: TokenStore, most: int = _MAX_ROWS) -> list[Tokens]:
    return [store[index] for index in sorted(sample_rows(range(len(store)), most))]


@torch.no_grad()
def fit(
    layers: Sequence[nn.Linear],
    passes: Iterable[tuple[list[Tokens], Tensor, Tensor]],
    encoder: LabelEncoder,
    inverse_penalty: float,
) -> Regression:
    """Fit a regression to the answers of these forward passes, and the head's ``layers`` to its logits on all rows."""
    from sklearn.linear_model import RidgeCV

    *hidden, output = layers
    for layer in hidden:
        nn.init.eye_(layer.weight).mul_(_GAIN)
        if layer.bias is not None:
            layer.bias.fill_(_OFFSET)

    examples, features, means = _collect(output, passes)
    rows, targets = encoder.targets(examples)
    regression = _fit_regression(encoder.problem, means[rows].numpy(), targets.numpy(), inverse_penalty)
    alphas = max(features.var(0).sum(), 1e-12) * np.logspace(-3, 1, 9)
    ridge = RidgeCV(alphas, fit_intercept=output.bias is not None).fit(features, regression(means).numpy())

    output.weight.copy_(torch.as_tensor(ridge.coef_))
    if output.bias is not None:
        output.bias.copy_(torch.as_tensor(ridge.intercept_))
    return regression


def _collect(
    output: nn.Linear, passes: Iterable[tuple[list[Tokens], Tensor, Tensor]]
) -> tuple[list[Tokens], np.ndarray, Tensor]:
    """Return the examples, and for each the input of the last layer and the normalized mean hidden state."""
    examples, features, means = list[Tokens](), list[Tensor](), list[Tensor]()
    with output.register_forward_pre_hook(lambda _, inputs: features.append(inputs[0].to("cpu", copy=True))):
        for group, _, of_group in passes:
            examples += group
            means.append(of_group.cpu())
    return examples, torch.cat(features).double().numpy(), torch.cat(means)


def _fit_regression(problem: Problem, means: np.ndarray, targets: np.ndarray, inverse_penalty: float) -> Regression:
    """The penalty is for centered features with a mean squared norm of 1."""
    center, spread = means.mean(0), max(np.sqrt(means.var(0).sum()), 1e-12)
    weight, bias = problem.fit((means - center) / spread, targets, inverse_penalty)
    weight = weight / spread
    return Regression(torch.tensor(weight).float().contiguous(), torch.tensor(bias - weight @ center).float())


def best_temperature(summed_loss: Callable[[float], float]) -> float:
    """Return the divisor of the logits with the lowest loss (Guo et al. 2017, arXiv:1706.04599)."""
    from scipy.optimize import minimize_scalar

    def penalized(logarithm: float) -> float:
        return summed_loss(math.exp(logarithm)) + (logarithm / _LOG_TEMPERATURE_SPREAD) ** 2 / 2

    return math.exp(minimize_scalar(penalized, bounds=(-2, 3), method="bounded", options={"xatol": 1e-3}).x)
