"""The size of NEFTune's noise depends on the padded length, so its embeddings are computed on padded rows."""

import functools

import numpy as np
from torch import Tensor, nn

from ....util.rows import upload
from ..base.layout import Layout
from ..probing.copies import Path, Replacements
from ..probing.provenance import adds_noise


def noisy_embeddings(backbone: nn.Module) -> Path | None:
    try:
        embeddings = backbone.get_input_embeddings()  # type: ignore[operator]
    except (AttributeError, NotImplementedError):
        return None
    if not adds_noise(embeddings):
        return None
    return next(tuple(name.split(".")) for name, module in backbone.named_modules() if module is embeddings)


def on_padded_rows(backbone: nn.Module, layout: Layout) -> Replacements:
    """Return the parts to replace in a backbone that gets a packed row."""
    path = noisy_embeddings(backbone)
    return {} if path is None else {path: functools.partial(_OnPaddedRows, layout)}


class _OnPaddedRows:
    def __init__(self, layout: Layout, embeddings: nn.Module):
        self._layout, self._embeddings = layout, embeddings

    def __getattr__(self, name: str) -> object:
        return getattr(self._embeddings, name)

    def __call__(self, ids: Tensor) -> Tensor:
        count = len(self._layout.kept)
        if ids.shape != (1, count):
            return self._embeddings(ids)
        source = upload(np.minimum(self._layout.source, count - 1), ids.device)
        return self._layout.pack(self._embeddings(ids[0][source]))
