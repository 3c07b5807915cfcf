"""However a run is stopped, and wherever its ranks are then, the resumed run trains every row that is left.

Rank 0 is at step ``LEADING`` when something happens. Rank 1 is there too, or has stalled at step ``BEHIND``, or has no
data beyond that step.
"""

import contextlib
import json
import os
import signal
import warnings
from unittest import mock

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from torch import nn
from torch.utils.data import DataLoader
from transformers import Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_jit_checkpoint import JITCheckpointCallback
from transformers.trainer_utils import get_last_checkpoint

from support.causal_models import save_model, tiny_model
from support.sines import trained
from support.stalls import reach, stall_until
from support.sync_worker import launch
from tsugi_kpool import FinetuneError, KPoolLoraConfig, SyncCallback, SyncError, attach, finetune
from tsugi_kpool.finetuning.training import report, trainer
from tsugi_kpool.finetuning.training.parallel import sync_method, timing
from tsugi_kpool.sync import division
from tsugi_kpool.sync.position import Position

STEPS, LEADING, BEHIND = 30, 20, 10
SIDEBAND = dict(aggregation_mode="buffer_convergence", sideband_enabled=True, sideband_addr="tcp://127.0.0.1:0")


class Scene:
    """What happens to one rank in one run. ``way`` is None in the run that resumes."""

    def __init__(self, rank, folder, way, ranks):
        self.rank, self.folder, self.way, self.ranks = rank, folder, way, ranks
        self.own_rows = rows_of(rank, ranks)
        os.environ.update(RANK=str(rank), WORLD_SIZE=str(torch.distributed.get_world_size()))
        os.environ.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="1", MASTER_ADDR="127.0.0.1")

    def note(self, rows):
        with (self.folder / f"rows{self.rank}").open("a") as file:
            file.writelines(f"{row}\n" for row in rows)

    def after_step(self, steps):
        """Return whether this rank asks for a checkpoint now, unless it fails."""
        if self.way == "callback" and steps == STEPS - 1:  # on a busy machine, rank 0's request may come too late
            return True

        is_behind = self.rank == 1 and self.ranks != "equal"
        if self.way is None or steps != (BEHIND if is_behind else LEADING):
            return False

        reach(self.folder, self.rank, 0)
        if is_behind and self.ranks == "slow":
            stall_until(self.folder, [0], 0)
        if self.way == "Ctrl-C":
            signal.raise_signal(signal.SIGINT)
        if self.way == "failure" and self.rank == 1:
            os._exit(1)
        return self.way in ("signal", "clock") or (self.way == "callback" and self.rank == 0)


def rows_of(rank, ranks):
    return range(rank * STEPS, rank * STEPS + (BEHIND if (rank, ranks) == (1, "exhausted") else STEPS))


class Asks(TrainerCallback):
    """All ranks also save after step 5. After a checkpoint by the clock, the job dies."""

    def __init__(self, scene):
        self._scene = scene
        self._has_saved = False

    def on_step_begin(self, args, state, control, **_):
        if self._has_saved:
            raise InterruptedError

    def on_step_end(self, args, state, control, **_):
        control.should_save |= state.global_step == 5
        if self._scene.after_step(state.global_step):
            control.should_save = True
            control.should_training_stop = self._scene.way != "clock"

    def on_save(self, args, state, control, **_):
        self._has_saved = self._scene.way == "clock" and state.global_step >= BEHIND

    def on_train_end(self, args, state, control, model, **_):
        self.weights = trained(model)


def plain_loop(scene):
    torch.manual_seed(0)
    base, out = nn.Sequential(nn.Linear(8, 8)), scene.folder / "out"
    if scene.way is None:
        model = PeftModel.from_pretrained(base, out, is_trainable=True)
    else:
        model = get_peft_model(base, LoraConfig(target_modules=["0"]))
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad])
    sync = attach(model, optimizer=optimizer)
    if scene.way is None:
        sync.load(out)

    with contextlib.suppress(KeyboardInterrupt, SyncError):
        for row in scene.own_rows[sync.current_step :]:
            with sync.step():
                model(torch.full((8,), row / STEPS)).square().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            scene.note([row])
            asks = scene.after_step(sync.current_step)
            if asks if scene.way == "signal" else sync.agree(asks):  # on a signal, it stops at its own step
                break

    sync.save(out)
    model.save_pretrained(out, is_main_process=sync.rank == 0)
    sync.close()
    return trained(model)


class WithOwnRows(Trainer):
    def get_train_dataloader(self):
        return DataLoader(self.train_dataset, collate_fn=self.data_collator)


def make_trainer(scene, callbacks, config=None, **settings):
    def note_rows(model, _, inputs):
        scene.note(inputs["input_ids"][:, 0].tolist())

    torch.manual_seed(0)
    config = config or LoraConfig(r=4, target_modules=["q_proj"], task_type="CAUSAL_LM")
    model = get_peft_model(tiny_model(num_hidden_layers=1), config)
    model.register_forward_pre_hook(note_rows, with_kwargs=True)
    data = [dict.fromkeys(("input_ids", "labels"), torch.tensor([row, 1, 2])) for row in scene.own_rows]
    settings |= dict(use_cpu=True, report_to=[], disable_tqdm=True, ddp_backend="gloo", bf16=False)
    args = TrainingArguments(str(scene.folder / "out"), num_train_epochs=1, **settings)
    return WithOwnRows(model, args, train_dataset=data, callbacks=[SyncCallback(), *callbacks])


def with_trainer(scene):
    run = make_trainer(scene, [Asks(scene)])
    run.train(resume_from_checkpoint=scene.way is None and get_last_checkpoint(scene.folder / "out"))
    return trained(run.model)


def with_train(scene):
    """The ranks measure given speeds. One that is far slower gets no rows."""

    def examples(self, indexes, plain=trainer.AdapterTrainer._examples):
        scene.note(indexes)
        return plain(self, indexes)

    row_s = 40 if (scene.rank, scene.ranks) == (1, "exhausted") else 1
    trainer.AdapterTrainer._examples = examples
    report.plot_loss = lambda *_: None
    timing.PassTimer.speed = lambda *_, **__: timing.Speed(row_s)
    sync_method.time_all_reduce = lambda *_: 0.0
    division.RankDivision._own_rate = lambda self: (1.0, self.growth.least_share, False)

    inputs = scene.folder.parent
    config = dict(model=str(inputs / "model"), data=inputs / "rows.jsonl", out=scene.folder / "out")
    config |= dict(use_cpu=True, dtype="float32", max_steps=STEPS, global_batch_size=4, sync_method="local-sgd")
    asks = Asks(scene)
    finetune(config, callbacks=[asks])
    return asks.weights


LOOPS = {"plain": plain_loop, "Trainer": with_trainer, "train": with_train}


def run_loop(rank, loop, folder, way, ranks):
    signal.signal(signal.SIGINT, signal.default_int_handler)
    expected = (KeyboardInterrupt, InterruptedError, SyncError, FinetuneError)
    with contextlib.suppress(*expected if way in ("clock", "Ctrl-C", "failure") else ()):
        return LOOPS[loop](Scene(rank, folder, way, ranks))


def noted_rows(folder):
    return [int(row) for file in folder.glob("rows?") for row in file.read_text().split()]


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("inputs")
    save_model(folder / "model")
    (folder / "rows.jsonl").write_text("".join(json.dumps({"text": f"row {n} of all"}) + "\n" for n in range(200)))
    return folder


@pytest.mark.long("starts ranks")
@pytest.mark.sample(4)
@pytest.mark.parametrize("ranks", ["equal", "slow", "exhausted"])
@pytest.mark.parametrize("way", ["callback", "signal", "clock", "Ctrl-C", "failure"])
@pytest.mark.parametrize("loop", LOOPS)
def test_every_row_is_trained(inputs, loop, way, ranks):
    folder = inputs / f"{loop}-{way}-{ranks}"
    folder.mkdir()
    total = 4 * STEPS if loop == "train" else len(rows_of(0, ranks)) + len(rows_of(1, ranks))
    size = 3 if (loop, ranks) == ("train", "exhausted") else 2  # local SGD needs two ranks with rows

    launch(size, run_loop, loop, folder, way, ranks, timeout=200.0, expect_dead=[1] * (way == "failure"))
    before = noted_rows(folder)
    first, *others = launch(size, run_loop, loop, folder, None, ranks, timeout=200.0)

    assert len(set(noted_rows(folder))) == total and all(torch.equal(first, other) for other in others)
    if way != "failure":
        assert len(set(before)) < total
    if way in ("callback", "clock") and ranks != "exhausted":
        assert len(noted_rows(folder)) == total, "ranks that agree on a step repeat nothing"


# ---- Other requests under Trainer ------------------------------------------------------------------------------------


class AsksAt(TrainerCallback):
    """Calls ``ask(control)`` where :class:`Asks` would ask."""

    def __init__(self, scene, ask):
        self._scene, self._ask = scene, ask
        self.saved = []

    def on_step_end(self, args, state, control, **_):
        if self._scene.after_step(state.global_step):
            self._ask(control)

    def on_save(self, args, state, control, **_):
        self.saved.append(state.global_step)


def stopped_by(rank, folder, kind):
    def ask(control):
        if kind == "pool":
            control.should_save = control.should_training_stop = True
        else:
            jit = next(each for each in run.callback_handler.callbacks if isinstance(each, JITCheckpointCallback))
            jit.jit_manager.is_checkpoint_requested = True

    class Logs(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if rank == 0:  # an event within an event, on one rank only
                run.log({"mine": 1.0})

    scene = Scene(rank, folder, "signal", "slow")
    config = KPoolLoraConfig(r=2, target_modules=["q_proj"], task_type="CAUSAL_LM", **SIDEBAND)
    asks = AsksAt(scene, ask)
    run = make_trainer(scene, [Logs(), asks], config if kind == "pool" else None, enable_jit_checkpoint=kind != "pool")
    with mock.patch("socket.gethostname", return_value=f"host{rank}"):
        run.train()
    return asks.saved, run.state.global_step, trained(run.model)


@pytest.mark.long("starts ranks")
@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", ["SIGTERM", "pool"])
def test_the_checkpoint_of_sigterm_and_that_of_a_pool_have_one_step(tmp_path, kind):
    saved, steps, weights = zip(*launch(2, stopped_by, tmp_path, kind, timeout=200.0))
    assert steps[0] == steps[1] and LEADING <= steps[0] < STEPS
    assert saved == ([steps[0]], [steps[0]]) and torch.equal(*weights)


class Insists(TrainerCallback):
    """Rank 1 asks in every step, from the time at which rank 0 waits for it in the barrier of :class:`Waits`."""

    def __init__(self, folder):
        self._folder = folder

    def on_step_end(self, args, state, control, **_):
        if args.process_index == 1 and state.global_step >= BEHIND:
            stall_until(self._folder, [0], LEADING)
            control.should_save = control.should_training_stop = True


class Waits(TrainerCallback):
    def __init__(self, folder):
        self._folder = folder

    def on_step_end(self, args, state, control, **_):
        reach(self._folder, args.process_index, state.global_step)
        if state.global_step == LEADING:
            torch.distributed.barrier()


def with_a_barrier(rank, folder):
    run = make_trainer(Scene(rank, folder, None, "slow"), [Insists(folder), Waits(folder)])
    run.train()
    return run.state.global_step


@pytest.mark.long("starts ranks")
def test_a_request_is_granted_after_the_collective_in_which_the_leading_rank_waits(tmp_path):
    assert launch(2, with_a_barrier, tmp_path, timeout=200.0) == [LEADING, LEADING]


# ---- The step of a checkpoint in a plain loop ------------------------------------------------------------------------


def saves_with_uneven_data(rank, folder):
    """Rank 0 has 15 batches and rank 1 has 40. Both save after every 10."""
    torch.manual_seed(0)
    model = get_peft_model(nn.Sequential(nn.Linear(8, 8)), LoraConfig(target_modules=["0"]))
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad])
    sync, saved, resumed = attach(model, optimizer=optimizer), [], []
    for part in range(4):
        for _ in range((15, 40)[rank])[10 * part :][:10]:
            with sync.step():
                model(torch.ones(8)).square().sum().backward()
            optimizer.step()
        sync.save(folder / str(part))
        saved.append(trained(model).clone())

    for part, weights in enumerate(saved):
        nn.utils.vector_to_parameters(weights.clone(), optimizer.param_groups[0]["params"])
        with warnings.catch_warnings(record=True) as said:
            warnings.simplefilter("always")
            sync.load(folder / str(part))
        resumed.append((sync.current_step, any("no batch is skipped" in str(each.message) for each in said)))
    sync.close()
    return torch.stack(saved), resumed


@pytest.mark.long("starts ranks")
def test_a_rank_without_steps_takes_part_in_every_checkpoint(tmp_path):
    (saved, resumed), (other_saved, other_resumed) = launch(2, saves_with_uneven_data, tmp_path, timeout=200.0)
    assert torch.equal(saved, other_saved) and len(saved.unique(dim=0)) == 4
    assert resumed == other_resumed == [(10, False), (15, True), (30, False), (40, False)]


@pytest.mark.parametrize(
    ("flushes", "missed"),
    [
        ([(10, 10), (20, 20)], 0),
        ([(40, 13), (40, 40)], 27),  # a second flush tells nothing
        ([(30, 10), (60, 40)], 40),  # saves by the clock
        ([(10, 10), (10, 25)], 15),  # stopped before its next step
        ([(15, 20), (20, 30)], 0),  # has run out
        ([(15, 20), (20, 30), (35, 35)], 15),  # had data after all
    ],
)
def test_only_a_rank_that_has_run_out_may_miss_steps(flushes, missed):
    position = Position(2)
    for steps in flushes:
        position.flush(steps)
    assert position.missed_steps == missed
