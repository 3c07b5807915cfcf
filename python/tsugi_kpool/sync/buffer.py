"""A worker's unsent drift, which the variance trigger selects from.

The buffer is the sum of this worker's steps, minus what it has sent. Only a share of it is in the weights:

    local = global + share * buffer

Held drift is mostly noise of this worker's data, and the raised learning rate (``lr_scale.py``) amplifies it. A share
below 1 keeps the replicas close, while the global weights still advance at the raised rate.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from ..comm.tensors import unflatten
from ..ops.messages import SPARSE_BLOCK, sparse_numel
from .fragments import Fragment

#: Elements of the sketch that :meth:`DriftBuffer.collect` returns.
SKETCH = 24
#: One sync in this many sends the next window of the buffer, whatever its drift.
SWEEP_EVERY = 16
Add = Callable[[Tensor, float], None]  # adds a delta, times a factor, to a flat tensor


def local_share(lr_factor: float) -> float:
    """Return the share of the buffer to keep in the weights: all for pure signal, n^-3/4 for the pure noise of n workers.

    1 / n would be the closest to the mean of the replicas, but delays a worker's own corrections too much.
    """
    return lr_factor**-1.5


class DriftBuffer:
    """The buffer of all fragments, whose ``global_params`` become views of one tensor until :meth:`release`.

    Flat tensors are float32, on the first fragment's device, and padded with zeros to a multiple of ``parts`` blocks. All
    updates are in place, because a sync touches the whole adapter.
    """

    def __init__(self, fragments: Sequence[Fragment], parts: int = 1):
        self._fragments, self._unit = fragments, parts * SPARSE_BLOCK
        self.params: list[Tensor] = [p for f in fragments for p in f.params]
        pieces = [f.global_params.to(self.params[0].device) for f in fragments]
        padding = pieces[0].new_zeros(-sum(map(len, pieces)) % self._unit)
        self.global_params = torch.cat([*pieces, padding])
        for f, view in zip(fragments, unflatten(self.global_params, pieces)):
            f.global_params = view
        self.drift, self._work = torch.zeros_like(self.global_params), torch.zeros_like(self.global_params)
        self._views = unflatten(self._work, self.params)
        self._padding = slice(len(self._work) - len(padding), None)
        self._share = 1.0
        self._syncs = self._swept = 0

    def collect(self) -> Tensor:
        """Add the steps since :meth:`publish` to the buffer, and return a linear sketch of them, float32 [SKETCH]."""
        progress = self._read_weights().sub_(self.global_params).sub_(self.drift, alpha=self._share)
        progress[self._padding] = 0.0
        self.drift += progress
        return progress[: len(progress) // SKETCH * SKETCH].view(SKETCH, -1).sum(1)

    def collected_rms(self) -> float:
        """Return the root mean square of the collected steps. Call between :meth:`collect` and :meth:`outgoing`."""
        return float(self._work.norm()) / len(self._work) ** 0.5

    def outgoing(self, lookahead: float, weight: float) -> Tensor:
        """Return weight * (buffer + lookahead * collected steps). Call after :meth:`collect`; valid until the next call."""
        return self._work.mul_(lookahead * weight).add_(self.drift, alpha=weight)

    def publish(self, share: float) -> None:
        """Set the local weights from the buffer. Call after :meth:`collect`."""
        self._share = share
        torch.add(self.global_params, self.drift, alpha=share, out=self._work)
        torch._foreach_copy_(self.params, self._views)

    def apply(self, add_mean: Add, add_sent: Add) -> None:
        """Add a sync's mean delta to the weights and take what was sent out of the buffer. Later steps are preserved."""
        local = self._read_weights()
        add_mean(self.global_params, 1.0)
        add_mean(local, 1.0)
        add_sent(self.drift, -1.0)
        add_sent(local, -self._share)
        self.drift[self._padding] = 0.0
        torch._foreach_copy_(self.params, self._views)

    def release(self) -> None:
        """Move the whole buffer into the local weights, and give each fragment its own global weights again."""
        self.collect()
        self.publish(1.0)
        for f in self._fragments:
            f.global_params = f.global_params.to(f.params[0].device)

    def next_span(self, nbytes: int) -> tuple[slice, bool]:
        """Return the elements that the next sync selects from, and whether that sync completes a sweep.

        To bound the hold, one sync in ``SWEEP_EVERY`` is restricted to a window so small that all its blocks fit into
        ``nbytes`` per part. The windows sweep the buffer.
        """
        numel, window = len(self.drift), max(sparse_numel(nbytes) // SPARSE_BLOCK, 1) * self._unit
        self._syncs += 1
        if window >= numel or self._syncs % SWEEP_EVERY:
            return slice(0, numel), window >= numel
        span = slice(self._swept, min(self._swept + window, numel))
        self._swept = span.stop % numel
        return span, span.stop == numel

    def by_parameter(self, add_sent: Add) -> list[tuple[float, float]]:
        """Return for each parameter how many of its elements a sync sent, and the squared norm of its buffer."""
        add_sent(self._work.zero_(), 1.0)
        fired = torch.stack([view.count_nonzero() for view in self._views])
        held = torch.stack(torch._foreach_norm(unflatten(self.drift, self.params))).square()
        return list(zip(fired.tolist(), held.tolist()))

    def _read_weights(self) -> Tensor:
        torch._foreach_copy_(self._views, self.params)
        return self._work
