"""AdaLoRA under local SGD: all ranks must prune the same directions, and a flush must not revive them.

PEFT scores directions by gradients, which differ between ranks here, and saves only those in ``rank_pattern``.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn

Gather = Callable[[str, Any], list[Any]]
Pattern = dict[str, list[bool]]  # name of a lora_E -> which of its directions are kept


class SharedPruning:
    """Makes every rank prune what rank 0 prunes, until :meth:`remove`.

    Args:
        tuner: The ``AdaLoraModel``.
        gather: All-gathers an object.
    """

    def __init__(self, tuner: Any, gather: Gather):
        self._allocator, self._gather = tuner.rankallocator, gather
        self._suffix = f".{self._allocator.adapter_name}"
        named = tuner.model.named_parameters()
        self._values = {name.removesuffix(self._suffix): p for name, p in named if f"lora_E{self._suffix}" in name}
        self._allocator.mask_to_budget = self._mask_to_budget

    def remove(self) -> None:
        """Restore PEFT's pruning."""
        vars(self._allocator).pop("mask_to_budget", None)

    @torch.no_grad()
    def _mask_to_budget(self, model: nn.Module, budget: int) -> Pattern:
        unpruned = [(p, p.clone()) for p in self._values.values()]
        pattern = self._gather("prune AdaLoRA", type(self._allocator).mask_to_budget(self._allocator, model, budget))[0]
        for p, values in unpruned:
            p.copy_(values)
        for p, pruned in self._masks(pattern):
            p.masked_fill_(pruned, 0.0)
        return pattern

    @contextlib.contextmanager
    def preserved(self) -> Iterator[None]:
        """Keep the pruned directions at zero through the block, if they are zero on all ranks before it."""
        masks = self._masks(self._allocator.peft_config.rank_pattern or {})
        is_pruned = masks and all(self._gather("compare AdaLoRA", not any(p[pruned].any() for p, pruned in masks)))
        yield
        for p, pruned in masks if is_pruned else ():
            p.detach().masked_fill_(pruned, 0.0)

    def _masks(self, pattern: Pattern) -> list[tuple[Tensor, Tensor]]:
        """Return each ``lora_E`` with the mask of its pruned directions. Saving strips the adapter's name from the keys."""
        pairs = ((self._values[name.removesuffix(self._suffix)], kept) for name, kept in pattern.items())
        # A checkpoint is loaded without the directions that its pattern prunes.
        return [(p, ~torch.tensor(kept, device=p.device).unsqueeze(-1)) for p, kept in pairs if len(kept) == len(p)]
