"""Make the classification head of an encoder as good as a regression on its mean hidden state.

An encoder's mean hidden state is a better feature than its first token. But the heads of transformers read the first
token, and the saved model must work without this package. So the regression is fitted on the mean, and the head is
fitted to its logits, which say much more about a row than its label does.

Training keeps that division: LoRA lowers the regression's loss, and the head follows the regression's logits.
"""

import warnings
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from transformers import PreTrainedModel

from ...data.store import TokenStore
from ...data.tokens import Tokens
from ..errors import FinetuneError
from ..scoring.score import sample_rows

_MAX_ROWS = 20_000
#: The inverse regularization of the logistic regression, for features with a mean squared norm of 1. It leaves some
#: loss for LoRA to learn from.
_INVERSE_PENALTY = 24.0
#: A hidden layer of the head starts as ``_GAIN * x + _OFFSET``, where tanh, ReLU and GELU are all nearly linear.
_GAIN, _OFFSET = 0.25, 0.5


class Regression(NamedTuple):
    """A linear classifier of the normalized mean hidden state. It is not trained, and not part of the model."""

    weight: Tensor
    bias: Tensor

    def loss(self, logits: Tensor, means: Tensor, labels: Tensor) -> Tensor:
        """Return the cross entropy of this classifier, plus the distance of the head's ``logits`` from its own."""
        own = nn.functional.linear(means, self.weight.to(means), self.bias.to(means))
        return nn.functional.cross_entropy(own, labels) + nn.functional.mse_loss(logits.float(), own.detach())


def logits_and_means(model: nn.Module, encoder: nn.Module, inputs: dict[str, Tensor]) -> tuple[Tensor, Tensor]:
    """Call a classifier. Return its logits, and the normalized mean hidden state of its ``encoder`` for each row."""
    states: list[Tensor] = []
    with encoder.register_forward_hook(lambda _, __, outputs: states.append(outputs[0])):
        logits = model(**inputs).logits
    total = (states[0].float() * inputs["attention_mask"][..., None]).sum(1)
    return logits, nn.functional.normalize(total)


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


def sample_of(train: TokenStore) -> list[Tokens]:
    return [train[index] for index in sorted(sample_rows(range(len(train)), _MAX_ROWS))]


@torch.no_grad()
def fit(model: PreTrainedModel, layers: Sequence[nn.Linear], passes: Iterable[dict[str, Tensor]]) -> Regression:
    """Fit a regression to the rows and labels of these forward passes, and the head's ``layers`` to that."""
    from sklearn.linear_model import RidgeCV

    *hidden, output = layers
    for layer in hidden:
        nn.init.eye_(layer.weight).mul_(_GAIN)
        if layer.bias is not None:
            layer.bias.fill_(_OFFSET)

    features, means, labels = _collect(model, output, passes)
    regression = _fit_regression(means, labels, output.out_features)
    logits = nn.functional.linear(torch.from_numpy(means), *regression).numpy()
    alphas = max(features.var(0).sum(), 1e-12) * np.logspace(-3, 1, 9)
    ridge = RidgeCV(alphas, fit_intercept=output.bias is not None).fit(features, logits)

    output.weight.copy_(torch.from_numpy(ridge.coef_))
    if output.bias is not None:
        output.bias.copy_(torch.from_numpy(ridge.intercept_))
    return regression


def _collect(
    model: PreTrainedModel, output: nn.Linear, passes: Iterable[dict[str, Tensor]]
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return the input of the last layer, the normalized mean hidden state and the label of each row."""
    features, means, labels = list[Tensor](), list[Tensor](), list[Tensor]()
    with output.register_forward_pre_hook(lambda _, inputs: features.append(inputs[0].cpu())):
        for inputs in passes:
            means.append(logits_and_means(model, model.base_model, inputs)[1].cpu())
            labels.append(inputs["labels"].cpu())
    return torch.cat(features).double().numpy(), torch.cat(means).numpy(), torch.cat(labels).numpy()


def _fit_regression(means: np.ndarray, labels: np.ndarray, count: int) -> Regression:
    """Fit a logistic regression with ``count`` outputs. A label that no row has gets a low logit."""
    from sklearn.linear_model import LogisticRegression

    weight, bias = np.zeros((count, means.shape[1]), np.float32), np.full(count, -10.0, np.float32)
    present, center = np.unique(labels), means.mean(0)
    bias[present] = 0.0

    if len(present) > 1:
        spread = max(np.sqrt(means.var(0).sum()), 1e-12)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # about convergence, and about labels with one row
            fitted = LogisticRegression(C=_INVERSE_PENALTY, max_iter=300).fit((means - center) / spread, labels)
        signs = np.array([-0.5, 0.5] if len(present) == 2 else [1.0])  # two labels get one set of weights
        weight[present] = signs[:, None] * fitted.coef_ / spread
        bias[present] = signs * fitted.intercept_ - weight[present] @ center
    return Regression(torch.from_numpy(weight), torch.from_numpy(bias))
