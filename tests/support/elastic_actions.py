"""Seeded schedules of a user's actions and of faults, on ``finetune`` in simulated time: no training may be lost or mixed up.

Two experiments share one address, and each has three machines. The user starts, interrupts, extends and overwrites them, adds
and drops the coordinator, and sets wrong clocks, while the faults of ``elastic-schedules`` strike. The gradients are constant
and reach only the experiment's own column of each ``lora_B``, so an adapter shows whose it is and how many steps it has had.
The held-out loss falls with those steps. Some schedules keep the best checkpoint, and in some a third machine stands by.
"""

from __future__ import annotations

import contextlib
import signal
import tempfile
import warnings
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import transformers
from safetensors.torch import load_file
from tokenizers import Tokenizer, models, pre_tokenizers

from support.elastic_schedules import FAULTS, inject
from support.simulated import Process, World
from tsugi_kpool import FinetuneConfig, FinetuneError, FinetuneResult, attachment, finetune
from tsugi_kpool.finetuning import console, folder, run
from tsugi_kpool.finetuning.training import loop
from tsugi_kpool.finetuning.training.parallel.timing import PassTimer
from tsugi_kpool.finetuning.training.trainer import AdapterTrainer
from tsugi_kpool.hf_trainer.shared_run import run_step_of
from tsugi_kpool.sync.coordinator import worker

ROWS, STEPS, RATE = 400, 30, 1e-3
ACTIONS = (
    "add a machine",
    "another experiment",
    "overwrite",
    "extend",
    "drop the coordinator",
    "wrong clock",
    "interrupt",
)
#: What a worker may be told instead of training.
REFUSALS = "rejected this worker: it ", "has started this experiment again"


@dataclass(eq=False)
class Launch:
    """One call of ``finetune``."""

    experiment: int
    out: Path
    steps: int
    overwrite: bool
    process: Process
    row_s: float
    must_stop: bool = False
    outcome: str | None = None
    #: The run's step at the beginning of each of its own.
    began_at: list[int] = field(default_factory=list)
    #: The rows of each of those steps.
    sizes: list[int] = field(default_factory=list)
    trainer: Any = None
    result: FinetuneResult | None = None


def write_model(path: Path) -> None:
    tokenizer = Tokenizer(
        models.WordLevel({word: i for i, word in enumerate(["</s>", *map(str, range(ROWS))])}, "</s>")
    )
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="</s>").save_pretrained(path)
    sizes = dict(vocab_size=ROWS + 1, hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=1)
    transformers.LlamaForCausalLM(transformers.LlamaConfig(eos_token_id=0, **sizes)).save_pretrained(path)


class Schedule:
    def __init__(self, seed: int, root: Path, options: dict[str, Any]):
        self.options = options
        self.world, self.root = World(seed, embedded=bool(seed % 2), latency_s=0.02), root
        self.launches: list[Launch] = []
        self.planned, self.rows = [STEPS, STEPS], [set[int](), set[int]()]
        self.saved: dict[Path, int] = {}  # the step of each folder's checkpoint

    @property
    def live(self) -> list[Launch]:
        return [each for each in self.launches if each.outcome is None]

    @property
    def current(self) -> Launch:
        return next(each for each in self.live if each.process is self.world.current.process)

    def start(
        self, experiment: int, machine: int, is_elastic: bool = True, overwrite: bool = False, row_s: float = 0.0
    ) -> Launch | None:
        out, row_s = self.root / f"{experiment}-{machine}", row_s or 0.05 * (1 + machine)
        if any(each.out == out for each in self.live):
            return None
        launch = Launch(experiment, out, self.planned[experiment], overwrite, Process(self.world), row_s)
        rows = [{"text": f"{experiment} {row}"} for row in range(ROWS)]
        options: dict[str, Any] = dict(max_steps=launch.steps, learning_rate=RATE, lr_scheduler_type="constant")
        options |= dict(eval_fraction=0, save_steps=10, dtype="float32", use_cpu=True, lora_r=2, overwrite=overwrite)
        options |= self.options
        address = f"simulated:1#{'0' * 32}" if is_elastic else None

        def work() -> None:
            outcome = "killed"
            try:
                config = FinetuneConfig(str(self.root / "model"), rows, out, coordinator=address, **options)
                launch.result = finetune(config)
                outcome = "finished"
            except KeyboardInterrupt:
                outcome = "interrupted"
            except FinetuneError as error:
                assert any(words in str(error) for words in REFUSALS), error
                outcome = "refused"
            finally:
                launch.outcome = outcome
                self.check(launch)

        self.launches.append(launch)
        launch.process.spawn(work)
        self.world.sleep(0.01)
        return launch

    def step(self, trainer: Any, inputs: dict[str, list[int]]) -> torch.Tensor:
        """Stand in for the forward and backward passes."""
        launch = self.current
        launch.trainer = trainer
        trainer.signals.received = signal.SIGINT * launch.must_stop
        if not inputs["indexes"]:
            return torch.zeros(())

        launch.began_at.append(trainer.run_step())
        launch.sizes.append(len(inputs["indexes"]))
        self.world.sleep(launch.row_s * len(inputs["indexes"]))
        self.rows[launch.experiment].update(inputs["indexes"])
        for name, p in trainer.model.named_parameters():
            if "lora_B" in name:
                p.grad = torch.zeros_like(p).index_fill_(1, torch.tensor(launch.experiment), -1.0)
        trainer.signals.received = signal.SIGINT * launch.must_stop
        return torch.ones(())

    def check(self, launch: Launch) -> None:
        def steps_in(path: Path) -> float:
            columns = torch.cat([v for k, v in load_file(path / "adapter_model.safetensors").items() if "lora_B" in k])
            assert columns[:, 1 - launch.experiment].abs().max() < RATE / 2, f"{path} has the other experiment's steps"
            return float(columns[:, launch.experiment].mean()) / RATE

        (checkpoint, _), step = folder.last_checkpoint(launch.out), 0
        if checkpoint is not None:
            step = run_step_of(transformers.TrainerState.load_from_json(str(checkpoint / "trainer_state.json")))
            assert steps_in(checkpoint) > 0.7 * step - 4, f"{checkpoint} of step {step} has {steps_in(checkpoint):.1f}"
        assert launch.overwrite or step >= self.saved.get(launch.out, 0), f"{launch.out} went back to step {step}"
        self.saved[launch.out] = step
        if launch.outcome == "finished":
            size = self.options.get("global_batch_size", 8)
            assert step >= launch.steps, f"{launch.out} ended at step {step} of {launch.steps}"
            assert steps_in(launch.out) > 0.7 * launch.steps, f"{launch.out} has {steps_in(launch.out):.1f} steps"
            assert len(self.rows[launch.experiment]) >= min(size * launch.steps, ROWS), "rows were left out"

    def act(self, action: str, experiment: int) -> int:
        """Do something to an experiment, and return the one that the user then works on."""
        draw, machine = self.world.random, self.world.random.randrange(3)
        if action in ("overwrite", "extend", "another experiment", "drop the coordinator") and draw.random() < 0.7:
            self.stop(self.live)
        if action == "interrupt":
            self.stop(draw.sample(self.live, min(len(self.live), draw.randint(1, 2))))
        elif action in FAULTS and action != "start":
            if self.live or action not in ("kill", "pause", "long pause"):
                inject(self.world, action, [each.process for each in self.live])
        else:
            experiment ^= action == "another experiment"
            self.planned[experiment] += 10 * (action == "extend")
            is_alone = not self.live
            launch = self.start(experiment, machine, action != "drop the coordinator", action == "overwrite")
            if launch is not None and action == "wrong clock":
                launch.process.skew = draw.choice([-86400, 86400])
            if launch is not None and launch.overwrite and is_alone:
                self.wait(lambda: launch.began_at or launch.outcome)
                assert launch.began_at[:1] == [0], f"--overwrite began at step {launch.began_at[:1]}"
        return experiment

    def stop(self, launches: list[Launch]) -> None:
        for launch in launches:
            launch.must_stop = True
            if launch.trainer is not None:  # it may stand by, and take no step
                launch.trainer.signals.received = signal.SIGINT
        self.wait(lambda: all(launch.outcome for launch in launches))

    def wait(self, is_done: Any) -> None:
        deadline = self.world.now + 300
        while not is_done():
            assert not self.world.errors, self.world.errors
            assert self.world.now < deadline, f"{[each.out.name for each in self.live]} hang"
            self.world.sleep(0.25)


def _held_out_loss(trainer: Any, _: object) -> float:
    return -sum(float(p.detach().sum()) for name, p in trainer.model.named_parameters() if "lora_B" in name)


@contextlib.contextmanager
def simulated(seed: int, **options: Any) -> Iterator[Schedule]:
    """Run ``finetune`` with these further options in simulated time: on a coordinator for odd seeds, else on a bucket."""
    with contextlib.ExitStack() as stack:
        schedule = Schedule(seed, Path(stack.enter_context(tempfile.TemporaryDirectory())), options)
        world = schedule.world
        for owner, name, value in [
            (worker, "Clock", lambda: world.current.process),
            (attachment, "_coordinator_address", lambda *_: world.current.process.address),
            (AdapterTrainer, "training_step", lambda trainer, _, inputs, *more: schedule.step(trainer, inputs)),
            (AdapterTrainer, "mean_loss", _held_out_loss),
            (PassTimer, "time_rows", lambda _, count: count * schedule.current.row_s),
            (run, "Reporter", mock.Mock()),
            (loop, "rehearsal_for", lambda *_: None),
            # These change the state of the process, which the simulated ones share.
            (run, "fast_matmuls", contextlib.nullcontext),
            (console.Console, "capturing", lambda _: contextlib.nullcontext()),
        ]:
            stack.enter_context(mock.patch.object(owner, name, value))
        stack.enter_context(mock.patch("gc.collect"))
        stack.enter_context(warnings.catch_warnings())
        warnings.simplefilter("ignore")
        write_model(schedule.root / "model")
        with world.running():
            yield schedule


def run_schedule(seed: int, actions: int = 8) -> Counter[str]:
    """Run one schedule. Return what happened, or raise."""
    options: dict[str, Any] = {"goal": "memorize"} if seed % 3 == 1 else {}
    if seed % 4 >= 2:
        options |= {"keep_best": True, "eval_data": [{"text": "2 1"}]}

    with simulated(seed, **options) as schedule:
        world, happened, experiment = schedule.world, Counter[str](), 0
        schedule.start(0, 0)
        for _ in range(actions):
            world.sleep(world.random.uniform(0, 4))
            action = world.random.choice(ACTIONS if world.random.random() < 0.7 else FAULTS)
            experiment = schedule.act(action, experiment)
            happened[action] += 1
        schedule.wait(lambda: not schedule.live)
        world.sleep(30)

        # Every machine must get its experiment's result.
        for out in sorted({each.out for each in schedule.launches}):
            launch = schedule.start(*map(int, out.name.split("-")))
            schedule.wait(lambda launch=launch: launch.outcome)
            assert launch.outcome == "finished" or world.errors, f"{out.name} was {launch.outcome} at an idle address"
    return happened + Counter(launch.outcome for launch in schedule.launches)
