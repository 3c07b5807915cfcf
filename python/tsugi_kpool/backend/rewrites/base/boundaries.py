"""Reads where the sequences of a padding-free batch begin, from the arguments that collators add for that."""

from collections.abc import Mapping

import numpy as np
from torch import Tensor

#: Attention of the kind "sdpa" ignores these, but recurrent layers do not.
BOUNDARIES = ("seq_idx", "cu_seq_lens_q", "cu_seq_lens_k", "cu_seqlens")


def has_boundaries(arguments: Mapping[str, object]) -> bool:
    return any(arguments.get(name) is not None for name in BOUNDARIES)


def starts_of(arguments: Mapping[str, object], shape: tuple[int, ...]) -> np.ndarray | None:
    """Return [rows, length], true for each sequence's first token. None unless all boundaries fit and agree."""
    found = []
    for name in BOUNDARIES:
        if not isinstance(value := arguments.get(name), Tensor):
            continue

        values = value.cpu().numpy()
        starts = np.zeros(shape, bool)
        starts[:, 0] = True
        if name == "seq_idx" and values.shape == starts.shape:
            starts[:, 1:] = np.diff(values) != 0
        elif name != "seq_idx" and values.ndim == 1 and (values.min(), values.max()) == (0, starts.size):
            starts.flat[values[values < starts.size]] = True
        else:
            return None
        found.append(starts)
    return found[0] if found and all((each == found[0]).all() for each in found) else None
