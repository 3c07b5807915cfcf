"""A worker's unsent drift, which the variance trigger selects from.

The buffer is the sum of this worker's steps, minus what it has sent. Before each step, the weights are set to

    local = global + share * buffer + (1 - share) * last step

Held drift is mostly noise of this worker's data, and the raised learning rate (``lr_scale.py``) amplifies it. A share
below 1 keeps the replicas close, while the global weights still advance at the raised rate. It also delays the effect of a
worker's steps on its own gradients, which causes oscillations. Counting the last step in full damps them. Counting it more
than once would be unstable if the user masks or clamps the weights, as AdaLoRA does.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from ..ops.messages import SPARSE_BLOCK, sparse_numel
from ..util.tensors import unflatten
from .fragments import Fragment
from .lr_scale import SKETCH

#: One sync in this many sends the next window of the buffer, whatever its drift.
SWEEP_EVERY = 16
Add = Callable[[Tensor, float], None]  # adds a delta, times a factor, to a flat tensor


class Summary(NamedTuple):
    """Statistics of the steps since the last sync, on the buffer's device."""

    sketch: Tensor  # a linear sketch of their sum, float32 [SKETCH]
    norm: Tensor  # the sum of their norms


class DriftBuffer:
    """The buffer of all fragments, whose ``global_params`` become views of one tensor until :meth:`release`.

    Flat tensors are float32, on the first fragment's device, and padded with zeros to a multiple of ``parts`` blocks. A sync
    adds to ``global_params`` and ``drift``, and reaches the weights with the next :meth:`publish`.
    """

    def __init__(self, fragments: Sequence[Fragment], parts: int = 1):
        self._fragments, self._unit = fragments, parts * SPARSE_BLOCK
        self.params: list[Tensor] = [p for f in fragments for p in f.params]
        pieces = [f.global_params.to(self.params[0].device) for f in fragments]
        self._numel = sum(map(len, pieces))
        self.global_params = torch.cat([*pieces, pieces[0].new_zeros(-self._numel % self._unit)])
        for f, view in zip(fragments, unflatten(self.global_params, pieces)):
            f.global_params = view
        self.drift, self._weights = torch.empty_like(self.global_params), torch.empty_like(self.global_params)
        self._step, self._step_before = torch.empty_like(self.drift), torch.empty_like(self.drift)
        self._views = unflatten(self._weights, self.params)
        self._is_rounded = any(p.dtype != torch.float32 for p in self.params)
        self._syncs = self._swept = 0
        self.clear()
        self.collect()
        self._step /= max(1, *(f.steps for f in fragments))

    def clear(self) -> None:
        """Empty the buffer. The weights must be the global ones."""
        for each in (self.drift, self._step, self._step_before):
            each.zero_()
        self._weights.copy_(self.global_params)
        self._summary = Summary(self.drift.new_zeros(SKETCH), self.drift.new_zeros(()))

    def collect(self) -> None:
        """Add the change of the weights since the last :meth:`collect` or :meth:`publish` to the buffer."""
        self._step, self._step_before = self._step_before, self._step
        step = torch.neg(self._weights, out=self._step)
        torch._foreach_copy_(self._views, self.params)
        self.drift += step.add_(self._weights)
        self.drift[self._numel :] = 0.0
        self._summary.sketch.add_(step[: len(step) // SKETCH * SKETCH].view(SKETCH, -1).sum(1))
        self._summary.norm.add_(step.dot(step).sqrt())

    def take_summary(self) -> Summary:
        """Return the statistics of the steps that were collected since the last call."""
        summary, self._summary = self._summary, Summary(*map(torch.zeros_like, self._summary))
        return summary

    def outgoing(self, lookahead: float, weight: float = 1.0) -> Tensor:
        """Return weight * (buffer + lookahead * last step), with that step limited to between 0 and twice the one before.

        Momentum makes consecutive steps similar. A jump, as from masking a weight, does not continue, and extrapolating
        it would cause a larger one. Call once after :meth:`collect`; the result is valid until the next.
        """
        limit = self._step_before.mul_(2)
        step = torch.clamp(self._step, limit.clamp(max=0.0), limit.clamp_(min=0.0), out=limit)
        return step.mul_(lookahead * weight).add_(self.drift, alpha=weight)

    def publish(self, share: float) -> None:
        """Set the local weights from the buffer. Call after :meth:`collect`."""
        torch.lerp(self._step, self.drift, share, out=self._weights).add_(self.global_params)
        torch._foreach_copy_(self.params, self._views)
        if self._is_rounded:  # or the rounding error would count as a step
            torch._foreach_copy_(self._views, self.params)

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
        sent = torch.zeros_like(self.drift)
        add_sent(sent, 1.0)
        fired = torch.stack([view.count_nonzero() for view in unflatten(sent, self.params)])
        held = torch.stack(torch._foreach_norm(unflatten(self.drift, self.params))).square()
        return list(zip(fired.tolist(), held.tolist()))
