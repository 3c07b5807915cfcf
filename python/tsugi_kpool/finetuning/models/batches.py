"""Split a batch of examples into padded micro-batches, whose loss is that of the whole batch. The backend packs them."""

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from ...backend.rewrites.backbones import find_backbones, is_decoder
from ...backend.rewrites.decisions import refuse_head
from ...backend.rewrites.head import chunked as head
from ...backend.rewrites.head.chunks import chunk_rows
from ...backend.rewrites.planning import can_pack
from ...data.tokens.encoder import Tokens
from ...util.rows import upload
from ..progress import advance
from . import passes
from .shape import sparsity_of

#: On a GPU, the fixed cost of a pass is the host's time for the launches.
_GPU_PASS_TOKENS = 4000
#: The most positions of a pass for each real token.
_MAX_PADDED = 3


class Collator:
    """Runs a model on examples, in forward passes of at most ``max_tokens`` tokens, or of one example."""

    def __init__(self, model: Any, max_tokens: int):
        self.model, self.max_tokens = model, max_tokens
        self._base = model.get_base_model() if hasattr(model, "get_base_model") else model
        self.packs = _can_pack(self._base)
        is_cpu = model.device.type == "cpu"
        self.sparsity = sparsity_of(self._base)
        self._pass_tokens = passes.fixed_tokens(self.sparsity) if is_cpu else _GPU_PASS_TOKENS
        #: The positions that a pass may have, however few of them are real.
        self._free_positions = 0 if is_cpu and self.sparsity == 1 else 2 * self._pass_tokens
        rope = getattr(model.config.get_text_config(), "rope_parameters", None) or {}
        #: LongRoPE rotates a whole forward pass differently once one position exceeds this length.
        self._short = rope.get("original_max_position_embeddings", 0) if rope.get("rope_type") == "longrope" else 0

    def losses(self, examples: Sequence[Tokens]) -> Iterator[Tensor]:
        """Yield terms whose sum is the mean loss per trained token."""
        total = count_trained(examples)
        for group in self._groups(examples):
            yield self.model(**self._pad(group)).loss * (count_trained(group) / total)

    def weight_of(self, examples: Sequence[Tokens]) -> int:
        """Return the tokens by which local SGD weighs a step."""
        return count_trained(examples)

    @torch.no_grad()
    def predict(self, examples: Sequence[Tokens]) -> tuple[float, list[np.ndarray]]:
        """Return the summed loss, and for each example the likeliest token at each of its trained positions."""
        total, likeliest = 0.0, dict[int, Tensor]()
        self.model.eval()
        for group in self._groups(examples):
            split = head.Split(self._base, self._pad(group))
            hidden, targets = split.trained()
            size, found = chunk_rows(split.output.logits.shape[-1], hidden.device), []
            with split.dequantized_head():
                for logits, wanted in zip(map(split.logits_of, hidden.split(size)), targets.split(size)):
                    loss = nn.functional.cross_entropy(logits.float(), wanted.to(logits.device), reduction="sum")
                    total += loss.item()
                    found.append(logits.argmax(-1))
            counts = [int(example.trained.sum()) for example in group]
            likeliest |= dict(zip(map(id, group), torch.cat(found).cpu()[: sum(counts)].split(counts)))
            advance(len(group), "rows")
        return total, [likeliest[id(example)].numpy() for example in examples]

    def _groups(self, examples: Sequence[Tokens]) -> Iterator[list[Tokens]]:
        ordered = sorted(examples, key=lambda example: -len(example.ids))
        for part in [ordered] if self.packs else _split_by_length(ordered, self._pass_tokens):
            yield from self._split_by_size(part)

    def _split_by_size(self, ordered: list[Tokens]) -> Iterator[list[Tokens]]:
        group: list[Tokens] = []
        for example in ordered:
            lengths = [len(each.ids) for each in (*group, example)]
            real, padded = sum(lengths), len(lengths) * lengths[0]
            size = real if self.packs else padded
            is_mixed = lengths[-1] <= self._short < lengths[0]
            is_sparse = padded > max(_MAX_PADDED * real, min(self._free_positions, self.max_tokens))
            if group and (size > self.max_tokens or is_sparse or is_mixed):
                yield group
                group = []
            group.append(example)
        yield group

    def _pad(self, examples: Sequence[Tokens]) -> dict[str, Any]:
        def padded(rows: Iterator[np.ndarray]) -> Tensor:
            return nn.utils.rnn.pad_sequence([torch.from_numpy(row) for row in rows], batch_first=True)

        ids = padded(example.ids for example in examples).long()
        trained = padded(example.trained for example in examples)
        real = padded(np.ones_like(example.trained) for example in examples).long()
        inputs = {"input_ids": ids, "attention_mask": real, "labels": ids.masked_fill(~trained, -100)}
        if not self.packs or refuse_head(self._base, inputs):  # otherwise the batch is read on the host first
            inputs = {name: upload(value, self.model.device) for name, value in inputs.items()}
        return inputs | {"use_cache": False}


def _can_pack(model: nn.Module) -> bool:
    backbones = find_backbones(model)
    return any(map(can_pack, [*filter(is_decoder, backbones)] or backbones))


def _split_by_length(ordered: list[Tokens], pass_tokens: int) -> Iterator[list[Tokens]]:
    """Split examples of descending length wherever that saves more padding than another pass costs."""
    lengths = np.array([len(example.ids) for example in ordered])
    saved = (lengths[0] - lengths) * np.arange(len(ordered), 0, -1)
    cut = int(saved.argmax())
    if saved[cut] <= pass_tokens:
        yield ordered
    else:
        yield from _split_by_length(ordered[:cut], pass_tokens)
        yield from _split_by_length(ordered[cut:], pass_tokens)


def count_trained(examples: Sequence[Tokens]) -> int:
    return sum(int(example.trained.sum()) for example in examples)
