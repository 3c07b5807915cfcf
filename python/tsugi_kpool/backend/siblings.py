"""Groups of LoRA layers with the same parent module, such as q, k and v, which may get the same input."""

import copy
import weakref
from collections.abc import Iterable

from torch import nn


class _Group:
    """The layers of one module, in registration order."""

    def __init__(self, layers: Iterable[nn.Module] = ()):
        self.layers = [weakref.ref(layer) for layer in layers]

    def __deepcopy__(self, memo: dict) -> "_Group":
        # Copied layers add themselves one at a time.
        return _Group()


_groups: weakref.WeakKeyDictionary[nn.Module, _Group] = weakref.WeakKeyDictionary()


def link_siblings(layers: list[nn.Module]) -> None:
    """Make these layers one group, replacing their previous groups."""
    group = _Group(layers)
    for layer in layers:
        _groups[layer] = group


def link_copy(layer: nn.Module, new: nn.Module, memo: dict) -> None:
    """Add a layer's deep copy to the copy of its group."""
    if layer in _groups:
        group = _groups[new] = copy.deepcopy(_groups[layer], memo)
        group.layers.append(weakref.ref(new))


def later(layer: nn.Module) -> list[nn.Module]:
    """Return the siblings that follow this layer."""
    if (group := _groups.get(layer)) is None:
        return []
    layers = [found for one in group.layers if (found := one()) is not None]
    return layers[layers.index(layer) + 1 :]
