"""Ways to compute a padded batch. Each yields the losses of its forward passes, whose sum is the batch's loss."""

import inspect
from collections.abc import Callable, Iterator

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ...backend.rewrites.base.callers import IGNORED

Batch = dict[str, Tensor]
Passes = Callable[[nn.Module, Batch], Iterator[Tensor]]


def padded(model: nn.Module, batch: Batch) -> Iterator[Tensor]:
    yield model(**batch).loss


def split_by_length(model: nn.Module, batch: Batch) -> Iterator[Tensor]:
    """Compute the shorter half of the rows apart from the longer one."""
    lengths, trained = batch["attention_mask"].sum(1), (batch["labels"] != IGNORED).sum(1)
    for rows in lengths.argsort().chunk(2):
        part = {name: value[rows, : int(lengths[rows].max())] for name, value in batch.items()}
        yield model(**part).loss * trained[rows].sum() / trained.sum()


def padding_free(model: nn.Module, batch: Batch) -> Iterator[Tensor]:
    """Join the rows into one, and compute logits only for the trained tokens, as TRL can."""
    is_token = batch["attention_mask"].bool()
    ids, targets = batch["input_ids"][is_token], batch["labels"][is_token][1:]
    positions = (is_token.cumsum(1) - 1)[is_token]
    is_in_same_row = positions[1:] > 0
    (kept,) = torch.where((targets != IGNORED) & is_in_same_row)

    logits = model(input_ids=ids[None], position_ids=positions[None], logits_to_keep=kept, use_cache=False).logits
    yield F.cross_entropy(logits[0].float(), targets[kept])


def candidates_for(base: nn.Module) -> dict[str, Passes]:
    """Return the ways in which plain PEFT can avoid padding. A recurrent layer would mix joined rows."""
    found: dict[str, Passes] = {"split by length": split_by_length}
    has_arguments = {"position_ids", "logits_to_keep"} <= inspect.signature(base.forward).parameters.keys()
    if has_arguments and not any(isinstance(module, nn.Conv1d) for module in base.modules()):
        found["padding-free"] = padding_free
    return found
