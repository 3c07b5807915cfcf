"""Overlapped local SGD, in which the ranks are at different steps and a late sync stalls nobody.

A rank applies a sync when it has arrived, and then starts the next. It waits only beyond the lead that ``pacing.py``
allows, or in order to meet the others, as for a flush. While its training stalls, a thread takes part in its place,
with a weight of 0 (``stand_in.py``).
"""

import contextlib
import functools
import logging
import math
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from ..checkpoints.state import State, warn_of_repeated_steps
from ..comm.errors import NonFiniteError, SyncError, format_ranks
from ..comm.waiting import WaitNotice
from ..util.rollback import backup_tensors, uninterrupted
from ..util.tensors import all_finite, outside_autograd
from ..util.warn import warn_user
from .collective import CollectiveSync
from .engine import PendingSync
from .position import Position
from .reports import Status
from .stand_in import StandIn

_log = logging.getLogger(__name__)
_NAN_CHECK_STEPS = 8  # while a sync is late
_LEAD_NOTICE_S = 300.0  # between two messages that this rank waits for the same ranks


class AheadSync(CollectiveSync):
    """Behaves like its base class without overlap, and on a single rank."""

    def __init__(self, *args: Any, **kwargs: Any):
        super().__init__(*args, **kwargs)
        self._noticed_at: dict[tuple[int, ...], float] = {}  # by the slow ranks that the reports showed
        self._is_alone = False
        self._position = Position(self.world_size)
        self._deferred: list[Callable[[], None]] = []  # by the stand-in
        self._stand_in = StandIn(self._answer, self.device)
        if self.runs_ahead:
            self._stand_in.start()

    # ---- Steps -------------------------------------------------------------------------------------------------------

    @outside_autograd
    def before_step(self, step: int) -> None:
        """Apply the sync that has arrived, and start the next if it is due. After an error, the weights are intact."""
        if (ranks := self._background) is None:
            return super().before_step(step)

        with self._present():
            self._pause()
            has_arrived = self._transfer is not None and self._transfer.has_ended()
            if ended := ranks.ended_after(step):  # which also ends the transfer, so ask in this order
                return self._warn_of_training_alone(ended)
            self._keep_up(step, has_arrived)
            ranks.check_failed_before(step)

            if not self._pending and self._pacing.is_due(step):
                self._start_round(step)
            if self._extrapolates:
                self._prepare_lookahead(step)
            self._stand_in.begin_step()

    def after_step(self, step: int, weight: float = 1.0) -> None:
        with self._stand_in.excluded():
            super().after_step(step, weight)
        if self._background is not None:
            self._background.count_steps(step + 1)

    def _pause(self) -> None:
        """Stay near hosts that are always slower. The pause counts as a wait, and not as a part of the step's time."""
        self._pacing.speeds.begin_step(time.monotonic() - self._ranks.waited_s)
        if seconds := self._pacing.speeds.pause_s(self.rank):
            began = time.monotonic()
            time.sleep(seconds)
            self._ranks.waited_s += time.monotonic() - began

    def _warn_of_training_alone(self, ended: Sequence[int]) -> None:
        if not self._is_alone:
            self._is_alone = True
            warn_user(
                f"{format_ranks(ended)} ended without a flush, so rank {self._ranks.me} takes its remaining steps "
                "without syncs. Call close() on all ranks after the last step"
            )

    def _keep_up(self, step: int, has_arrived: bool) -> None:
        """Apply the pending sync if it has arrived, and as many as this rank needs in order to begin ``step``."""
        if math.isnan(self._limit.step_s):
            self._limit.arrived(self._ranks.waited_s)
        if has_arrived:
            self._apply_pending(step)

        while step > self._pacing.last_step:
            if not self._pending:
                self._start_round(step)
            self._notice_lead(step)
            self._apply_pending(step)

        if self._pending and (step - self._pending[0].step) % _NAN_CHECK_STEPS == _NAN_CHECK_STEPS - 1:
            self._undo_if_nonfinite()

    def _notice_lead(self, step: int) -> None:
        """Say for whom this rank waits. The reports may show a slow rank only after the sync that is now late."""
        if self._transfer is None or math.isnan(self._pacing.speeds.longest_step_s):  # the first lead is short
            return
        slowest, late = self._pacing.slowest_step, []
        if self._reports and slowest < self._reports[self.rank].step - self._pacing.span:
            late = [name for name, report in zip(self._ranks.names, self._reports) if report.step == slowest]

        if time.monotonic() < self._noticed_at.get(tuple(late), -math.inf) + _LEAD_NOTICE_S:
            return
        self._noticed_at[()] = self._noticed_at[tuple(late)] = time.monotonic()

        late = late or self._transfer.late_ranks()
        whom = ", ".join(map(self._ranks.label, late)) or "the network"
        _log.warning("rank %d is %d steps ahead, and waits for %s", self._ranks.me, step - slowest, whom)

    def _undo_if_nonfinite(self) -> None:
        """Roll back without waiting for a late sync, because all steps until then would be lost."""
        if not all_finite(self._fragments[0].values()):
            self._roll_back()

    def _prepare_lookahead(self, step: int) -> None:
        for f in self._fragments:
            f.previous = None
        if self._pacing.is_due(step + 1):
            may_be_larger = self._surplus or any(sync.step < step for sync in self._pending)
            self._keep_for_lookahead(self._fragments if may_be_larger else self._scheduled(self._round))

    # ---- While training stalls ---------------------------------------------------------------------------------------

    @outside_autograd
    def _answer(self) -> bool:
        """Apply a sync and start an empty one, in the stand-in's thread. Return False once no rank has new steps."""
        if self._background is None or self._ranks.broken is not None or not self._has_steps:
            return False
        if self._transfer is not None and not self._transfer.has_ended():
            return True
        if self._background.has_departures:  # which the training thread must judge
            return False

        self._is_absent = True
        try:
            self._apply_pending(self.step + 1)
            is_wanted = any(report.steps and report.status == Status.TRAINING for report in self._reports)
            if not (is_wanted and self._can_start_absent()):
                return False
            self._start_round(self.step + 1)
            return True
        finally:
            self._is_absent = False

    def _can_start_absent(self) -> bool:
        return True

    def _when_present(self, change: Callable[[], None]) -> None:
        if self._is_absent:
            self._deferred.append(change)
        else:
            change()

    @contextlib.contextmanager
    def _present(self) -> Iterator[None]:
        """Take over from the stand-in until the next step, and make the changes that it has deferred."""
        with self._stand_in.excluded():
            self._stand_in.rest()
            self._make_deferred_changes()
            self._ranks.check_usable()
            yield

    def _make_deferred_changes(self) -> None:
        while self._deferred:
            with uninterrupted():
                self._deferred.pop(0)()

    def _log(self, sync: PendingSync, **fields: Any) -> None:
        summary = PendingSync(sync.fragment, sync.step, sync.steps)  # without the payload's memory
        self._when_present(functools.partial(super()._log, summary, **fields))

    # ---- Waiting for the other ranks ---------------------------------------------------------------------------------

    def _meet(self, status: Status, what: str) -> None:
        """Answer syncs until all ranks have at least this status. None is pending afterwards.

        Args:
            what: Completes "in order to ...".
        """
        least = min(status, Status.FLUSHING)  # a rank that closes takes part in the flushes of the others

        def late_ranks() -> list[int]:
            return [name for name, report in zip(self._ranks.names, self._reports) if report.status < least]

        step, notice = self.step + 1, WaitNotice(self._ranks.me, what, late_ranks)
        for f in self._fragments:
            f.previous = None  # no further step would correct an extrapolation
        self._status = status
        try:
            self._apply_pending(step)
            while True:
                self._start_round(step)
                self._apply_pending(step)
                if not late_ranks():
                    return
                notice.log_if_due()
        finally:
            self._status = Status.TRAINING

    def idle_seconds(self, step_s: float) -> float:
        """Return how long a step without data should take, so that this rank stays near those that have some.

        Args:
            step_s: The expected time of their steps.
        """
        lead = self.step - self._pacing.leading_step
        seconds = self._pacing.step_s if self._pacing.step_s > 0 else step_s
        return 0.0 if lead < 0 or not self.runs_ahead else seconds * (1 if lead < self._pacing.span else 2)

    @outside_autograd
    def finish(self) -> None:
        with self._present():
            if self.runs_ahead:
                self._meet(Status.FINISHING, "finish the syncs")

    @outside_autograd
    def flush(self) -> list[int]:
        with self._present():
            if not self.runs_ahead:
                return super().flush()
            self._meet(Status.FLUSHING, "flush")  # even without steps of its own, because the others may have some
            return self._flush_together()

    def _flush_together(self) -> list[int]:
        """Complete a flush after all ranks have met, and return the fragments that changed."""
        steps = [report.step for report in self._reports]
        if not self._position.has_advanced(steps):
            self._begin_flush()
            self._end_flush()
            return []

        with uninterrupted():
            self.step = max(steps) - 1  # a rank with fewer steps counts as having had no data in the others
            self._position.flush(steps)
        self._send_everything()
        return [f.index for f in self._fragments]

    @outside_autograd
    def flush_and_close(self) -> None:
        """Answer the other ranks' syncs and flushes until all of them have ended, and close with their weights."""
        if (ranks := self._background) is None:
            return super().flush_and_close()
        try:
            with self._present():
                ranks.closing(self.step + 1, is_idle=not self._has_steps)
                while self._has_steps or self._pending or ranks.others_train_on():
                    self._meet(Status.CLOSING, "close")
                    is_last = all(report.status == Status.CLOSING for report in self._reports)
                    self._flush_together()
                    if is_last:
                        break
                    ranks.closing(self.step + 1, is_idle=True)
        except BaseException as error:
            self.close(error)
            raise
        self.close()

    def close(self, error: BaseException | None = None) -> None:
        self._stand_in.close()
        super().close(error)

    def state_dict(self) -> State:
        """Store the last step count that no rank has yet to reach, and whose steps are all in this rank's weights."""
        state = super().state_dict()
        steps = leading = self.step + 1
        if self._ranks.broken is not None:  # the weights lack the last deltas of the other ranks
            steps, leading = self.synchronized_steps, max(leading, self._pacing.leading_step)

        steps = max(steps - self._position.missed_steps, self._position.first_step)
        return state if steps == leading else state | {"step": steps - 1, "leading_step": leading - 1}

    @outside_autograd
    def resume(self, state: State) -> None:
        with contextlib.suppress(NonFiniteError, SyncError), self._stand_in.excluded():
            self._stand_in.rest()
        self._deferred = []
        is_connected = self.runs_ahead and self._ranks.broken is None
        if is_connected and any(self.gather_objects("load a state", self._has_steps)):
            self._drop_syncs()
        super().resume(state)
        self._position = Position(self.world_size, self.step + 1)

        if (leading := state.get("leading_step", self.step)) > self.step:
            warn_of_repeated_steps(leading + 1, self.step + 1)

    def _drop_syncs(self) -> None:
        """Complete the syncs that any rank has started, without changing the weights that were loaded."""
        restore = backup_tensors([p for f in self._fragments for p in f.params], self)
        for sync in self._pending:
            sync.is_undone = True
        self._nonfinite_steps = [[0] * self.world_size for _ in self._fragments]
        try:
            self._meet(Status.FINISHING, "load a state")
        finally:
            restore()
