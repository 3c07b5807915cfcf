"""The variance trigger and the byte budget in an elastic run. ``../variance.py`` describes the trigger.

A worker uploads the blocks that FIRE, and downloads those of all n workers. So it may upload 1 / (n + 1) of the budget, which
follows the slowest link in the run.
"""

import math
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from ... import ops
from ...ops.messages import SPARSE_HEADER, sparse_bytes
from ...runlog.client import View
from ...runlog.codec import SPARSE, Part, encoded_bytes
from ...runlog.ledger import WorkerRecord, mix
from ...util.rollback import uninterrupted
from ...util.tensors import outside_autograd
from ..budget import Budget
from ..buffered import BufferedSync
from ..engine import PendingSync
from ..lr_scale import MixingWeights
from .notices import SLOW
from .worker import CoordinatorSync

#: About what a message and its share of an entry take besides their parts.
_OVERHEAD = 450
#: The fraction of a measured link that is used. Uploads and downloads take turns.
_LINK_USE = 0.8
_MAX_SAVED = 16  # steps whose budget may be spent at once, after an outage


@dataclass
class PendingSparse(PendingSync):
    part: Part
    sketch: Tensor  # of the steps in it, per step


class VarianceCoordinatorSync(BufferedSync, CoordinatorSync):
    """Synchronizes by the variance trigger once the budget has chosen it, and round-robin until then."""

    def __init__(self, *args: Any, **kwargs: Any):
        super().__init__(*args, **kwargs)
        sizes = self._description["sizes"]
        self._rounds = max(len(sizes) / self._config.fragments_per_sync, 1.0)  # syncs per round-robin cycle
        self._dense_bytes = sum(encoded_bytes(size, self._encoding) for size in sizes) / self._rounds
        self._budget = Budget(self._config, ddp_bytes=8 * sum(sizes), dense_bytes=2 * self._dense_bytes)

    def _start_round(self, step: int) -> None:
        active, step_s = self.ledger.active(), self.activity.step_s or math.inf
        count, steps = len({*active, self.client.id}), self.activity.steps
        link = _LINK_USE * step_s * min((w.link for w in active.values() if w.link), default=math.inf)
        upload = step_s / self._limit.link_s(1) if self._config.max_mbit_s else math.inf
        # The ratio of all traffic to uploads. Deltas of one fragment share their bytes.
        dense_ratio = 1 + min(count, self._rounds)
        self._budget.dense_bytes = dense_ratio * self._dense_bytes
        slowest = min(link, dense_ratio * upload)
        self._capacity = self._budget.per_step(slowest) / self._budget.dense_bytes if self._config.overlap else 0.0
        if not self._budget.fires_by_variance(slowest):
            if not steps or dense_ratio * self._sent_bytes <= steps * self._budget.per_step():
                super()._start_round(step)
            return
        limit = math.inf if self._config.compression else self._budget.dense_bytes * self._slowdown()
        rate = min(self._budget.per_step(min(link, limit)) / (count + 1), upload)
        whole = sparse_bytes(sum(self._description["sizes"]))
        smallest = min(whole, 4 * _OVERHEAD) + _OVERHEAD  # so that most of a message is payload
        if steps * rate >= smallest:
            nbytes = int(min(max(min(steps, _MAX_SAVED) * rate, smallest) - _OVERHEAD, whole))
            self._start_sparse(step, max(nbytes, SPARSE_HEADER), steps, hold=steps * whole / nbytes)

    def _start_sparse(self, step: int, nbytes: int, steps: int, hold: float) -> None:
        buffer = self._buffer or self._open_buffer()
        with uninterrupted():
            span, _ = buffer.next_span(nbytes)
            sketch, norm = (each.cpu() / steps for each in buffer.take_summary())
            scale = float(norm) / math.sqrt(len(buffer.drift))
            values = buffer.outgoing(self._lookahead(hold / 4 if self._slowdown() < SLOW else 0.0))[span]
            message, statistics = ops.sparse_pack(values, min(nbytes, sparse_bytes(len(values))))
            if not bool(statistics[1].isfinite() & sketch.isfinite().all()):
                self._recover_from_nan("this worker")
                return
            part = Part(-1, SPARSE, message.cpu(), span.start, span.stop)
            fields = {"scale": scale, "sketch": [float(f"{value:.2g}") for value in sketch.tolist()]}
            self._send([PendingSparse(self._fragments[0], step, steps, part, sketch)], [part], fields)

    def _apply_sync(self, view: View, waited_s: float) -> None:
        if (buffer := self._buffer) is None:
            return super()._apply_sync(view, waited_s)
        (sync,) = self._pending
        message = sync.part.data.to(buffer.drift.device)
        with uninterrupted():
            for f, weights in zip(self._fragments, view.state.weights):
                f.global_params.copy_(weights)
            ops.sparse_add_(buffer.drift[sync.part.start : sync.part.stop], message, -1.0)
            self._pending = []
        ledger, me = view.state.ledger, self.client.id
        group = ledger.active() | {me: ledger.workers.get(me, WorkerRecord())}
        share = self._read_sketches(sync, group)
        cost = {"bytes": len(message), "waited_ms": waited_s * 1e3, "nonfinite": 0}
        self._log(sync, planned=sync.steps, machines=len(group), share=share, **cost)
        self.notices.synced(group[me], self.peers, self._slowdown())

    def _read_sketches(self, sync: PendingSparse, group: dict[str, WorkerRecord]) -> float:
        """Update the learning-rate factor, and return this worker's share of the update."""
        me, (_, shares, noise) = self.client.id, mix(group)
        others = {k: torch.tensor(w.sketch) for k, w in group.items() if w.sketch and k != me}
        mean = sum((shares[k] * sketch for k, sketch in others.items()), shares[me] * sync.sketch)
        weights = MixingWeights(shares[me], sum(shares[k] for k in others), noise)
        self._scale_lr(sync.sketch, mean, weights, sync.steps)
        return shares[me]

    def _restart(self, view: View) -> None:
        self._buffer = None
        super()._restart(view)

    @outside_autograd
    def flush(self) -> list[int]:
        """Put everything that is held into the weights, which the flush then sends densely."""
        self.activity.pause()
        self._poll(self._timeout_s)
        if self._buffer is not None and not self._pending:
            with uninterrupted():
                self._buffer.release()
                self._buffer = None
        return super().flush() if self._buffer is None else self._keep_local_weights()
