"""``SyncConfig``, and the handle's compatibility with the time when an ordinary adapter was attached as a pool."""

from __future__ import annotations

import copy
import json
import math
import pickle
import subprocess
import sys

import pytest
import torch
from peft import LoraConfig, get_peft_model

import tsugi_kpool
from support.pool_models import pool_model, two_linears
from support.sines import adamw, train, trained
from support.sync_worker import together
from tsugi_kpool import AggregationDecision, KPoolLoraConfig, Pool, SyncConfig, attach


def lora_model():
    base = two_linears()
    torch.manual_seed(1)
    return get_peft_model(base, LoraConfig(r=4, target_modules=["first", "second"]))


@pytest.mark.parametrize(
    "name, value",
    [
        ("num_fragments", 0), ("num_fragments", None), ("fragments_per_sync", 1.5), ("fragments_per_sync", True),
        ("wire_dtype", "int2"), ("overlap", 1), ("max_mbit_s", 0), ("lr_scaling", "linear"), ("sync_timeout_s", math.inf),
        ("nonfinite_limit", -1), ("diagnostics_dir", 3), ("trigger", "steps"), ("compression", 0.01), ("compression", "100"),
        ("sideband_enabled", 1), ("sideband_peers", "tcp://127.0.0.1:1"), ("sideband_addr", None),
    ],
)  # fmt: skip
def test_invalid_field_raises(name, value):
    with pytest.raises(ValueError, match=f"{name} is {value!r}, expected"):
        SyncConfig(**{name: value})
    config = SyncConfig()
    setattr(config, name, value)
    with pytest.raises(ValueError, match=f"{name} is {value!r}, expected"):
        attach(lora_model(), config=config)


def test_pickles_of_earlier_versions_get_the_new_defaults():
    old = SyncConfig(max_mbit_s=5)
    for name in [name for name in vars(old) if name.startswith(("trigger", "compression", "sideband"))]:
        delattr(old, name)
    assert pickle.loads(pickle.dumps(old)) == SyncConfig(max_mbit_s=5)


def test_pool_rejects_it():
    with pytest.raises(ValueError, match="config is a SyncConfig, but the model is a pool"):
        attach(pool_model(), config=SyncConfig())
    with pytest.raises(ValueError, match="the model has one ordinary adapter. Pass a SyncConfig"):
        attach(lora_model(), config=KPoolLoraConfig(all_learn=True))


def test_handle_keeps_the_interface_of_a_pool():
    config = SyncConfig(fragments_per_sync=6)
    with attach(lora_model(), config=config) as sync:
        assert isinstance(sync, Pool) and sync.sideband is None
        assert (sync.config.num_fragments, sync.config.fragments_per_sync) == (4, 4)
        with sync.step() as active:
            assert active == sync.active == sync.select(0) == tuple(sync.adapter_params) == (0, 1, 2, 3)
    assert config == SyncConfig(fragments_per_sync=6) == pickle.loads(pickle.dumps(config)) == copy.deepcopy(config)
    assert not hasattr(config, "num_fragment")
    assert tsugi_kpool.SyncCallback is tsugi_kpool.KPoolCallback


def run(rank, config):
    model = lora_model()
    optimizer = adamw(model)
    with attach(model, optimizer=optimizer, config=config) as sync:
        train(sync, model, optimizer, 4, rank)
        flushed = sync.flush()
        return trained(model), flushed


def different(rank):
    with pytest.raises(ValueError) as error:
        attach(lora_model(), config=SyncConfig(fragments_per_sync=1 + rank, max_mbit_s=1 + rank))
    return str(error.value)


@pytest.mark.long("starts ranks")
def test_two_ranks_end_equal_and_name_a_setting_that_differs():
    config = SyncConfig(num_fragments=2, fragments_per_sync=1, overlap=False, wire_dtype="int8")
    results = together(2, {"same": (run, config), "different": (different,)})
    (weights, flushed), (other_weights, _) = results["same"]
    assert torch.equal(weights, other_weights)
    assert flushed == [AggregationDecision(i, True, math.inf, "fire_flush") for i in (0, 1)]
    assert "differ in fragments_per_sync: rank 0 has 1, rank 1 has 2" in results["different"][0]
    assert "max_mbit_s" not in results["different"][0]


TRAINING = """
import json, sys, torch, tsugi_kpool
from peft import LoraConfig, get_peft_model
from transformers import Trainer, TrainingArguments


class Net(torch.nn.Sequential):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


model = get_peft_model(Net(torch.nn.Linear(4, 4)), LoraConfig(target_modules=["0"]))
optimizer = torch.optim.AdamW(p for p in model.parameters() if p.requires_grad)
with tsugi_kpool.attach(model, optimizer=optimizer, config=tsugi_kpool.SyncConfig()) as sync:
    with sync.step():
        model(torch.ones(4))["loss"].backward()
    optimizer.step()
    sync.load_state_dict(sync.state_dict())
args = TrainingArguments(sys.argv[1], max_steps=2, save_steps=1, logging_steps=1, use_cpu=True, report_to=[], disable_tqdm=True)
Trainer(model, args, train_dataset=[{"x": torch.ones(4)}] * 8, callbacks=[tsugi_kpool.SyncCallback()]).train()
modules = {name: module.__file__ for name, module in sys.modules.items() if name.startswith("tsugi_kpool.")}
print(json.dumps(modules))
"""


@pytest.mark.long("a new process imports transformers")
@pytest.mark.exhaustive  # tests/project/test_structure.py checks the same imports in the source
def test_ordinary_adapter_imports_neither_pools_nor_the_run_log(tmp_path):
    done = subprocess.run([sys.executable, "-c", TRAINING, tmp_path], capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    modules = json.loads(done.stdout.splitlines()[-1])
    packages = {
        file: name.split(".")[1] for name, file in modules.items() if name != "tsugi_kpool.runlog"
    }  # only names
    assert {"sync", "comm", "attachment", "hf_trainer"} <= set(packages.values())
    assert not {"pool", "sideband", "runlog"} & set(packages.values())
