"""Fragments: groups of neighboring parameters that are synchronized together."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch
from peft.tuners.tuners_utils import BaseTunerLayer
from torch import Tensor, nn

from ..util.tensors import flatten, unflatten


@dataclass
class Fragment:
    """One fragment on this worker. Flat tensors are float32 [numel]."""

    index: int
    params: list[nn.Parameter]
    global_params: Tensor  # the last synchronized weights
    weight: float = 0.0  # total weight of the steps since it was last sent
    steps: int = 0  # number of those steps
    last_weight: float = 0.0  # of the last delta that had steps, whose quantization error a flush must send
    previous: Tensor | None = None  # the weights before the last step, if the next sync extrapolates
    carried: Tensor | None = None  # requantization error of the last sync; see ReduceScatterWire
    owed: Tensor | None = None  # what syncs have yet to add to the local weights

    def values(self) -> Tensor:
        """Return a flat copy of the local weights."""
        return flatten(self.params).float()

    def add_(self, delta: Tensor) -> None:
        torch._foreach_add_(list(self.params), unflatten(delta, self.params))
        if self.previous is not None:
            self.previous = self.previous + delta

    def owe(self, delta: Tensor) -> None:
        """Note a change of the local weights for :meth:`settle`, without touching them."""
        self.owed = delta if self.owed is None else self.owed + delta

    def settle(self) -> None:
        if self.owed is not None:
            owed, self.owed = self.owed, None
            self.add_(owed)

    def reset(self) -> None:
        """Overwrite the local weights with the global ones."""
        for p, values in zip(self.params, unflatten(self.global_params, self.params)):
            p.copy_(values)
        self.previous = None


def adapter_parameters(layer: BaseTunerLayer, name: str) -> Iterator[nn.Parameter]:
    """Yield the parameters of the adapter ``name`` in one PEFT layer."""
    for attribute in dict.fromkeys(layer.adapter_layer_names):  # PEFT repeats DoRA's entry for every added adapter
        adapters = getattr(layer, attribute)
        value = adapters[name] if name in adapters else None
        if isinstance(value, nn.Module):
            yield from value.parameters()
        elif isinstance(value, nn.Parameter):  # some methods store buffers here
            yield value


def split_parameters(params: Sequence[nn.Parameter], n: int) -> list[list[nn.Parameter]]:
    """Split ``params`` into about ``n`` consecutive groups of similar size, each on one device."""
    total, offset = sum(p.numel() for p in params), 0
    groups: dict[tuple, list[nn.Parameter]] = {}
    for p in params:
        groups.setdefault((p.device, int((offset + p.numel() / 2) / total * n)), []).append(p)
        offset += p.numel()
    return list(groups.values())
