"""Read the next layers of a memory-mapped mixture of experts from the disk while the current one computes.

A pass needs nearly every expert, so a file that exceeds the free memory is read again in each direction. Nothing is
evicted here. The system drops the pages that were used longest ago, which the opposite direction needs last.
Dense models are left to the system's page faults, because they compute many times longer on each byte.
"""

import re
import threading
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from ...util.pages import fetch_pages
from .stored_weight import is_stored, storages_of

#: The layers that are read beyond the current one.
LAYERS_AHEAD = 2
#: With fewer rows per expert, as in generation, reading whole layers would evict more than it saves.
_LEAST_ROWS = 2
#: A smaller layer is not worth a thread.
_LEAST_BYTES = 2**24
#: A reader that is no longer needed stops after at most so many bytes.
_CHUNK = 2**24
_LAYER = re.compile(r"(?:^|\.)layers\.(\d+)\.")

#: From the stored tensor of some experts to the reader of their model and the index of their layer.
_places = WeakIdKeyDictionary()


class _Reader:
    """It has only addresses, which keep no file mapped. Without a lock or a lasting thread, it is safe in a fork."""

    def __init__(self, layers: list[list[range]]):
        self._layers = layers
        self._thread: threading.Thread | None = None

    def start(self, index: int, step: int) -> None:
        """Read from this layer on, instead of whatever is being read."""
        indices = range(index, index + step * (LAYERS_AHEAD + 1), step)
        spans = [span for each in indices if 0 <= each < len(self._layers) for span in self._layers[each]]
        self._thread = threading.Thread(target=self._read, args=(spans,), name="read-ahead", daemon=True)
        self._thread.start()

    def _read(self, spans: list[range]) -> None:
        for span in spans:
            for start in span[::_CHUNK]:
                if self._thread is not threading.current_thread():
                    return
                fetch_pages(start, min(_CHUNK, span.stop - start))


def enable(model: nn.Module, head: Tensor) -> None:
    """Let :func:`note_use` read ahead in a model whose weights are mapped. ``head`` follows its last layer."""
    layers: dict[int, list[Tensor]] = {}
    for name, weight in model.named_parameters():
        if weight.is_cpu and (match := _LAYER.search(name)):
            layers.setdefault(int(match[1]), []).append(weight)

    reader = _Reader([[*_spans(weights)] for weights in (*layers.values(), [head])])
    for index, weights in enumerate(layers.values()):
        experts = [weight for weight in weights if is_stored(weight) and weight.ndim == 3]
        if sum(weight.nbytes for weight in experts) >= _LEAST_BYTES:
            for each in experts:
                _places[stored_tensors(each)[0]] = reader, index


def note_use(weights: Sequence[Tensor], rows: int, is_backward: bool) -> None:
    """Call this before a layer multiplies ``rows`` rows (tokens times top-k) by its experts. It does not wait."""
    weight = weights[0]
    if rows < _LEAST_ROWS * len(weight):
        return

    if place := _places.get(stored_tensors(weight)[0]):
        reader, index = place
        is_recomputed = torch._C._current_graph_task_id() >= 0
        reader.start(index, -1 if is_backward or is_recomputed else 1)


def evictable_bytes(mapped: float, layers: int) -> float:
    """Return how many of a model's mapped bytes need not be in memory at once."""
    return mapped * max(1 - (LAYERS_AHEAD + 2) / layers, 0)


def mapped_bytes(model: nn.Module) -> int:
    """Return the bytes of the experts and the blocks that are parts of a mapped file, which torch has not allocated."""
    weights = [each for each in model.parameters() if is_stored(each) and each.is_cpu]
    storages = [(stored.untyped_storage(), stored.nbytes) for each in weights for stored in stored_tensors(each)]
    return sum(nbytes for storage, nbytes in storages if not storage.resizable() and storage.nbytes() > nbytes)


def stored_tensors(weight: Tensor) -> list[Tensor]:
    """Return the plain tensors that hold a weight."""
    return [each.tensor for each in storages_of(weight)]


def _spans(weights: list[Tensor]) -> Iterator[range]:
    for weight in weights:
        for stored in stored_tensors(weight):
            if stored.is_cpu and stored.numel():
                last = sum((size - 1) * stride for size, stride in zip(stored.shape, stored.stride()))
                yield range(stored.data_ptr(), stored.data_ptr() + (last + 1) * stored.itemsize)
