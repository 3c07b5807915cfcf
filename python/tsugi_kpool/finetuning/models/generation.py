"""Generate text without the sampling settings that a model ships with, which would hide what it has learned."""

import copy
import inspect
import os
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from transformers import LogitsProcessor
from transformers.cache_utils import DynamicCache, DynamicLayer

from ...backend.rewrites.backbones import find_backbones
from ...backend.rewrites.generation.caches import continues_its_cache
from ...backend.rewrites.generation.step import unchanged_models
from ...backend.rewrites.planning import can_pack

#: The most rows and the most positions of a batch, which bound the memory of its cache.
_BATCH_ROWS, _BATCH_POSITIONS = 64, 8192
#: How many of a prompt's last tokens the next prompt may lack. Qwen's templates drop a reply's opening <think> block.
_UNSETTLED = 16
#: The tokens that a batch must save by computing its common start once, which takes another pass.
_LEAST_SHARED = 64


class _Saved(NamedTuple):
    """A cache, the tokens that it has seen, and the argument of ``generate`` that takes it."""

    cache: DynamicCache
    ids: list[int]
    argument: str

    def reusable(self, prompt: Sequence[int]) -> int:
        common = len(os.path.commonprefix([self.ids, [*prompt[:-1]]]))
        return common if common == len(self.ids) or _can_cut(self.cache) else 0


class PromptCache:
    """The cache of a conversation so far, so that its next turn computes only what is new.

    A window or a recurrent state cannot be cut back. Such a cache is also kept as it was before the latest reply.
    """

    def __init__(self) -> None:
        self._saved: list[_Saved] = []

    def reusable(self, prompt: Sequence[int]) -> int:
        """Return the number of this prompt's tokens that need not be computed again."""
        return max((saved.reusable(prompt) for saved in self._saved), default=0)

    def take(self, prompt: Sequence[int]) -> dict[str, DynamicCache]:
        """Return the argument of ``generate`` that holds the start of this prompt, if any."""
        candidates, self._saved = self._saved, []
        best = max(candidates, key=lambda saved: saved.reusable(prompt), default=None)
        if best is None or not (common := best.reusable(prompt)):
            return {}

        if not _can_cut(best.cache):
            self._saved = [copy.deepcopy(best)]
        elif surplus := len(best.ids) - common:
            best.cache.crop(-surplus)
        return {best.argument: best.cache}

    def keep(self, output: Mapping[str, Any]) -> None:
        """Keep the cache of a result of ``generate``. It has usually seen all tokens but the last."""
        for name, cache in output.items():
            if type(cache) is DynamicCache:
                length = next((each.get_seq_length() for each in cache.layers if type(each) is DynamicLayer), -1)
                self._saved.append(_Saved(cache, output["sequences"][0, :length].tolist(), name))


def _can_cut(cache: DynamicCache) -> bool:
    return all(type(layer) is DynamicLayer for layer in cache.layers)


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
    cache = cache if cache is not None and _can_continue(model) else None
    settled = prompt[:-_UNSETTLED]
    if cache and cache.reusable(prompt) < len(settled) and not _has_plain_cache(model):
        generate_batch(model, [settled], stop_ids, 1, cache)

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
        | (cache.take(prompts[0]) if cache else _shared_start(model, prompts, stop_ids)),
    )
    if cache is not None:
        cache.keep(output)
    replies = output.sequences[:, length:].tolist()
    return [row[: next((i + 1 for i, token in enumerate(row) if token in stop_ids), None)] for row in replies]


def _shared_start(model: Any, prompts: Sequence[Sequence[int]], stop_ids: list[int]) -> dict[str, DynamicCache]:
    """Return the argument of ``generate`` that holds what all prompts begin with, such as a system prompt.

    Each row's copy moves right by its padding. The tokens that it thereby loses are computed with the rest of the row.
    """
    start = [*os.path.commonprefix([[*prompt[:-1]] for prompt in prompts])]
    if len(start) * (len(prompts) - 1) < _LEAST_SHARED or not _can_shift(model):
        return {}

    kept = PromptCache()
    generate_batch(model, [start], stop_ids, 1, kept)
    if kept.reusable(prompts[0]) != len(start):
        return {}

    arguments, length = kept.take(prompts[0]), max(map(len, prompts))
    for layer in (layer for cache in arguments.values() for layer in cache.layers):
        layer.keys = torch.cat([layer.keys.roll(length - len(prompt), -2) for prompt in prompts])
        layer.values = torch.cat([layer.values.roll(length - len(prompt), -2) for prompt in prompts])
    return arguments


def _can_shift(model: Any) -> bool:
    """Return whether a token's keys and values are the same in any column, given its position."""
    is_adapted = hasattr(model, "get_base_model")
    if is_adapted and model.active_peft_config.is_prompt_learning:
        return False

    base = model.get_base_model() if is_adapted else model
    has_positions = "position_ids" in inspect.signature(base.forward).parameters
    is_text = base.config.get_text_config() is base.config
    if not (has_positions and is_text and _has_plain_cache(model) and _can_continue(model)):
        return False
    return any(map(can_pack, find_backbones(base)))  # whose probe has moved tokens to other columns


def _can_continue(model: Any) -> bool:
    """Some kinds of RoPE change with the length, and some recurrent layers take only one token after their cache."""
    rope = str(getattr(model.config.get_text_config(), "rope_parameters", None))
    if "dynamic" in rope or "longrope" in rope:
        return False
    return _has_plain_cache(model) or any(map(continues_its_cache, find_backbones(model)))


def _has_plain_cache(model: Any) -> bool:
    try:
        return _can_cut(DynamicCache(config=model.config))
    except (AttributeError, KeyError, ValueError):  # a model with code of its own may have any kind of layers
        return False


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
