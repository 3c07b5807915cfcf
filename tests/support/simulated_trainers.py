"""``Trainer`` workers that record their steps, and a simulated world to run them in."""

from __future__ import annotations

import os
from unittest import mock

import pytest
import torch
from peft import LoraConfig, get_peft_model
from torch.utils.data import IterableDataset
from transformers import Trainer, TrainerCallback, TrainingArguments

from support.peft_models import tiny_llama
from support.simulated import Process, World
from tsugi_kpool import SyncCallback, SyncError, attachment
from tsugi_kpool.sync.coordinator import worker as worker_

RATE = 1e-2


def rows(count):
    """Row i starts with the digits of i, and has 3 trained tokens."""
    ids = torch.tensor([[i // 64, i % 64, 5, 7, 9, 11] for i in range(count)])
    return [{"input_ids": row, "labels": row.masked_fill(torch.arange(6) < 3, -100)} for row in ids]


class Stream(IterableDataset):
    def __init__(self, count):
        self.rows = rows(count)

    def __iter__(self):
        return iter(self.rows)


class Worker(TrainerCallback):
    """A ``Trainer`` that records its steps, each of which takes ``cost`` seconds per sample and ``fixed`` seconds more."""

    def __init__(
        self, folder, data=None, cost=0.05, sleep=None, sync=SyncCallback, fail_at=None, fixed=0.0, **settings
    ):
        torch.manual_seed(0)
        self.model = get_peft_model(tiny_llama(layers=1), LoraConfig(r=2, target_modules=["q_proj"], task_type="CAUSAL_LM"))  # fmt: skip
        self.model.register_forward_pre_hook(self.note_batch, with_kwargs=True)
        self.cost, self.sleep, self.fail_at, self.sync = cost, sleep, fail_at, sync and sync()
        self.batches, self.rates, self.error, self.fixed = [], [], None, fixed
        usual = dict(per_device_train_batch_size=4, learning_rate=RATE, save_strategy="no", logging_steps=1)
        args = TrainingArguments(str(folder), use_cpu=True, report_to=[], disable_tqdm=True, **usual | settings)
        callbacks = [self, *filter(None, [self.sync])]
        self.trainer = Trainer(self.model, args, None, data or rows(160), rows(4), callbacks=callbacks)

    @property
    def samples(self):
        return [sample for batch in self.batches for sample in batch]

    def note_batch(self, model, args, kwargs):
        if model.training:
            self.batches.append([64 * high + low for high, low in kwargs["input_ids"][:, :2].tolist()])

    def on_pre_optimizer_step(self, args, state, control, optimizer, **_):
        self.rates.append(optimizer.param_groups[0]["lr"])
        self.engine = self.sync and self.sync.pool.engine
        if self.sleep is not None:
            self.sleep(self.fixed + self.cost * len(self.batches[-1]))
        if len(self.rates) == self.fail_at:
            raise ZeroDivisionError


@pytest.fixture
def trainer_world():
    with (
        World(0, embedded=True).running() as made,
        mock.patch.object(worker_, "Clock", lambda: made.current.process),
        mock.patch.object(attachment, "_coordinator_address", lambda *_: made.current.process.address),
        mock.patch.dict(os.environ, TSUGI_KPOOL_COORDINATOR="memory"),
        mock.patch("gc.collect"),
    ):
        yield made


def run(world, *workers, delays=(0,) * 8, resume=(None,) * 8):
    ended = []

    def train(worker, delay, checkpoint):
        world.sleep(delay)
        worker.sleep, started = world.sleep, world.now
        try:
            worker.trainer.train(checkpoint and str(checkpoint))
        except (ZeroDivisionError, SyncError) as error:
            worker.error = error
            worker.process.kill()
        finally:
            worker.seconds = world.now - started
            ended.append(worker)

    for each in zip(workers, delays, resume):
        each[0].process = Process(world)
        each[0].process.spawn(lambda each=each: train(*each))
    while len(ended) < len(workers):
        world.sleep(1)
    return workers
