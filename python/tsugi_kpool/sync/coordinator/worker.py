"""The worker's side of elastic training: asynchronous local SGD on a run's log.

The worker sends ``quantize(local - global)`` for a few fragments and continues training. Once the log contains that delta, it
takes the newest global weights of these fragments:

    local += (new global - global) - sent

The delta looks ahead along the momentum, half as far as in ``../collective.py``. Quantization error stays in ``local`` and is sent later. While the store is unreachable, the worker simply continues.
"""

import contextlib
import json
import math
import secrets
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from ...comm.errors import SyncError
from ...runlog.address import Address, BucketAddress, state_home
from ...runlog.client import Client, View
from ...runlog.clock import Clock
from ...runlog.codec import ENCODINGS, Part, encode, encoded_bytes
from ...runlog.description import describe
from ...runlog.export import write_adapter
from ...runlog.joining import Conflict, Intent
from ...runlog.ledger import UNKNOWN_RUN, Ledger, WorkerRecord, mix
from ...runlog.log import RunState
from ...runlog.objects import Head
from ...util.rollback import atomic, backup_tensors
from ...util.tensors import all_finite, outside_autograd, unflatten
from ...util.warn import warn_user
from ..collective import lookahead_steps
from ..config import SyncConfig
from ..engine import Groups, LocalSGD, PendingSync
from ..fragments import Fragment
from ..lr_scale import MixingWeights
from ..optimizers import is_adam_like, momentum_of
from .activity import Activity
from .notices import SLOW, Notices

_LEAVE_S = 10.0
#: A worker that sends this many messages after another one has ended is not about to end too.
_LAST_MESSAGES = 8


@dataclass
class PendingPush(PendingSync):
    sent: Tensor  # the dequantized delta
    size: int  # in bytes


class CoordinatorSync(LocalSGD):
    """Synchronizes fragments with the run at ``address``. See :class:`..engine.LocalSGD` for the other arguments.

    Raises:
        SyncError: If the store is unreachable, or the run's workers train a different adapter or base model.
    """

    #: No other process has to complete anything before a checkpoint is whole.
    progress = 0, math.inf
    #: A fingerprint of this worker's dataset. Only workers with the same one divide it among them.
    dataset = ""
    #: Returns further fields for each message with deltas.
    report: Callable[[], Head] = dict
    #: How many syncs of ``fragments_per_sync`` fragments the links could carry in each step.
    _capacity = 0.0

    def __init__(
        self,
        fragments: Groups,
        config: SyncConfig,
        address: Address | BucketAddress,
        *,
        model: nn.Module,
        extra: Sequence[nn.Parameter] = (),
        optimizer: torch.optim.Optimizer | None = None,
        diagnostics: Any = None,
        intent: Intent | None = None,
        clock: Clock | None = None,
    ):
        super().__init__(fragments, extra, config, optimizer, diagnostics)
        _warn_about_ignored_settings(config)
        # Under a launcher every process is a worker of its own; its rank only names its files.
        is_launched = dist.is_available() and dist.is_initialized()
        self.world_size, self.rank = (dist.get_world_size(), dist.get_rank()) if is_launched else (1, 0)
        self._address, self._timeout_s, self.clock = address, float(config.sync_timeout_s), clock or Clock()
        self._description = describe([f.params for f in self._fragments], model)
        self._encoding = config.wire_dtype if config.wire_dtype in ENCODINGS else "float32"
        self._extrapolates = config.overlap and momentum_of(optimizer) >= 2 / 3
        self._number = self._syncs = self.view_epoch = 0  # of the last message; syncs started; see View
        self._synced_in = [0] * len(self._fragments)  # per fragment, its last sync
        self._next: list[Fragment] = []  # chosen one step ahead
        self._sent_at, self._sent_bytes, self._unsent_samples = -math.inf, 0, 0.0
        self._run_step, self.notices, self._intent = 0, Notices(address), intent or Intent()
        own = Ledger(secrets.token_hex(6), is_pretrained=_is_trained(model))
        own = (self._intent.binding and self._intent.start) or own
        #: The weights that the model had before it took the run's, until the first step or resume.
        self._own: RunState | None = self._as_state(own)
        self.client = Client(address.open(), address.key, self._description, self._own, self._intent, self.clock)
        self._join("attach", own)
        self._own = None if self._intent.binding else self._own  # the same experiment has the same origin
        self.activity = Activity(model, self.clock)
        self.waited_for: dict[str, float] = {}  # a worker waits for no other

    def _as_state(self, ledger: Ledger) -> RunState:
        return RunState(ledger, tuple(f.values().cpu() for f in self._fragments))

    @outside_autograd
    def _join(self, call: str, own: Ledger) -> None:
        try:
            if not self.client.wait_until_joined(self._timeout_s):
                cause = self.client.objects.outage or "no reply"
                raise SyncError(
                    f"{call}: could not connect to {self.client.objects.store} within {self._timeout_s:g} s "
                    f"(sync_timeout_s): {cause}. {self._address.advice}"
                )
        except BaseException:
            self.client.close()
            raise
        self._restart(self.client.poll())
        self.notices.joined(self.ledger, own, sum(peer.timeout_s > self.client.idle_s for peer in self.peers))

    @property
    def ledger(self) -> Ledger:
        return self.client.view.state.ledger

    @property
    def peers(self) -> list[WorkerRecord]:
        """The other workers that are alive."""
        return [record for worker, record in self.ledger.present().items() if worker != self.client.id]

    @property
    def worker_index(self) -> int:
        return self.client.index or 0

    @property
    def run_steps(self) -> int:
        """The steps of the global adapter: one more with each local step, or the run's if that is ahead."""
        return self._run_step if self._is_in_step else max(self._run_step, self.ledger.steps)

    @property
    def run_samples(self) -> float:
        view = self.client.view
        in_flight = self._sent_samples if view.committed < self._number else 0.0
        return view.state.ledger.samples + in_flight + self._unsent_samples

    @property
    def dataset_samples(self) -> float:
        """:attr:`run_samples` without those of workers that are known to have another dataset."""
        return self.run_samples - self.ledger.samples + self.ledger.samples_of(self.dataset)

    @property
    def sweep_s(self) -> float:
        """The time that the links need to exchange the whole adapter in 4 bits."""
        rounds = max(len(self._fragments) / self._config.fragments_per_sync, 1.0)
        size = sum(encoded_bytes(size, "int4") for size in self._description["sizes"])
        link = min((w.link for w in self.ledger.active().values() if w.link), default=math.inf)
        return max(rounds * self.client.round_trip_s, 2 * size / link, self._limit.link_s(size))

    def summary(self) -> str:
        steps = self.ledger.steps if self._intent.binding else self.run_steps
        progress = f"step {steps:,}, {self.run_samples:,.0f} samples"
        return f"{self.ledger.id} at {self._address}: {progress}, {len(self.peers)} other worker{'s' * (len(self.peers) != 1)}"

    @outside_autograd
    def before_step(self, step: int) -> None:
        """Apply a sync that has been committed, and start the next."""
        self.activity.pause()
        self._warn_if_replaced()
        self._poll(0.0)
        if self.client.is_unreachable:  # a worker that trains alone needs no scaling
            self.lr_scaler.close()
        is_throttled = self.clock.now() - self._sent_at < self._limit.link_s(self._sent_bytes)
        if not (self._pending or is_throttled) and any(f.weight for f in self._fragments):
            self._start_round(step)
            if not self._config.overlap:
                self._poll(self._timeout_s)
        if self._extrapolates and self._slowdown() < SLOW:  # a slow worker would extrapolate too far
            self._next = self._next or self._scheduled()
            self._keep_for_lookahead(self._next)
        self._run_step, self._is_in_step = max(self._run_step, self.ledger.steps), True
        self.activity.begin_step()

    def after_step(
        self, step: int, weight: float = 1.0, samples: float | None = None, loss: float | Tensor | None = None
    ) -> None:
        weight = float(weight)
        super().after_step(step, weight)
        samples = weight if samples is None else samples
        self._run_step, self._is_in_step = self._run_step + (weight > 0), False
        self._unsent_samples += samples * (weight > 0)
        self.activity.end_step(weight, samples, loss)

    def _start_round(self, step: int) -> None:
        self._start_sync(step, self._next or self._scheduled(), self._encoding)

    def _slowdown(self) -> float:
        """Return this worker's step time divided by the fastest worker's."""
        own = self.activity.step_s
        return own / min([own, *(w.step_s for w in self.ledger.active().values() if w.step_s)]) if own else 1.0

    def _scheduled(self) -> list[Fragment]:
        """Return the fragments that have waited longest, with a preference for those that the other workers send now.

        Deltas of the same fragment share the bytes of an entry. A slow worker sends more fragments per step.
        """
        total, per_sync = len(self._fragments), self._config.fragments_per_sync
        first, bonus = self.ledger.round * per_sync, total / per_sync / 2

        def priority(f: Fragment) -> float:
            return bonus * ((f.index - first) % total < per_sync) - self._synced_in[f.index]

        rounds = max(self._slowdown(), self._rounds_against_staleness())
        return sorted(self._fragments, key=priority, reverse=True)[: round(per_sync * rounds)]

    def _rounds_against_staleness(self) -> float:
        """Return how many syncs to send as one, because workers that divide a batch lose most by stale weights.

        Their steps may be shorter than a round trip, and the more they are, the faster they drift apart.
        """
        if not (self.divides_batch and self.activity.step_s):
            return 0.0
        steps = math.ceil(self.client.round_trip_s / self.activity.step_s)
        per_step = min(len(self.ledger.active()), self._capacity)
        return steps * per_step if per_step >= 1 else 0.0

    def _start_sync(self, step: int, fragments: Sequence[Fragment], encoding: str, is_flush: bool = False) -> None:
        pending, parts = [], []
        for f in fragments:
            delta = f.values()
            if f.previous is not None and not is_flush:
                delta.lerp_(f.previous, -lookahead_steps(f.steps) / 2)
            if not bool(all_finite(delta.sub_(f.global_params))):
                self._recover_from_nan("this worker")
                return
            part, residual = encode(f.index, delta, encoding)
            parts.append(part)
            pending.append(PendingPush(f, step, f.steps, residual.neg_().add_(delta), len(part.data)))
        indices = {f.index for f in fragments}
        with atomic(self, self.activity, *self._fragments):
            self._syncs, self._next = self._syncs + 1, []
            self._synced_in = [self._syncs if i in indices else last for i, last in enumerate(self._synced_in)]
            for f in self._fragments:
                f.previous = None
            for f in fragments:
                f.weight, f.steps = 0.0, 0
            self._send(pending, parts, {"held": [sync.steps for sync in pending]})

    def _send(self, pending: Sequence[PendingSync], parts: Sequence[Part], fields: Head) -> None:
        optimizer = self._optimizer
        is_normalized = optimizer is not None and any(is_adam_like(optimizer, g) for g in optimizer.param_groups)
        head = self.activity.report(is_normalized) | fields | self.report()
        head |= {"run_step": self._run_step, "dataset": self.dataset}
        self._pending, self._sent_at = list(pending), self.clock.now()
        self._sent_bytes = sum(len(part.data) for part in parts)
        self._sent_samples, self._unsent_samples = self._unsent_samples, 0.0
        self._number = self.client.send(head, parts, self.view_epoch)

    def _poll(self, seconds: float) -> None:
        """Apply the pending sync, waiting up to ``seconds`` for its commit."""
        started = self.clock.now()
        try:
            view = self.client.poll(self._number, seconds)
        except Conflict as error:
            raise self._keep_adapter(error) from None
        if view.epoch != self.view_epoch:
            self._restart(view)
        elif self._pending and view.committed >= self._number:
            self._apply_sync(view, self.clock.now() - started)
        elif self._pending and started - self._sent_at > self._timeout_s and not self.client.is_unreachable:
            self.notices.stalled(self._timeout_s)

    def _apply_sync(self, view: View, waited_s: float) -> None:
        syncs, moves = self._pending, []
        undo = [backup_tensors([p for sync in syncs for p in sync.fragment.params], self)]
        with atomic(self, *(sync.fragment for sync in syncs), undo=undo):
            for sync in syncs:
                f = sync.fragment
                new = view.state.weights[f.index].to(f.global_params.device)
                moves.append(new - f.global_params)
                f.add_(moves[-1] - sync.sent)
                f.global_params = new
            self._pending = []
        ledger, me = view.state.ledger, self.client.id
        record = ledger.workers.get(me, WorkerRecord())
        group = ledger.active() | {me: record}
        factors, shares, noise = mix(group)
        weights = MixingWeights(record.factor, factors[me] * (1 - shares[me]) / shares[me], noise)
        for sync, moved in zip(syncs, moves):
            cost = {"bytes": sync.size, "waited_ms": waited_s * 1e3 / len(syncs)}
            self._log(sync, planned=1, nonfinite=0, machines=len(group), share=shares[me], **cost)
            self._update_lr_factor(sync, sync.sent, moved, weights)
        self.notices.synced(record, self.peers, self._slowdown())

    def _restart(self, view: View) -> None:
        """Take the weights of a run that the local weights do not belong to."""
        undo = [backup_tensors([p for f in self._fragments for p in f.params], self)]
        with atomic(self, *self._fragments, undo=undo):
            for f, weights in zip(self._fragments, view.state.weights):
                f.global_params, f.weight, f.steps = weights.to(f.global_params.device), 0.0, 0
                f.reset()
            self._pending, self._next, self.view_epoch = [], [], view.epoch
            self._run_step, self._is_in_step, self._number = view.state.ledger.steps, False, 0
            self._sent_samples = self._unsent_samples = 0.0

    def _warn_if_replaced(self) -> None:
        own, self._own = self._own, None
        if own is not None and own.ledger.is_pretrained and own.ledger.id not in self.ledger.ancestors:
            if not all(torch.equal(a, b) for a, b in zip(own.weights, self.client.view.state.weights)):
                self.notices.replaced("the adapter that this worker had loaded", self.ledger)

    def _keep_adapter(self, error: Conflict) -> SyncError:
        """Save the local weights, which would otherwise end with the process."""
        folder = state_home() / "conflicts" / f"{self.ledger.id}-{self.client.id}"
        try:
            write_adapter(self._description, [f.values() for f in self._fragments], folder)
        except OSError as failure:
            return SyncError(f"{error}. This worker's adapter is only in memory: {failure}")
        return SyncError(f"{error}. This worker's adapter was saved to {folder}")

    @outside_autograd
    def flush(self) -> list[int]:
        """Send all local progress and take the global weights, independently of the other workers."""
        self.activity.pause()
        self._poll(self._timeout_s)
        fragments = self._fragments if any(self.held) else []
        # The second pass sends the quantization error of the first.
        for encoding in ["float32"] if self._encoding == "float32" or not fragments else ["int8", "int8"]:
            if not (self._is_waiting or self.client.is_unreachable):
                self._start_sync(self.step + 1, fragments, encoding, is_flush=True)
                self._poll(self._timeout_s)
        if self._is_waiting or self.client.is_unreachable:
            return self._keep_local_weights()
        self._restart(self.client.view)
        return [f.index for f in self._fragments]

    def settle(self) -> None:
        """After the last flush, wait briefly for the deltas of workers that end too, so that all get the same weights.

        A run that has met the plan of a binding experiment is then finished, without waiting for much slower workers.
        """
        if self._is_waiting or self.client.is_unreachable:
            return
        self.client.send({"is_done": True})
        numbers = {peer.worker_index: peer.number for peer in self.peers}
        is_final = self._intent.binding is not None

        def awaited() -> list[WorkerRecord]:
            return [w for w in self.peers if not is_final or 0 < w.step_s <= SLOW * self.activity.step_s]

        def is_settled() -> bool:
            late = (w.number - numbers.get(w.worker_index, 0) for w in awaited() if not w.is_done)
            return self.client.is_unreachable or all(messages > _LAST_MESSAGES for messages in late)

        patience_s = _LEAVE_S + 3 * max((w.period_s + w.round_trip_s for w in awaited()), default=0.0)
        self.clock.wait(is_settled, min(patience_s, self._timeout_s))
        if is_final:
            self._number = self.client.send({"status": "finished"})
        self.flush()

    def _keep_local_weights(self) -> list[int]:
        warn_user(f"{self.client.objects.store} is unreachable, so this worker keeps its local weights")
        return []

    @property
    def _is_waiting(self) -> bool:
        return bool(self._pending) or self.client.view.committed < self._number

    @outside_autograd
    def finish(self) -> None:
        self._poll(0.0)

    def close(self, error: BaseException | None = None) -> None:
        """Leave the run. Steps since the last sync are not sent, and then the run stays unfinished."""
        self.lr_scaler.close()
        self.activity.close()
        is_in_order = error is None and not any(self.held)
        self.client.close("finished" if is_in_order else "failed", min(_LEAVE_S, self._timeout_s))
        if is_in_order and (others := sum(not peer.is_done for peer in self.peers)) and self.step >= 0:
            self.notices.finished_early(self.ledger, others)
        if self._diagnostics is not None:
            self._diagnostics.close()

    def flush_and_close(self) -> None:
        try:
            if any(self.held):
                self.flush()
        except BaseException as error:
            self.close(error)
            raise
        self.close()

    def gather_objects(self, what: str, value: Any) -> list[Any]:
        """Return only this worker's value, because workers do not wait for each other."""
        return [value]

    def state_dict(self) -> dict[str, Any]:
        ledger = self.ledger._replace(steps=self.run_steps, samples=self.run_samples)
        return super().state_dict() | {"run": json.dumps(ledger.to_json())}

    @contextlib.contextmanager
    def resuming(self) -> Iterator[None]:
        """Put back the weights that the model had before it joined, because a state belongs to those."""
        own, epoch = self._own, self.view_epoch
        if own is None or not all(_holds(f, f.global_params) for f in self._fragments):
            yield  # it has trained, or the user has loaded weights since
            return
        self._own = None
        _assign(self._fragments, own.weights)
        try:
            yield
        finally:
            if self.view_epoch == epoch and not self.client.objects.is_closed:  # nothing was resumed
                self._own = own
                _assign(self._fragments, [f.global_params for f in self._fragments])

    def resume(self, state: dict[str, Any]) -> None:
        """Continue at a state's step, with the newer of the model's weights and the run's; see ``joining.py``."""
        step, stored, self._own = state["step"], state.get("run"), None
        ledger = Ledger(UNKNOWN_RUN, steps=step + 1) if stored is None else Ledger.from_json(json.loads(stored))
        self.client.rejoin(self._as_state(ledger))
        self._join("load", ledger)
        if not ledger.is_related(self.ledger) and ledger.steps:
            self.notices.replaced("the checkpoint belongs to no elastic run, so its adapter", self.ledger)
        self._epoch, self.step = state["epoch"] + 1, step


def _is_trained(model: nn.Module) -> bool:
    """Return whether a LoRA adapter has left its usual initialization."""
    return any(bool(p.any()) for name, p in model.named_parameters() if ".lora_B." in name and p.requires_grad)


def _holds(fragment: Fragment, weights: Tensor) -> bool:
    return all(torch.equal(p, w.to(p.dtype)) for p, w in zip(fragment.params, unflatten(weights, fragment.params)))


@outside_autograd
def _assign(fragments: Sequence[Fragment], weights: Sequence[Tensor]) -> None:
    for f, values in zip(fragments, weights):
        torch._foreach_copy_(list(f.params), unflatten(values.to(f.global_params.device), f.params))


def _warn_about_ignored_settings(config: SyncConfig) -> None:
    if config.wire_dtype == "bfloat16":
        warn_user(
            "attach: wire_dtype='bfloat16' is sent as float32 to a coordinator. Use 'int8' or 'int4' to send less"
        )
    if config.nonfinite_limit not in (None, SyncConfig.nonfinite_limit):
        warn_user(f"attach: nonfinite_limit={config.nonfinite_limit} has no effect with a coordinator. Leave it out")
