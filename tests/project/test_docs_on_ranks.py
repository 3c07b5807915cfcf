"""The manual's blocks of distributed training run as they are on two ranks, and end with equal weights.

As a script, this is one rank. The ranks have different seeds and rows, and the variables of torchrun.
"""

import os
import re
import sys

import pytest
import torch
import torch.distributed as dist
from transformers import TrainingArguments

import tsugi_kpool
from support import forked
from test_docs import BLOCKS, ON_TINY_MODELS, make_names

#: A block that trains is a whole program. The others continue one that has attached.
TRAINS = re.compile(r"attach\(|SyncCallback\(|plesio_init\(")
CONTINUES = re.compile(r"\b(pool|sync|Sideband)\.")
DISTRIBUTED = [name for name in ON_TINY_MODELS if TRAINS.search(BLOCKS[name][2]) or CONTINUES.search(BLOCKS[name][2])]


@pytest.mark.long("starts ranks")
@pytest.mark.sample(4)
@pytest.mark.parametrize("name", DISTRIBUTED)
def test_ranks_end_with_equal_weights(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    stages = ["save", "run"] if "sync.load" in BLOCKS[name][2] else ["run"]
    for stage in stages:
        for rank in forked.run_ranks(2, __file__, name, stage):
            assert rank.returncode == 0 and "trains alone" not in rank.stderr, rank.stderr

    first, second = (torch.load(f"weights{rank}.pt") for rank in range(2))
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    assert any(value.any() for key, value in first.items() if "lora_B" in key)


@pytest.mark.parametrize("variable", ["WORLD_SIZE", "OMPI_COMM_WORLD_SIZE"])
@pytest.mark.parametrize("page", ["distributed.md", "pool.md"])
def test_attach_warns_without_a_process_group(page, variable, tmp_path, monkeypatch):
    """Code that ``exec`` runs has no module name."""
    monkeypatch.chdir(tmp_path)
    names = make_names(tmp_path / page, "") | {"attach": tsugi_kpool.attach}
    monkeypatch.setenv(variable, "2")
    with pytest.warns(UserWarning, match=rf"2 processes were started \({variable}\).* each trains alone"):
        exec("attach(model).close()", names)


@pytest.mark.long("starts ranks")
def test_trainer_without_use_cpu_is_refused_on_ranks(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    name = next(name for name in DISTRIBUTED if "SyncCallback(" in BLOCKS[name][2])
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    for rank in forked.run_ranks(2, __file__, name, "without use_cpu"):
        assert rank.returncode and "all 2 ranks the same batches. Pass use_cpu=True" in rank.stderr, rank.stderr


def train_and_keep_attached(names):
    dist.init_process_group()
    model, opt = names["model"], names["opt"]
    handle = names["pool"] = names["sync"] = tsugi_kpool.attach(model, optimizer=opt)
    for batch in names["loader"]:
        with handle.step():
            model(**batch).loss.backward()
        opt.step()
        opt.zero_grad()
    handle.flush()


def rank_main(name, stage):
    rank = int(os.environ["RANK"])
    page, _, block = BLOCKS[name]
    if stage == "save":
        block = next(block for other, _, block in BLOCKS.values() if other == page and "sync.save" in block)

    if stage == "without use_cpu":
        names = make_names(page, "") | {"args": TrainingArguments("out", max_steps=4, report_to=[])}
    else:
        names = make_names(page, block if "Trainer" in block else "")
    names["loader"] = list(names["loader"])[rank::2]
    torch.manual_seed(rank)
    if not TRAINS.search(block):
        train_and_keep_attached(names)

    exec(block, names)
    model = names["trainer"].model if "trainer" in names else names["model"]
    torch.save(model.state_dict(), f"weights{rank}.pt")
    dist.barrier()


if __name__ == "__main__":
    rank_main(*sys.argv[1:])
