"""Choose the mode of a run. With several ranks, this measures them and their link, and gives each its role."""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from transformers import TrainerCallback, TrainerState

from ....comm.job import all_ranks, from_all_ranks
from ....hf_trainer.local_steps import hint_of_steering, steering_callback
from ....hf_trainer.shared_run import has_shared_progress
from ...console import Console
from .ahead import RunningAhead
from .data_parallel import ExactSteps, SingleRank, broadcast_adapter, check_base_models
from .ddp import DDP
from .elastic import Synchronized
from .local_sgd import Elastic, LocalSGD
from .mode import Mode, Role, Workload
from .sync_method import Method, describe, measure_job, required_method, takes_exact_steps
from .sync_plan import Job, SyncPlan, choose_plan, steps_per_exchange, throughput_of
from .timing import PassTimer

#: Logging may take 1% of the time, in which the ranks need three exchanges.
_LOGGING_SHARE = 0.01 / 3
#: The votes on a checkpoint run in the background.
_VOTING_SHARE = 0.5


@dataclass(frozen=True)
class ModeChoice:
    workload: Workload
    sync: Synchronized
    timer: PassTimer
    #: Those of the user.
    callbacks: Sequence[TrainerCallback]
    console: Console

    def choose(self, requested: Method | None, checkpoint: Path | None, state: TrainerState) -> Mode:
        """Return the mode that continues from ``checkpoint``, which has this ``state``. All ranks must call it."""
        workload, sync = self.workload, self.sync
        if workload.args.world_size > 1:
            check_base_models(workload.model, workload.config)
            broadcast_adapter(workload.model)
            return self._for_several_ranks(required_method(requested, checkpoint))

        if sync.experiment is not None:
            return Elastic(workload, Role(), sync)
        if has_shared_progress(state) or sync.config.diagnostics_dir is not None:
            return LocalSGD(workload, Role(), sync)
        return Mode(workload, Role())

    def _for_several_ranks(self, method: Method | None) -> Mode:
        workload, sync = self.workload, self.sync
        job = self._measure(method)
        plan = choose_plan(job)
        self.console.say("ranks", describe(job, plan, method, memorizes=workload.config.memorizes))
        workload.args.logging_steps = max(workload.args.logging_steps, steps_per_exchange(job, plan, _LOGGING_SHARE))

        if takes_exact_steps(plan, method):
            return DDP(workload, self._role(job, plan, stepping_ranks=plan.workers[0]))

        role = self._role(job, plan, stepping_ranks=[worker[0] for worker in plan.workers])
        sync.use_workers({worker[0]: throughput_of(job, worker) for worker in plan.workers})
        if sync.experiment is not None:
            return Elastic(workload, role, sync)
        if sync.config.overlap and not self._must_share_logs():
            return RunningAhead(workload, role, sync, job, plan)
        return LocalSGD(workload, role, sync)

    def _measure(self, method: Method | None) -> Job:
        workload = self.workload
        ranks = workload.args.world_size
        rows = workload.step_size

        timed_rows = max(rows // ranks, min(rows, 4), 2)
        is_one_host = os.environ.get("LOCAL_WORLD_SIZE") == str(ranks)
        speed = self.timer.speed(timed_rows, is_relative=is_one_host or method is not None)
        return measure_job(workload.config, method, workload.model, speed, workload.rows.lengths, rows, workload.steps)

    def _role(self, job: Job, plan: SyncPlan, stepping_ranks: Sequence[int]) -> Role:
        workload = self.workload
        rank = workload.args.process_index

        worker: ExactSteps | SingleRank = SingleRank(job.speeds[rank])
        if group := all_ranks().own_part(plan.workers):
            worker = ExactSteps(workload.model, group, job.speeds, float(workload.rows.lengths.mean()))

        is_in_worker = any(rank in ranks for ranks in plan.workers)
        return Role(worker, is_in_worker, stepping_ranks, steps_per_exchange(job, plan, _VOTING_SHARE))

    def _must_share_logs(self) -> bool:
        """Return whether a callback on any rank keeps the ranks from running ahead, and say so."""
        names = from_all_ranks("compare the callbacks", steering_callback(self.callbacks))
        if name := next(filter(None, names), None):
            hint_of_steering(self.workload.args.process_index, name)
        return name is not None
