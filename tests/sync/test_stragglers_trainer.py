"""Under ``Trainer``, too, a rank that stalls does not stall the others. See ``test_stragglers.py`` for the method."""

import logging
import os
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import transformers.trainer
from peft import LoraConfig, get_peft_model
from transformers import Trainer, TrainerCallback, TrainingArguments

from support.causal_models import tiny_model
from support.chat_models import byte_tokenizer
from support.sines import trained
from support.stalls import reach, stall_until
from support.sync_worker import together
from tsugi_kpool import KPoolLoraConfig, SyncCallback, SyncConfig
from tsugi_kpool.hf_trainer.local_steps import steering_callback

pytestmark = pytest.mark.long("starts ranks")

STEPS, LENGTH = 20, 8


class Stall(TrainerCallback):
    """Rank 1 stalls in its third step until rank 0 has begun its last."""

    def __init__(self, folder):
        self._folder = folder

    def on_step_begin(self, args, state, control, **_):
        reach(self._folder, args.process_index, state.global_step + 1)
        if (args.process_index, state.global_step) == (1, 2):
            stall_until(self._folder, [0], STEPS)


class StopsByLoss(TrainerCallback):
    def on_log(self, args, state, control, logs, **_):
        control.should_training_stop = logs.get("loss", 0) < 0


class RecordsLogs(TrainerCallback):
    def on_log(self, args, state, control, logs, **_):
        self.last = logs

    def on_step_end(self, args, state, control, **_):
        control.should_log = True


class Contrastive(Trainer):
    def compute_loss(self, model, inputs, **options):
        self.ranks = self.accelerator.gather(torch.tensor([self.args.process_index])).tolist()
        return super().compute_loss(model, inputs, **options)


def arguments(folder, kind=TrainingArguments, **settings):
    rank = str(dist.get_rank())
    os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE="2", LOCAL_WORLD_SIZE="2", MASTER_ADDR="127.0.0.1")
    usual = dict(max_steps=STEPS, per_device_train_batch_size=2, learning_rate=1e-2, logging_steps=1, bf16=False)
    usual |= dict(use_cpu=True, report_to=[], disable_tqdm=True, ddp_backend="gloo", save_strategy="no")
    return kind(str(folder), **usual | settings)


def lora_model(config=None):
    torch.manual_seed(0)
    config = config or LoraConfig(r=4, target_modules=["q_proj", "down_proj"], task_type="CAUSAL_LM")
    return get_peft_model(tiny_model(num_hidden_layers=1), config)


def rows():
    """Five steps make an epoch. A quarter of the rows have no labels."""
    ids = (torch.arange(20)[:, None] + 7 * torch.arange(LENGTH)) % 64
    return [{"input_ids": row, "labels": row if index % 4 else row * 0 - 100} for index, row in enumerate(ids)]


def losses_of(trainer):
    return [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]


def stalled(rank, folder, trigger):
    args = arguments(folder, include_num_input_tokens_seen="all", save_strategy="steps", save_steps=STEPS)
    callbacks = [SyncCallback(SyncConfig(trigger=trigger)), Stall(folder), RecordsLogs()]
    trainer = Trainer(lora_model(), args, train_dataset=rows(), callbacks=callbacks)
    gather = transformers.trainer.nested_gather
    trainer.train()
    assert transformers.trainer.nested_gather is gather and "gather" not in vars(trainer.accelerator)
    return trained(trainer.model), losses_of(trainer), trainer.state.num_input_tokens_seen, trainer.state.total_flos


def with_ddp(rank, folder):
    args = arguments(folder, include_num_input_tokens_seen="all", save_strategy="steps", save_steps=STEPS)
    trainer = Trainer(lora_model(), args, train_dataset=rows())
    trainer.train()
    return losses_of(trainer), trainer.state.num_input_tokens_seen, trainer.state.total_flos


def one_sgd_step(rank, folder, syncs):
    """The ranks have different numbers of tokens."""
    data = [{"input_ids": torch.arange(LENGTH), "labels": torch.arange(LENGTH)} for _ in range(4)]
    data[0]["labels"][2:] = -100
    args = arguments(folder, max_steps=1, optim="sgd", max_grad_norm=0.0, learning_rate=1.0)
    trainer = Trainer(lora_model(), args, train_dataset=data, callbacks=[SyncCallback()] * syncs)
    start = trained(trainer.model)
    trainer.train()
    return trained(trainer.model) - start


def with_trl(rank, folder, method):
    import trl
    from datasets import Dataset

    texts = [{"prompt": f"{n}+1=", "chosen": f"{n + 1}", "rejected": "no"} for n in range(20)]
    if method == "SFT":
        texts = [{"text": row["prompt"] + row["chosen"]} for row in texts]
    args = arguments(folder, getattr(trl, f"{method}Config"), gradient_checkpointing=False)
    trainer = getattr(trl, f"{method}Trainer")(
        lora_model(),
        args=args,
        train_dataset=Dataset.from_list(texts),
        processing_class=byte_tokenizer(),
        callbacks=[SyncCallback(), Stall(folder)],
    )
    trainer.train()
    return trained(trainer.model), losses_of(trainer)


def in_step(rank, folder, kind, callbacks):
    """Return the hints, the logged losses, and the result of the trainer's own gather."""
    trainer = kind(lora_model(), arguments(folder, max_steps=4), train_dataset=rows(), callbacks=callbacks)
    trainer.add_callback(SyncCallback())
    with mock.patch.object(logging.getLogger("tsugi_kpool.hf_trainer.local_steps"), "warning") as hint:
        trainer.train()
    return [call.args[1] for call in hint.call_args_list], losses_of(trainer), getattr(trainer, "ranks", None)


def as_a_pool(rank, folder):
    recipe = dict(aggregation_mode="buffer_convergence", trigger="steps", hold_steps=1, hold_action="local")
    recipe |= dict(sideband_enabled=True, sideband_addr="tcp://127.0.0.1:0", buffer_capacity=256)
    model = lora_model(KPoolLoraConfig(r=2, target_modules=["q_proj"], task_type="CAUSAL_LM", **recipe))
    trainer = Trainer(model, arguments(folder), train_dataset=rows(), callbacks=[Stall(folder), SyncCallback()])
    with mock.patch("socket.gethostname", return_value=f"host{rank}"):
        trainer.train()
    return trained(model)


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    def new():
        return tmp_path_factory.mktemp("out")

    calls = {trigger: (stalled, new(), trigger) for trigger in ("auto", "variance")}
    calls |= {method: (with_trl, new(), method) for method in ("SFT", "DPO")}
    calls |= {("one step", syncs): (one_sgd_step, new(), syncs) for syncs in (0, 1)}
    calls |= {
        "DDP": (with_ddp, new()),
        "steering": (in_step, new(), Trainer, [StopsByLoss]),
        "gathering": (in_step, new(), Contrastive, []),
        "pool": (as_a_pool, new()),
    }
    return together(2, calls, timeout=500.0)


@pytest.mark.parametrize("trigger", ["auto", "variance"])
def test_a_rank_trains_past_logs_and_epochs_and_the_totals_stay_exact(results, trigger):
    (weights, losses, *totals), (other_weights, _, *other_totals) = results[trigger]
    of_ddp, *ddp_totals = results["DDP"][0]
    assert torch.equal(weights, other_weights) and weights.isfinite().all()
    assert totals == other_totals == ddp_totals
    assert len(losses) == STEPS and sum(losses) == pytest.approx(sum(of_ddp), rel=0.25)


def test_a_step_is_weighted_by_its_tokens_as_under_ddp(results):
    ddp, ours = (results["one step", syncs][0] for syncs in (0, 1))
    assert (ours - ddp).norm() < 1e-3 * ddp.norm()


@pytest.mark.parametrize("method", ["SFT", "DPO"])
def test_so_it_does_with_the_metrics_of_trl(results, method):
    (weights, losses), (other_weights, _) = results[method]
    assert torch.equal(weights, other_weights) and losses[-1] < losses[0]


def test_so_does_a_pool_with_its_sideband(results):
    assert torch.equal(*results["pool"])


def test_ranks_share_the_logs_if_a_callback_may_act_on_them(results):
    ((hint,), losses, _), (other_hints, other_losses, _) = results["steering"]
    assert hint.startswith("StopsByLoss may act on the logs") and not other_hints and losses == other_losses


def test_a_gather_that_may_be_part_of_the_loss_still_runs(results):
    (hint,), _, ranks = results["gathering"][0]
    assert hint.endswith("compute_loss gathers from all ranks") and ranks == [0, 1]


def test_only_a_callback_that_reads_logs_and_decides_is_steering():
    class StopsByTokens(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_save = any(state.num_input_tokens_seen > limit for limit in (5,))

    class StopsByStep(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop = state.global_step > 5

    harmless = [RecordsLogs(), StopsByStep(), SyncCallback(), transformers.EarlyStoppingCallback()]
    assert steering_callback(harmless) is None
    assert steering_callback([*harmless, StopsByTokens()]) == "StopsByTokens"
    assert steering_callback([type("Derived", (StopsByLoss,), {})()]) == "Derived"
