"""Run a classifier on examples, for its loss or its logits."""

from collections.abc import Iterator, Sequence

import numpy as np
import torch
from torch import Tensor

from ...data.tokens.encoder import Tokens
from ...util.rows import upload
from ..models.batches import Collator
from . import head
from .base import Model
from .encoder_inputs import LabelEncoder, padded


class LabelCollator(Collator):
    """Without a ``regression``, as for an adapter from elsewhere, the loss is only that of the model's head."""

    def __init__(self, model: Model, max_tokens: int, encoder: LabelEncoder, regression: head.Regression | None):
        super().__init__(model, max_tokens)
        self._encoder, self._regression = encoder, regression

    def losses(self, examples: Sequence[Tokens]) -> Iterator[Tensor]:
        for group, logits, means in self.passes(examples):
            if self._regression is None:
                yield self.summed_loss(logits, group) / len(examples)
            else:
                yield self._joint_loss(logits, self._regression(means), group) / len(examples)

    def weight_of(self, examples: Sequence[Tokens]) -> int:
        return sum(len(example.ids) for example in examples)

    def _joint_loss(self, of_head: Tensor, of_regression: Tensor, group: Sequence[Tokens]) -> Tensor:
        # Both sides get the gradient of the distance. They share their layers, so one would otherwise chase the other.
        distance = ((of_head - of_regression) / self._encoder.problem.content.spread).square().mean(1).sum()
        return (self.summed_loss(of_head, group) + self.summed_loss(of_regression, group) + distance) / 2

    def summed_loss(self, logits: Tensor, examples: Sequence[Tokens]) -> Tensor:
        """Examples without an answer add nothing."""
        rows, targets = (upload(each, logits.device) for each in self._encoder.targets(examples))
        return self._encoder.problem.losses(logits[rows], targets).sum() if len(rows) else logits.new_zeros(())

    def passes(self, examples: Sequence[Tokens]) -> Iterator[tuple[list[Tokens], Tensor, Tensor]]:
        """Yield the examples of each forward pass, with their logits and their normalized mean hidden states."""
        for group in self._groups(examples):
            inputs = padded(group, self.model.config.pad_token_id or 0)
            inputs = {name: upload(value, self.model.device) for name, value in inputs.items()}
            yield group, *head.logits_and_means(self.model, self._base.base_model, inputs)

    @torch.no_grad()
    def logits(self, examples: Sequence[Tokens], regression: head.Regression | None = None) -> Tensor:
        """Return the logits of the head, or of this regression, in the order of the examples."""
        self.model.eval()
        found: dict[int, Tensor] = {}
        for group, logits, means in self.passes(examples):
            found |= zip(map(id, group), (regression(means) if regression else logits).cpu())
        return torch.stack([found[id(example)] for example in examples])

    def predict(self, examples: Sequence[Tokens]) -> tuple[float, list[np.ndarray]]:
        logits = self.logits(examples)
        return self.summed_loss(logits, examples).item(), [*logits.argmax(-1, True).numpy()]
