"""Fine-tune pretrained models with PEFT's LoRA: DDP versus local SGD ("in parts") and pools.

Each rank is a local single-threaded process that runs the loop from docs/distributed.md. "text" is SmolLM2-135M on an
encyclopedia, and "images" is DINOv2-small on scikit-learn's handwritten digits. A pool splits the same total LoRA rank over
eight adapters and is evaluated as exported. The table shows each method at its best learning rate.
"""

from __future__ import annotations

import argparse
import itertools
import statistics
import tempfile
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from peft import LoraConfig, get_peft_model
from torch import Tensor
from torch.multiprocessing.spawn import spawn
from torch.nn.parallel import DistributedDataParallel

import tsugi_kpool
from benches.distributed import small_gpt
from benches.distributed.ablation import tuned
from benches.measure import run_missing
from tsugi_kpool.cli.workload import silence_transformers

ADAPTERS = 8  # pool size
#: Pool config fields of each method, or None for a single adapter.
METHODS: dict[str, dict[str, Any] | None] = {
    "DDP": None,
    "in parts": None,
    "pool, all learn": {"all_learn": True},
    "pool, in turns": {"wire_dtype": "int4"},
}
Draw = Callable[[torch.Generator], dict[str, Tensor]]  # samples a batch
Configure = Callable[..., LoraConfig]  # builds the config from a task's fields


def text(configure: Configure) -> tuple[Any, Draw, list[dict[str, Tensor]]]:
    from transformers import AutoModelForCausalLM, AutoTokenizer

    name = "HuggingFaceTB/SmolLM2-135M"
    base = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    tokenizer = AutoTokenizer.from_pretrained(name)
    train, held = (
        tokenizer(bytes(part.tolist()).decode(errors="replace"), return_tensors="pt", verbose=False).input_ids[0]
        for part in small_gpt.texts()[1:]
    )

    def window(tokens: Tensor, start: int) -> dict[str, Tensor]:
        row = tokens[start : start + 64][None]
        return {"input_ids": row, "labels": row}

    def draw(generator: torch.Generator) -> dict[str, Tensor]:
        return window(train, int(torch.randint(len(train) - 64, (), generator=generator)))

    config = configure(target_modules="all-linear")
    windows = [window(held, start) for start in range(0, len(held) - 64, len(held) // 100)]
    return get_peft_model(base, config), draw, windows


def images(configure: Configure) -> tuple[Any, Draw, list[dict[str, Tensor]]]:
    from sklearn.datasets import load_digits
    from transformers import AutoModelForImageClassification

    base = AutoModelForImageClassification.from_pretrained("facebook/dinov2-small", num_labels=10)
    digits = load_digits()
    pixels = torch.from_numpy(digits.images).float()[:, None].expand(-1, 3, -1, -1) / 8 - 1
    pixels = torch.nn.functional.interpolate(pixels, size=(56, 56), mode="bilinear")
    labels, cut = torch.from_numpy(digits.target), 1400

    def draw(generator: torch.Generator) -> dict[str, Tensor]:
        chosen = torch.randint(cut, (8,), generator=generator)
        return {"pixel_values": pixels[chosen], "labels": labels[chosen]}

    config = configure(target_modules=["fc1", "fc2"], modules_to_save=["classifier"])
    held = [{"pixel_values": p, "labels": y} for p, y in zip(pixels[cut:].split(100), labels[cut:].split(100))]
    return get_peft_model(base, config), draw, held


TASKS = {"text": (text, 5e-4), "images": (images, 1e-3)}  # with the default learning rate


def configured(method: str, r: int, **fields: Any) -> LoraConfig:
    pool = METHODS[method]
    if pool is None:
        return LoraConfig(r=r, lora_alpha=2 * r, **fields)
    return tsugi_kpool.KPoolLoraConfig(r=r // ADAPTERS, lora_alpha=2 * r // ADAPTERS, **pool, **fields)


def rank(
    number: int, folder: str, steps: int, r: int, task: str, ranks: int, method: str, lr: float, seed: int
) -> None:
    torch.set_num_threads(1)
    silence_transformers()
    where = f"file://{folder}/store"
    dist.init_process_group("gloo", init_method=where, rank=number, world_size=ranks, timeout=timedelta(minutes=10))
    torch.manual_seed(seed)
    model, draw, held = TASKS[task][0](partial(configured, method, r))
    tsugi_kpool.use_backend(model)
    parameters = [p for p in model.parameters() if p.requires_grad]
    opt = torch.optim.AdamW(parameters, lr=lr)
    schedule = torch.optim.lr_scheduler.LambdaLR(opt, lambda step: min(1.0, (step + 1) / 20) * (1 - step / steps))
    generator = torch.Generator().manual_seed(1000 * seed + number)
    pool = None if method == "DDP" else tsugi_kpool.attach(model, optimizer=opt)
    # With K-of-N routing, DDP synchronizes the new classification head.
    is_wrapped = pool is None or (method == "pool, in turns" and task == "images")
    trained = (
        DistributedDataParallel(model, find_unused_parameters=pool is not None) if is_wrapped and ranks > 1 else model
    )
    for _ in range(steps):
        with nullcontext() if pool is None else pool.step():
            trained(**draw(generator)).loss.backward()
        opt.step()
        opt.zero_grad()
        schedule.step()
    if pool is None:
        sent = steps * 2 * (ranks - 1) / ranks * 4 * sum(p.numel() for p in parameters)
    else:
        sent = pool.scalars()["kpool/bytes_sent"]
        pool.close()
    if number == 0:
        model.eval()
        with torch.no_grad(), nullcontext() if METHODS[method] is None else tsugi_kpool.whole_pool(model):
            loss = statistics.fmean(model(**batch).loss.item() for batch in held)
        torch.save({"loss": loss, "megabytes": sent / 1e6}, f"{folder}/result")
    dist.destroy_process_group()


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches users", description=__doc__)
    parser.add_argument("--tasks", nargs="+", default=list(TASKS), choices=list(TASKS), metavar="TASK")
    parser.add_argument("--methods", nargs="+", default=list(METHODS), choices=list(METHODS), metavar="METHOD")
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1])
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--lrs", type=float, nargs="+", help="learning rates (default: one per task)")
    parser.add_argument("--r", type=int, default=32, help="total LoRA rank of all adapters")
    parser.add_argument("--json", type=Path, help="JSONL results file; completed runs are skipped")
    options = parser.parse_args(arguments)
    if options.r % ADAPTERS and any(METHODS[method] for method in options.methods):
        parser.error(f"--r is {options.r}, but must be a multiple of the pool size, {ADAPTERS}")

    def run(*job: Any) -> dict:
        with tempfile.TemporaryDirectory() as folder:
            spawn(rank, (folder, options.steps, options.r, *job), options.ranks)
            return torch.load(f"{folder}/result")

    jobs = [
        (task, options.ranks, *job)
        for task in options.tasks
        for job in itertools.product(options.methods, options.lrs or [TASKS[task][1]], options.seeds)
    ]
    show(run_missing(options.json, jobs, run))


def show(rows: Sequence[list]) -> None:
    print("| task | ranks | method | lr | loss, by seed | MB sent |")
    print("| --- | ---: | --- | ---: | --- | ---: |")
    for task, ranks in sorted({(row[0], row[1]) for row in rows}):
        runs = [row[2:] for row in rows if row[:2] == [task, ranks]]
        for method in (name for name in METHODS if any(run[0] == name for run in runs)):
            lr, edge, by_seed = tuned(runs, method)
            results = [by_seed[seed] for seed in sorted(by_seed)]
            losses = ", ".join(f"{result['loss']:.3f}" for result in results)
            megabytes = statistics.fmean(result["megabytes"] for result in results)
            rate = f"{lr:g}{' (edge)' if edge else ''}"
            print(f"| {task} | {ranks} | {method} | {rate} | {losses} | {megabytes:.0f} |")
