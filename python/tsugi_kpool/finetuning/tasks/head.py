"""Fit the classification head of an encoder before any LoRA step.

An encoder's mean hidden state is a far better feature than its first token: for all-MiniLM-L6-v2 with 10 rows per
label of BANKING77, a logistic regression reaches 85% on the mean and 80% on the first token. But the heads of
transformers read the first token, and the saved model must work without this package. So the regression is fitted on
the mean, and the head is fitted to its logits, which say much more about a row than its label does. It reaches 84%.
"""

import warnings
from collections.abc import Iterable, Sequence

import numpy as np
import torch
from torch import Tensor, nn
from transformers import PreTrainedModel

from ...data.store import TokenStore
from ...data.tokens import Tokens
from ..errors import FinetuneError
from ..score import sample_rows

_MAX_ROWS = 20_000
#: The inverse regularization of the logistic regression, for features with a mean squared norm of 1. It leaves some
#: loss for LoRA to learn from.
_INVERSE_PENALTY = 12.0
#: A hidden layer of the head starts as ``_GAIN * x + _OFFSET``, where tanh, ReLU and GELU are all nearly linear.
_GAIN, _OFFSET = 0.25, 0.5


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
def fit(model: PreTrainedModel, layers: Sequence[nn.Linear], passes: Iterable[dict[str, Tensor]]) -> None:
    """Set the weights of the head's ``layers`` from the rows and labels of these forward passes."""
    from sklearn.linear_model import RidgeCV

    *hidden, output = layers
    for layer in hidden:
        nn.init.eye_(layer.weight).mul_(_GAIN)
        if layer.bias is not None:
            layer.bias.fill_(_OFFSET)

    features, means, labels = _collect(model, output, passes)
    logits = _regression_logits(means, labels, output.out_features)
    alphas = max(features.var(0).sum(), 1e-12) * np.logspace(-3, 1, 9)
    ridge = RidgeCV(alphas, fit_intercept=output.bias is not None).fit(features, logits)

    output.weight.copy_(torch.from_numpy(ridge.coef_))
    if output.bias is not None:
        output.bias.copy_(torch.from_numpy(ridge.intercept_))


def _collect(
    model: PreTrainedModel, output: nn.Linear, passes: Iterable[dict[str, Tensor]]
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return the input of the last layer, the normalized mean hidden state and the label of each row."""
    features, means, labels = list[Tensor](), list[Tensor](), list[Tensor]()
    states: list[Tensor] = []
    with (
        output.register_forward_pre_hook(lambda _, inputs: features.append(inputs[0].cpu())),
        model.base_model.register_forward_hook(lambda _, __, outputs: states.append(outputs[0])),
    ):
        for inputs in passes:
            model(**inputs)
            total = (states.pop().float() * inputs["attention_mask"][..., None]).sum(1)
            means.append(nn.functional.normalize(total).cpu())
            labels.append(inputs["labels"].cpu())
    return torch.cat(features).double().numpy(), torch.cat(means).numpy(), torch.cat(labels).numpy()


def _regression_logits(means: np.ndarray, labels: np.ndarray, count: int) -> np.ndarray:
    """Return the logits [rows, count] of a logistic regression. A label that no row has gets a low one."""
    from sklearn.linear_model import LogisticRegression

    logits = np.full((len(labels), count), -10.0)
    if len(np.unique(labels)) < 2:
        logits[:, labels[0]] = 0.0
        return logits

    centered = means - means.mean(0)
    centered /= max(np.sqrt(centered.var(0).sum()), 1e-12)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about convergence, and about labels with one row
        regression = LogisticRegression(C=_INVERSE_PENALTY, max_iter=300).fit(centered, labels)
    scores = regression.decision_function(centered)
    logits[:, regression.classes_] = scores if scores.ndim == 2 else np.stack([-scores, scores], 1) / 2
    return logits
