"""Keeps the packed copies that the CPU's integer GEMMs make of frozen weights.

The kernels compare a checksum of a weight on every use of its copy (``src/cpu/integer/kept.rs``), so a copy is never
stale. This module only says which weights to keep, and ends that when their memory is freed.

The copies take up to 3.25 more bytes per weight, and pay only for a wide model with few tokens in a pass, so no command
keeps them. After moving or casting the model, the option must be passed again.
"""

import weakref
from collections.abc import Iterator

from torch import Tensor, nn

from ... import ops
from ..core.plan import is_dense, weight_of
from .dense import frozen_layers

#: For each layer whose weight is kept, the function that ends it.
_releases: weakref.WeakKeyDictionary[nn.Module, weakref.finalize] = weakref.WeakKeyDictionary()


def _weights(model: nn.Module) -> Iterator[tuple[nn.Module, Tensor]]:
    for _, layer in frozen_layers(model) if ops.available() else ():
        if is_dense(layer, is_called=True):
            yield layer, weight_of(layer)


def set_prepacked(model: nn.Module, is_prepacked: bool) -> None:
    """Keep or free the copies of the model's frozen weights as they are now. The first pass makes them."""
    for module in model.modules():
        if release := _releases.pop(module, None):
            release()

    for layer, weight in _weights(model) if is_prepacked else ():
        keep_packed, address = ops.native.keep_packed, weight.data_ptr()
        keep_packed(address, True)
        _releases[layer] = weakref.finalize(weight.untyped_storage(), keep_packed, address, False)


def is_prepacked(model: nn.Module) -> bool:
    return any(module in _releases and _releases[module].alive for module in model.modules())
