"""Generate text without the sampling settings that a model ships with, which would hide what it has learned."""

import os
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from transformers import LogitsProcessor
from transformers.cache_utils import DynamicCache, DynamicLayer

from ..backend.rewrites.generation import unchanged_models

#: The most rows and the most positions of a batch, which bound the memory of its cache.
_BATCH_ROWS, _BATCH_POSITIONS = 32, 8192


class PromptCache:
    """The keys and values of a conversation so far, so that its next turn computes only what is new."""

    def __init__(self) -> None:
        self._ids: list[int] = []
        self._arguments: dict[str, DynamicCache] = {}

    def take(self, prompt: Sequence[int]) -> dict[str, DynamicCache]:
        """Return the argument of ``generate`` that holds the start of this prompt, if any."""
        arguments, self._arguments = self._arguments, {}
        common = len(os.path.commonprefix([self._ids, [*prompt[:-1]]]))
        for cache in arguments.values():
            if surplus := cache.get_seq_length() - common:
                cache.crop(-surplus)
        return arguments if common else {}

    def keep(self, output: Mapping[str, Any]) -> None:
        """Keep the cache of a result of ``generate``, unless it has a window or a state, which cannot be cut."""
        caches = {name: value for name, value in output.items() if type(value) is DynamicCache}
        for name, cache in caches.items():
            if all(type(layer) is DynamicLayer for layer in cache.layers):
                self._ids, self._arguments = output["sequences"][0, : cache.get_seq_length()].tolist(), {name: cache}


def generate(
    model: Any,
    prompt: list[int],
    stop_ids: list[int],
    most: int,
    temperature: float = 0.0,
    streamer: Any = None,
    cache: PromptCache | None = None,
) -> list[int]:
    """Return up to ``most`` new tokens, within the model's context. The last is a stop token if the model has stopped."""
    sampling = {"do_sample": True, "temperature": temperature} if temperature else {}
    return generate_batch(model, [prompt], stop_ids, most, cache, streamer=streamer, **sampling)[0]


@torch.no_grad()
@unchanged_models()
def generate_batch(
    model: Any,
    prompts: Sequence[Sequence[int]],
    stop_ids: list[int],
    most: int,
    cache: PromptCache | None = None,
    **options: Any,
) -> list[list[int]]:
    """Return the tokens that follow each prompt. ``options`` are those of transformers' ``generate``.

    ``cache`` is for a single prompt.
    """
    length = max(map(len, prompts))
    context = getattr(model.config.get_text_config(), "max_position_embeddings", None) or 0
    most = min(most, context - length) if context > length else most
    padding = stop_ids[0] if stop_ids else 0
    ids = [[padding] * (length - len(prompt)) + [*prompt] for prompt in prompts]
    mask = [[0] * (length - len(prompt)) + [1] * len(prompt) for prompt in prompts]

    model.eval()
    output = model.generate(
        input_ids=torch.tensor(ids, device=model.device),
        attention_mask=torch.tensor(mask, device=model.device),
        max_new_tokens=most,
        use_cache=True,
        return_dict_in_generate=True,
        eos_token_id=stop_ids or None,
        pad_token_id=padding,
        **{"num_beams": 1, "repetition_penalty": 1.0, "do_sample": False}
        | options
        | (cache.take(prompts[0]) if cache else {}),
    )
    if cache is not None and _has_fixed_positions(model):
        cache.keep(output)
    replies = output.sequences[:, length:].tolist()
    return [row[: next((i + 1 for i, token in enumerate(row) if token in stop_ids), None)] for row in replies]


def _has_fixed_positions(model: Any) -> bool:
    """Some kinds of RoPE change with the length, and multimodal models keep positions outside their cache."""
    config = model.config.get_text_config()
    rope = str(getattr(config, "rope_parameters", None))
    return config is model.config and "dynamic" not in rope and "longrope" not in rope


def batches_of(prompts: Sequence[Sequence[int]], most: int) -> Iterator[list[int]]:
    """Yield the indexes of prompts of similar length, for replies of up to ``most`` tokens."""
    order = sorted(range(len(prompts)), key=lambda index: -len(prompts[index]))
    start = 0
    while start < len(order):
        size = min(max(_BATCH_POSITIONS // (len(prompts[order[start]]) + most), 1), _BATCH_ROWS)
        yield order[start : start + size]
        start += size


class OnlyLabels(LogitsProcessor):
    """Greedy decoding among the tokens that continue a label. A row stops as soon as one label is left.

    Args:
        labels: The label of each sequence of tokens, which ends in a stop token.
        rows: The size of the batch.
    """

    def __init__(self, labels: Mapping[tuple[int, ...], str], rows: int):
        self._labels, self._position = labels, 0
        self._candidates = [list(labels)] * rows
        #: The probability of each row's choices so far, among the allowed tokens.
        self.confidences = [1.0] * rows

    @property
    def chosen(self) -> list[str]:
        return [self._labels[candidates[0]] for candidates in self._candidates]

    def __call__(self, input_ids: Tensor, scores: Tensor) -> Tensor:
        tokens = [self._choose(row, own) for row, own in enumerate(scores.float().cpu())]
        self._position += 1
        forced = torch.full_like(scores, -torch.inf)
        forced[range(len(tokens)), tokens] = 0.0
        return forced

    def _choose(self, row: int, scores: Tensor) -> int:
        candidates, position = self._candidates[row], self._position
        if len(candidates) > 1:
            allowed = sorted({tokens[position] for tokens in candidates})
            probability, best = scores[allowed].softmax(0).max(0)
            self.confidences[row] *= float(probability)
            candidates = self._candidates[row] = [each for each in candidates if each[position] == allowed[best]]
        return candidates[0][position if len(candidates) > 1 else -1]
