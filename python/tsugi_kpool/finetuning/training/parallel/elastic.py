"""Train as one of several ranks or workers, or take the result of an elastic run that finished without this worker."""

import dataclasses
import math
from collections import deque
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from transformers import TrainerControl, TrainerState, TrainingArguments

from ....attachment import Coordinator, find_coordinator
from ....comm.errors import SyncError
from ....data import DataError
from ....hf_trainer.callback import SyncCallback
from ....runlog.address import parse_address
from ....runlog.calibration import StoredCalibration
from ....runlog.joining import Intent
from ....runlog.ledger import Ledger
from ....runlog.reader import experiments_at, store_calibration
from ....sync.collective import CollectiveSync
from ....sync.config import SyncConfig
from ....sync.coordinator.leases import LeaseDivision
from ....sync.coordinator.worker import CoordinatorSync
from ....sync.division import Division, RankDivision
from ....sync.growth import Limits
from ....sync.handle import Sync
from ...config import FinetuneConfig
from ...console import Console
from ...dataset import Examples
from ...errors import FinetuneError
from ...folder import note_run, noted_run
from ...models.source import SINGLE_SPACE
from ...planning.plan import Plan
from ...planning.prompts import template_with
from ...planning.steps import LEAST_GROWN_STEPS

#: Within these limits, local SGD stays close to one process. See ``python -m benches workers``.
TO_GENERALIZE = Limits(steps=LEAST_GROWN_STEPS, rows=2)
_WITH_FIXED_BATCH = TO_GENERALIZE._replace(steps=math.inf)


class Complete(Exception):
    """The run has met its plan already, and the model has its result."""


def is_elastic(config: FinetuneConfig) -> bool:
    """Return whether the config or the environment names a coordinator. Raises FinetuneError for a bad address."""
    if (found := find_coordinator(config.coordinator or None)) is not None:
        try:
            parse_address(found.text, "--coordinator" if config.coordinator else found.source)
        except (ValueError, OSError) as error:
            raise FinetuneError(str(error)) from None
    return found is not None


def earlier_classifier_format(plan: Plan) -> int | None:
    """Return the format of an earlier release, if a new worker's coordinator has its run of this classifier."""
    config, own = plan.config, plan.settings
    if config.overwrite or plan.is_resumed or "--problem-type" not in own or not is_elastic(config):
        return None

    shared = {name: own[name] for name in ("chat template", "--learning-rate", "--lora-r", "--seed")}
    runs = [each.settings for each in experiments_at(config.coordinator) if shared.items() <= each.settings.items()]
    if not runs or _classifier_format(runs[-1]) == own["--run-format"]:
        return None

    digests = own["data"], _digest_in_format_4(plan.given)
    stored = next((_classifier_format(each) for each in reversed(runs) if each.get("data") in digests), None)
    can_continue = (4,) if config.problem_type else (3, 4)  # format 3 has no --problem-type
    return stored if stored in can_continue and stored != own["--run-format"] else None


def earlier_prompts(plan: Plan) -> Mapping[str, object] | None:
    """Return the settings of a run at a new worker's coordinator, if only its prompts differ from this plan's."""
    config, own = plan.config, plan.settings
    may_differ = "--thinking" in own or SINGLE_SPACE in own or plan.source.gguf is not None
    if config.overwrite or plan.is_resumed or not may_differ or not is_elastic(config):
        return None

    shared = {name: own[name] for name in ("data", "--learning-rate", "--lora-r", "--seed")}
    runs = [each.settings for each in experiments_at(config.coordinator) if shared.items() <= each.settings.items()]
    of_prompts = ("chat template", "--thinking", SINGLE_SPACE, "pre-tokenizer")
    runs = [each for each in runs if template_with(each.get("chat template"), plan.source)]
    if runs and any(runs[-1].get(name) != own.get(name) for name in of_prompts):
        return runs[-1]
    return None


def _classifier_format(settings: Mapping[str, Any]) -> int:
    """Classifiers record their format from format 4 on."""
    return settings["--run-format"] if "--problem-type" in settings else 3


def _digest_in_format_4(given: FinetuneConfig) -> str | None:
    """That format and the one before it hash the answers as they are written."""
    config = dataclasses.replace(given, run_format=4)
    try:
        return Examples(given.data, given.dataset_train_split, config, Console(False)).digest
    except DataError:
        return None


def sync_config(config: FinetuneConfig, given: SyncConfig | None) -> SyncConfig:
    if not isinstance(given, SyncConfig | None):
        raise TypeError(f"sync is {given!r}, expected a SyncConfig or None")
    flags = {name: getattr(config, name) for name in ("compression", "max_mbit_s", "diagnostics_dir")}
    return dataclasses.replace(given or SyncConfig(), **{name: value for name, value in flags.items() if value})


def limits_of(config: FinetuneConfig) -> Limits:
    """Facts need their number of steps, so their batch never grows."""
    is_fixed = config.global_batch_size or config.max_steps or config.memorizes
    return _WITH_FIXED_BATCH if is_fixed else TO_GENERALIZE


class Synchronized(SyncCallback):
    """Reports through the console, notes an elastic run in the output folder, and does not flush for an evaluation."""

    def __init__(
        self,
        config: FinetuneConfig,
        sync: SyncConfig,
        experiment: dict[str, Any],
        files: dict[str, str],
        owns_folder: bool,
        console: Console,
    ):
        super().__init__(sync, flush_on_evaluate=False, coordinator=config.coordinator or None, balance_batches=True)
        self.global_batch = not config.per_device_train_batch_size
        self.experiment, self.overwrite = experiment if is_elastic(config) else None, config.overwrite
        self._console, self._out, self._files = console, Path(config.out), files
        self._address, self._limits = config.coordinator, limits_of(config)
        self._names: list[str] = []  # of the other workers
        self._has_announced_standby = False
        #: Returns whether the user has asked this process to stop.
        self.must_stop: Callable[[], bool] = lambda: False
        #: Returns the seconds of a step on this many rows, without taking it, or 0 if they are unknown.
        self.time_rows: Callable[[int], float] = lambda rows: 0.0
        #: The throughput of each worker of this job, by its first rank.
        self._throughputs = {0: 1.0}
        self._gets_rows = True
        self._owns_folder = owns_folder
        #: The state after the last step that all workers have received, and those after it.
        self._states: deque[TrainerState] = deque()
        self._synchronized_step = 0
        self._step_offset = 0  # of the state's steps from the handle's
        #: The ledger of an elastic run, once its store holds the result.
        self._result: Ledger | None = None

    def use_workers(self, throughputs: dict[int, float]) -> None:
        """Give rows only to these ranks."""
        self._throughputs = throughputs

    def synchronized_state(self) -> TrainerState | None:
        """Return the last state whose rows all ranks have in their weights, or None if that is the one of the start."""
        if not self._states or self._states[0].global_step > self._synchronized_step:
            return None
        state = self._states[0]
        history = [entry for entry in state.log_history if entry["step"] <= state.global_step]
        return dataclasses.replace(state, log_history=history)

    def _remember(self, state: TrainerState) -> None:
        if self.pool is not None and self.worker is None:  # an elastic run has its log
            self._states.append(dataclasses.replace(state, stateful_callbacks=dict(state.stateful_callbacks)))
            self._step_offset = state.global_step - self.pool.current_step
            self._forget_synchronized()

    def _forget_synchronized(self) -> None:
        if isinstance(self.pool, Sync) and isinstance(engine := self.pool.engine, CollectiveSync):
            self._synchronized_step = engine.synchronized_steps + self._step_offset
        while len(self._states) > 1 and self._states[1].global_step <= self._synchronized_step:
            self._states.popleft()

    def abort(self, error: BaseException) -> None:
        self._forget_synchronized()  # a rank that was ahead has received syncs since its last step
        super().abort(error)

    @property
    def _division(self) -> Division | None:
        return self.shared_run.division if self.shared_run else None

    @property
    def worker(self) -> CoordinatorSync | None:
        return self.pool.worker if isinstance(self.pool, Sync) else None

    @property
    def workers(self) -> int:
        """The number of processes that train now."""
        if (worker := self.worker) is not None:
            peers = [] if worker.client.is_unreachable else worker.peers
            return sum(not peer.stands_by for peer in peers) + (not self.stands_by)
        if isinstance(division := self._division, RankDivision):
            return len(division.training_ranks)
        return 1 if self.pool is None else self.pool.world_size

    @property
    def stands_by(self) -> bool:
        return self._division is not None and self._division.stands_by

    @property
    def has_earlier_plan(self) -> bool:
        """Whether this worker has joined a run of a release that trained on the rows as they are."""
        experiment = self.worker.client.experiment if self.worker is not None else None
        return experiment is not None and "--goal" not in experiment.settings

    @property
    def is_slow(self) -> bool:
        """Whether another worker is so much faster that this one should not spend its time on evaluations."""
        division = self._division
        return isinstance(division, LeaseDivision) and division.engine.world_size == 1 and division.is_slow

    def _stop_waiting(self, *_: object) -> None:
        """The steps of ``AdapterTrainer`` have none of ``Trainer``'s collectives. See ``ahead.py`` for their own."""

    def _intent(
        self, args: TrainingArguments, state: TrainerState, loader: Any, at: Coordinator | None
    ) -> Intent | None:
        intent = super()._intent(args, state, loader, at)
        return intent and intent._replace(files=self._files)

    def on_train_begin(self, args: TrainingArguments, state: TrainerState, *_: Any, **kwargs: Any) -> None:
        self.run_id = noted_run(self._out)[0] if self.experiment is not None else None
        super().on_train_begin(args, state, **kwargs)
        if (division := self._division) is not None and self.global_batch:
            division.growth.restrict(self._limits)
            self._gets_rows = args.process_index in self._throughputs
            if isinstance(division, RankDivision):
                division.use_ranks(self._throughputs)
            elif isinstance(division, LeaseDivision) and not self._gets_rows:
                division.stand_by_always()
        if self.pool is not None and (worker := self.worker) is not None and self.shared_run is not None:
            self._names = sorted(peer.name for peer in worker.peers)
            if self._owns_folder:
                note_run(self._out, worker.ledger.id)
            if self.shared_run.step >= state.max_steps:
                self.pool.flush()
                self.shared_run.settle()
                self.shared_run.record(state)
                raise Complete
            self._review_standby()

    def on_step_begin(self, args: TrainingArguments, state: TrainerState, *_: Any, **kwargs: Any) -> None:
        super().on_step_begin(args, state, **kwargs)
        if (worker := self.worker) is not None and not worker.client.has_result:
            before, self._names = set(self._names), sorted(peer.name for peer in worker.peers)
            news = [f"{name} joined" for name in self._names if name not in before]
            if news := news + [f"{name} left" for name in sorted(before.difference(self._names))]:
                self._console.say("workers", f"{', '.join(news)}; {self.workers} now train")

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        if self.shared_run is not None and self.global_batch:
            self.shared_run.stand_by(self._review_standby, self.must_stop)
        super().on_step_end(args, state, control, **kwargs)
        self._remember(state)

    def _review_standby(self) -> None:
        if self.pool is None or not self._gets_rows or not isinstance(division := self._division, LeaseDivision):
            return
        division.review_standby(self.pool.flush, self.time_rows)
        if division.stands_by == self._has_announced_standby:
            return

        self._has_announced_standby = division.stands_by
        standby = (
            f"this worker stands by until another one leaves, because more than {division.growth.useful_workers} would "
            "give a worse model at this batch size. A larger --global-batch-size uses more"
        )
        self._console.say("workers", standby if division.stands_by else "this worker trains again")

    def save_state(self, args: TrainingArguments, state: TrainerState) -> None:
        """Write this rank's synchronization state into a checkpoint, before the checkpoint is complete."""
        super().on_save(args, state)

    def on_save(self, *_: object, **__: object) -> None:
        """``AdapterTrainer`` has called :meth:`save_state`."""

    def on_train_end(self, args: TrainingArguments, state: TrainerState, *_: Any, **kwargs: Any) -> None:
        worker = self.worker
        self.is_interrupted = self.shared_run is not None and self.shared_run.step < state.max_steps
        super().on_train_end(args, state, **kwargs)
        if worker is not None and worker.client.has_result:
            self._result = worker.ledger
            if self._owns_folder:
                note_run(self._out, worker.ledger.id, state.max_steps)
        elif worker is not None and not self.is_interrupted and args.should_save:
            self._console.warn("the run does not have this result yet. Repeat the command to send it")

    def share_calibration(self, divisors: dict[str, float], files: dict[str, str]) -> None:
        """Store it beside the result of an elastic run. All workers fit the same one."""
        if self._result is None:
            return
        try:
            store_calibration(self._address, self._result.id, StoredCalibration(self._result.steps, divisors, files))
        except (SyncError, OSError) as error:
            self._console.warn(f"`pull` will give the model without its calibration: {error}. Repeat the command")

    def show_summary(self, summary: str) -> None:
        if self.pool is not None and self.pool.current_step and (self.pool.world_size > 1 or self.experiment):
            lines = summary.splitlines()[2:]  # without its own steps
            self._console.say("sync", "\n".join(line.strip() for line in lines))
