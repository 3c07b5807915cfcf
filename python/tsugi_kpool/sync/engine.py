"""What the two transports of local SGD share: fragments, step counting, recovery from NaN, and the stored state."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from ..checkpoints import state as state_
from ..comm.bandwidth import BandwidthLimit
from ..util.rollback import atomic, backup_tensors
from ..util.tensors import flatten
from ..util.warn import warn_user
from .config import SyncConfig
from .fragments import Fragment
from .lr_scale import LRScaler, MixingWeights, estimate_factor, gradients_in
from .optimizers import momentum_of, state_of

Groups = Sequence[Sequence[nn.Parameter]]
_MODE = "all_learn"  # stored as a state's ``hold_action``


@dataclass
class PendingSync:
    """A fragment's delta that is in flight."""

    fragment: Fragment
    step: int  # it was sent at the beginning of this step
    steps: int  # number of local steps in it


class LocalSGD:
    """Base class of the local SGD engines. They move weights only; gradients and the optimizer step are the user's.

    Args:
        fragments: The parameters of each fragment of the adapter.
        extra: Other trainable parameters, such as a new head. They form one more fragment per device.
        optimizer: For learning-rate scaling and for recovery from non-finite weights.
        diagnostics: An object with ``write(row)`` and ``close()``.
    """

    world_size: int
    rank: int
    #: Whether the workers divide one batch. Their rate must then match that of one process, so its factor allows for
    #: the noise that momentum has removed from a delta.
    divides_batch = False

    def __init__(
        self,
        fragments: Groups,
        extra: Sequence[nn.Parameter],
        config: SyncConfig,
        optimizer: torch.optim.Optimizer | None,
        diagnostics: Any,
    ):
        groups = with_extra(fragments, extra)
        self._fragments = [Fragment(i, list(params), flatten(params).float()) for i, params in enumerate(groups)]
        self.device = self._fragments[0].global_params.device
        self._num_fragments = len(fragments)  # without the extra ones
        self._config, self._optimizer, self._diagnostics = config, optimizer, diagnostics
        self._limit = BandwidthLimit(config.max_mbit_s)
        self.lr_scaler = LRScaler(None if config.lr_scaling == "none" else optimizer)
        self._pending: list[Any] = []
        self._epoch = 0  # number of resumes
        self.step = -1  # the last step that has ended
        self.rollbacks = 0  # from non-finite weights
        self.wire_dtype = config.wire_dtype

    @property
    def lr_factors(self) -> list[float]:
        return [self.lr_scaler.factor] * len(self._fragments)

    @property
    def in_flight(self) -> list[int]:
        return [sync.fragment.index for sync in self._pending]

    @property
    def held(self) -> list[int]:
        """Per fragment, the local steps that the other workers have not received."""
        in_flight = {sync.fragment.index: sync.steps for sync in self._pending}
        return [f.steps + in_flight.get(f.index, 0) for f in self._fragments]

    def before_step(self, step: int) -> None:
        """Apply and start the syncs that are due."""
        raise NotImplementedError

    def after_step(self, step: int, weight: float = 1.0) -> None:
        """Count a local step, before the optimizer applies it."""
        if step <= self.step:
            raise ValueError(f"step is {step}, expected more than the previous step, {self.step}")
        with atomic(self, *self._fragments):
            for f in self._fragments:
                f.weight, f.steps = f.weight + weight, f.steps + 1
            self.step = step
        self._limit.end_step()

    def _keep_for_lookahead(self, fragments: Sequence[Fragment]) -> None:
        """Keep the weights, so that the next sync can extrapolate the coming step.

        A fragment that is sent in every step is not extrapolated, because masked or clamped weights would diverge.
        """
        for f in fragments:
            if f.steps or f.index not in self.in_flight:
                f.previous = f.values()

    def _update_lr_factor(self, sync: PendingSync, sent: Tensor, moved: Tensor, weights: MixingWeights) -> None:
        if sync.steps:
            fraction = sent.numel() / sum(f.global_params.numel() for f in self._fragments)
            gradients = gradients_in(sync.steps, momentum_of(self._optimizer)) if self.divides_batch else sync.steps
            self.lr_scaler.update(estimate_factor(sent, moved, weights, gradients), fraction)

    def _recover_from_nan(self, who: str) -> None:
        """Restore the global weights and clear the optimizer state; one NaN weight has spread to all gradients."""
        params = [p for f in self._fragments for p in f.params]
        states = state_of(self._optimizer)
        cleared: dict[Tensor, Any] = {p: states[p] for p in params if p in states}
        with atomic(*self._fragments, undo=[backup_tensors(params, self), lambda: states.update(cleared)]):
            for f in self._fragments:
                f.reset()
                f.weight = 0.0
            for p in cleared:
                del states[p]
        self.rollbacks += 1
        advice = "" if self._optimizer else ". Pass optimizer= to attach, so that its state is cleared too"
        warn_user(
            f"{who} has non-finite adapter weights; restoring the last synchronized weights{advice}", RuntimeWarning
        )

    def _log(self, sync: PendingSync, **fields: Any) -> None:
        """Write a completed sync to the diagnostics, whose format has room for a pool's trigger statistics."""
        if self._diagnostics is not None:
            row = {"step": sync.step, "active": [f.index for f in self._fragments], "adapter": sync.fragment.index}
            unused = dict.fromkeys(("V", "P", "signal", "statistic", "threshold"))
            self._diagnostics.write({**row, "decision": "FIRE", "reason": "fire", **unused, "m": sync.steps, **fields})

    def state_dict(self) -> dict[str, Any]:
        """Return the step and the learning-rate factor. Everything else is in the model and the optimizer."""
        own = {"world_size": self.world_size, "rank": self.rank, "epoch": self._epoch, "step": self.step}
        return state_.without_buffers(_MODE, self._sizes()) | own | {"lr_factor": self.lr_scaler.factor}

    def prepare(self, read: Callable[[], list[dict[str, Any]]]) -> dict[str, Any]:
        """Validate this rank's state and return it, without changing anything."""
        heads = read()
        head = next((each for each in heads if each["rank"] == self.rank), heads[0])
        if head["hold_action"] != _MODE:
            raise ValueError(f"state was saved by a K-of-N pool, not by local SGD (all_learn): {state_.OTHER_POOL}")
        if (sizes := [entry["numel"] for entry in head["adapters"]]) != self._sizes():
            raise ValueError(f"state has fragments of {sizes} elements, expected {self._sizes()}: {state_.OTHER_POOL}")
        return head

    def _sizes(self) -> list[int]:
        return [f.global_params.numel() for f in self._fragments[: self._num_fragments]]


def with_extra(fragments: Groups, extra: Sequence[nn.Parameter]) -> Groups:
    """Return the fragments, followed by the extra parameters of each device."""
    return [*fragments, *([p for p in extra if p.device == on] for on in dict.fromkeys(p.device for p in extra))]
