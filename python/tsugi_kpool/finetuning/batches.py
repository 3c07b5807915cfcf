"""Turn a batch of examples into micro-batches with little or no padding. The loss is that of the padded batch.

For the architectures in ``PACKABLE``, a micro-batch is one row that holds its examples back to back, and their common prefix
(the system prompt) only once. Attention alone sees separate rows, and only trained tokens get logits. For other
architectures, examples of similar length are padded together.
"""

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from transformers import AttentionInterface
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

from ..data.tokens import Tokens

#: Model types whose tokens interact only through causal attention, and which take their positions from ``position_ids``.
PACKABLE = frozenset("gemma gemma3_text gpt2 granite llama mistral olmo2 phi3 qwen2 qwen3 qwen3_moe smollm3".split())
_PACKED_ATTENTION = "tsugi_packed"


@dataclass(frozen=True)
class Batch:
    """The arguments of each forward pass of a step, with its share of the step's loss."""

    parts: list[tuple[dict[str, Tensor], float]]
    tokens: int
    trained_tokens: int

    def losses(self, model: Any) -> Iterator[Tensor]:
        """Yield terms whose sum is the mean loss per trained token."""
        for inputs, share in self.parts:
            on_device = {name: value.to(model.device) for name, value in inputs.items()}
            yield model(**on_device, use_cache=False).loss * share


class Collator:
    """Builds a ``Batch`` whose forward passes have at most ``max_tokens`` tokens, or one example."""

    def __init__(self, model: Any, longest: int, max_tokens: int):
        config = model.config
        self.model, self.max_tokens = model, max_tokens
        rope = getattr(config.get_text_config(), "rope_parameters", None) or {}
        #: LongRoPE rotates a whole forward pass differently once one position exceeds this length.
        self._short = rope.get("original_max_position_embeddings", 0) if rope.get("rope_type") == "longrope" else 0
        self.packs = (
            config.model_type in PACKABLE
            and config._attn_implementation == "sdpa"
            and longest <= (getattr(config, "sliding_window", None) or longest)
            and not getattr(config, "use_bidirectional_attention", False)
        )

    def __call__(self, examples: Sequence[Tokens]) -> Batch:
        total, build = _count_trained(examples), _pack if self.packs else _pad
        parts = [(build(group), _count_trained(group) / total) for group in self._groups(examples)]
        return Batch(parts, sum(len(example.ids) for example in examples), total)

    @torch.no_grad()
    def predict(self, examples: Sequence[Tokens]) -> tuple[float, list[np.ndarray]]:
        """Return the summed loss, and for each example the likeliest token at each of its trained positions."""
        total, likeliest, build = 0.0, dict[int, Tensor](), _pack if self.packs else _pad
        self.model.eval()
        for group in self._groups(examples):
            inputs, device = build(group), self.model.device
            labels = inputs.pop("labels")
            arguments = {name: value.to(device) for name, value in inputs.items() if name != "shift_labels"}
            with self.attention():
                logits = self.model(**arguments, use_cache=False).logits.flatten(0, 1)
            if not self.packs:  # a row's first token is never trained, so no prediction comes from another row
                logits = logits.index_select(0, (labels.flatten() != -100).nonzero()[:, 0].sub(1).to(device))
            labels = labels[labels != -100].to(device)
            for rows, wanted in zip(logits.split(256), labels.split(256)):
                total += nn.functional.cross_entropy(rows.float(), wanted, reduction="sum").item()
            counts = [int(example.trained.sum()) for example in group]
            likeliest |= dict(zip(map(id, group), logits.argmax(-1).cpu().split(counts)))
        return total, [likeliest[id(example)].numpy() for example in examples]

    @contextlib.contextmanager
    def attention(self) -> Iterator[None]:
        """Make the model accept this collator's batches. Keep the backward pass inside the block."""
        if not self.packs:
            yield
            return
        config, original = self.model.config, self.model.config._attn_implementation
        AttentionInterface.register(_PACKED_ATTENTION, _packed_attention)
        config._attn_implementation = _PACKED_ATTENTION
        try:
            yield
        finally:
            config._attn_implementation = original

    def _groups(self, examples: Sequence[Tokens]) -> Iterator[list[Tokens]]:
        group: list[Tokens] = []
        for example in sorted(examples, key=lambda example: -len(example.ids)):
            lengths = [len(each.ids) for each in (*group, example)]
            real, padded = sum(lengths), len(lengths) * lengths[0]
            size, max_padding = (real, 3.0) if self.packs else (padded, 1.2)
            is_mixed = lengths[-1] <= self._short < lengths[0]
            if group and (size > self.max_tokens or padded > max_padding * real or is_mixed):
                yield group
                group = []
            group.append(example)
        yield group


def _count_trained(examples: Sequence[Tokens]) -> int:
    return sum(int(example.trained.sum()) for example in examples)


def _rows(examples: Sequence[Tokens]) -> tuple[Tensor, Tensor, Tensor]:
    """Return the right-padded token ids, the mask of real tokens and the mask of trained tokens."""

    def padded(rows: Iterator[np.ndarray]) -> Tensor:
        return nn.utils.rnn.pad_sequence([torch.from_numpy(row) for row in rows], batch_first=True)

    real = padded(np.ones_like(example.trained) for example in examples)
    return padded(example.ids for example in examples).long(), real, padded(example.trained for example in examples)


def _pad(examples: Sequence[Tokens]) -> dict[str, Tensor]:
    ids, real, trained = _rows(examples)
    return {"input_ids": ids, "attention_mask": real.long(), "labels": ids.masked_fill(~trained, -100)}


def _pack(examples: Sequence[Tokens]) -> dict[str, Tensor]:
    ids, real, trained = _rows(examples)
    shared = int(((ids == ids[0]) & real).all(0).long().cumprod(0).sum())
    kept = real.clone()
    kept[1:, :shared] = False
    # Padding points at an earlier token. Causal attention ignores it, because it follows all real tokens of its row.
    to_rows = kept.flatten().cumsum(0).view_as(kept) - 1
    to_rows[1:, :shared] = to_rows[0, :shared]
    labels = ids[trained][None]
    return {
        "input_ids": ids[kept][None],
        "position_ids": kept.nonzero()[None, :, 1].contiguous(),
        "logits_to_keep": to_rows[:, :-1][trained[:, 1:]],
        "labels": labels,
        "shift_labels": labels,
        "to_rows": to_rows,
        "from_rows": kept.flatten().nonzero()[:, 0],
    }


def _packed_attention(
    module: nn.Module, q: Tensor, k: Tensor, v: Tensor, _: Any, *, to_rows: Tensor, from_rows: Tensor, **kwargs: Any
) -> tuple[Tensor, None]:
    """Gather [1, heads, tokens, size] into one row per example, attend causally, and pack the result again."""

    def unpack(states: Tensor) -> Tensor:
        return states[0].transpose(0, 1).index_select(0, to_rows.flatten()).unflatten(0, to_rows.shape).transpose(1, 2)

    output, _ = ALL_ATTENTION_FUNCTIONS["sdpa"](module, unpack(q), unpack(k), unpack(v), None, **kwargs)
    return output.flatten(0, 1).index_select(0, from_rows)[None], None
