"""The demo's runs with ``attach``: local SGD on two processes, and a K-of-N pool on several texts."""

import argparse
import statistics
import tempfile
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from peft import PeftModel, get_peft_model
from torch import Tensor, nn
from torch.multiprocessing.spawn import ProcessException, spawn

from ...attachment import attach
from ...backend.swap import use_backend
from ...pool.config import KPoolLoraConfig
from ...pool.export import export
from ...pool.whole import whole_pool
from ..common import CommandError, first_line
from ..workload import Data, finite, lora_config, progress, share_weights

WORLD_SIZE = 2
# Not a divisor of the routing period, so that each set of adapters sees several texts.
STEPS_PER_TEXT = 3


@dataclass
class LocalSGDRun:
    """Results of local SGD. The field names are keys of results.json."""

    before: float  # held-out loss
    alone: float | None  # held-out loss after training in one process, which --compact leaves out
    together: float  # after the same number of steps in each of WORLD_SIZE processes
    megabytes: float  # sent per process
    ddp_megabytes: float  # what DDP would send: float32 gradients on every step


def train_local_sgd(base: nn.Module, tokens: Tensor, options: argparse.Namespace) -> LocalSGDRun:
    """Train one adapter in ``WORLD_SIZE`` processes, and alone unless compact. Moves ``base`` to shared memory."""
    base.share_memory()
    alone = None if options.compact else _train(base, tokens, options, rank=0)[0]
    with tempfile.TemporaryDirectory() as folder:
        try:
            spawn(_worker, (Path(folder), base, tokens, options), WORLD_SIZE)
        except ProcessException as error:
            raise CommandError(f"distributed training failed: {first_line(error)}") from error
        together, before, sent, parameters = torch.load(Path(folder, "result"))
    ddp = 2 * (WORLD_SIZE - 1) / WORLD_SIZE * 4 * parameters * options.steps
    return LocalSGDRun(before, alone, together, sent / 1e6, ddp / 1e6)


def _worker(rank: int, folder: Path, base: nn.Module, tokens: Tensor, options: argparse.Namespace) -> None:
    torch.set_num_threads(max(torch.get_num_threads() // WORLD_SIZE, 1))
    store, timeout = f"file://{folder}/store", timedelta(minutes=5)
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=WORLD_SIZE, timeout=timeout)
    result = _train(base, tokens, options, rank)
    if rank == 0:
        torch.save(result, folder / "result")
    dist.destroy_process_group()


def _train(base: nn.Module, tokens: Tensor, options: argparse.Namespace, rank: int) -> tuple[float, float, float, int]:
    """Return the held-out loss after and before training, the bytes sent and the number of trainable parameters."""
    model, optimizer = _prepare(base, lora_config(options), options)
    use_backend(model)
    data = Data(tokens, batch=options.batch, length=options.length, seed=options.seed + rank)
    before = data.held_out_loss(model)
    sync = attach(model, optimizer=optimizer)
    for batch in data.batches(options.steps):
        with sync.step():
            model(input_ids=batch, labels=batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    sync.close()
    parameters = sum(p.numel() for p in model.parameters() if p.requires_grad)
    return data.held_out_loss(model), before, sync.scalars()["kpool/bytes_sent"], parameters


def _prepare(base: nn.Module, config: Any, options: argparse.Namespace) -> tuple[Any, torch.optim.Optimizer]:
    torch.manual_seed(options.seed)
    model = get_peft_model(share_weights(base), config)
    return model, torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=options.lr)


@dataclass
class PoolRun:
    """Results of training a pool. The field names are keys of results.json."""

    losses: list[float]
    plays: list[str]  # the text of each step
    active: list[tuple[int, ...]]  # the active adapters of each step
    before: dict[str, float]  # held-out loss by text
    after: dict[str, float]
    concat_difference: float  # largest logit difference between the pool and its export, loaded in PEFT
    svd_energy: float  # kept by an SVD export with the rank of one adapter

    @property
    def ends(self) -> tuple[float, float]:
        return statistics.fmean(self.before.values()), statistics.fmean(self.after.values())


def train_pool(base: nn.Module, texts: dict[str, Tensor], options: argparse.Namespace) -> PoolRun:
    """Train a pool on each text in rotation, and export it to ``options.out / "exported"``."""
    routing = dict(k_active=options.pool_active, routing_strategy=options.routing, routing_seed=options.seed)
    config = lora_config(options, KPoolLoraConfig, n_adapters=options.pool_adapters, **routing)
    sizes = dict(batch=options.batch, length=options.length, seed=options.seed)
    data = {title: Data(tokens, **sizes) for title, tokens in texts.items()}
    model, optimizer = _prepare(base, config, options)

    def held_out() -> dict[str, float]:
        with whole_pool(model):
            return {title: each.held_out_loss(model) for title, each in data.items()}

    run = PoolRun([], [], [], held_out(), {}, 0.0, 0.0)
    batches = {title: each.batches(options.pool_steps) for title, each in data.items()}
    steps = progress(options.pool_steps, "pool", range(options.pool_steps))
    with attach(model, optimizer=optimizer) as pool:
        for step in steps:
            title = list(data)[step // STEPS_PER_TEXT % len(data)]
            batch = next(batches[title])
            with pool.step() as active:
                loss = model(input_ids=batch, labels=batch).loss
                pool.record_loss(loss)
                loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            run.losses.append(finite(loss.item(), "the pool's loss", step))
            run.plays.append(title)
            run.active.append(active)
            steps.set_postfix_str(f"{title} {loss.item():.4f}, active {active}", refresh=False)
    run.after = held_out()

    folder: Path = options.out / "exported"
    export(model, folder, mode="concat", save_embedding_layers=False)
    run.svd_energy = export(model, mode="svd", save_embedding_layers=False).energy
    plain = PeftModel.from_pretrained(share_weights(base), folder).eval()
    row = next(iter(data.values())).held_out[:1]
    model.eval()
    with torch.no_grad(), whole_pool(model):
        difference = plain(input_ids=row).logits - model(input_ids=row).logits
    run.concat_difference = difference.abs().max().item()
    return run
