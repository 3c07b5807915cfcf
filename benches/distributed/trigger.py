"""Held-out loss of the variance trigger and of round-robin at equal traffic, against DDP.

Ranks are threads that run the real engine on an ideal link. The tasks:

- gpt: the small GPT with LoRA of rank 32.
- embeddings: the same, with a trainable embedding of 4,096 tokens, which are pairs of bytes.
- experts: the same, with LoRA on 64 routed experts in each MLP.
- A Hugging Face model name: that model with LoRA of rank 32.

Methods are "DDP", "round_robin/N" and "variance/N", for 1/N of DDP's bytes. That excludes the final flush, which
the results also report.
"""

from __future__ import annotations

import argparse
import dataclasses
import itertools
import statistics
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from benches.distributed import small_gpt
from benches.measure import run_missing
from support.thread_ranks import ThreadRanks, run_ranks
from tsugi_kpool.comm.ranks import ring_bytes
from tsugi_kpool.util.tensors import flatten, unflatten

METHODS = ("DDP", "round_robin/100", "variance/100", "round_robin/400", "variance/400")
TOKENS, EXPERTS, EXPERT_RANK = 4096, 64, 4
Learner = Callable[[int], tuple[Any, Tensor, Tensor]]


def with_embeddings(model: Any) -> list[list[nn.Parameter]]:
    """Add the embedding of the last two bytes to the input, and return its halves, one for each adapter."""
    halves = [nn.Parameter(torch.zeros(TOKENS // 2, model.bytes.embedding_dim)) for _ in range(2)]

    def add(_: nn.Module, inputs: tuple[Tensor], output: Tensor) -> Tensor:
        pairs = 67 * nn.functional.pad(inputs[0], (1, -1)) + inputs[0]
        return output + nn.functional.embedding(pairs % TOKENS, torch.cat(tuple(halves)))

    model.bytes.register_forward_hook(add)
    return [[half] for half in halves]


def with_experts(model: Any) -> list[list[nn.Parameter]]:
    """Add LoRA for the expert that a frozen router chooses to each MLP, and return all A and all B."""

    def add(router: Tensor, A: Tensor, B: Tensor, _: nn.Module, inputs: tuple[Tensor], output: Tensor) -> Tensor:
        x = inputs[0]
        a, b = (nn.functional.embedding((x @ router).argmax(-1), m).unflatten(-1, (EXPERT_RANK, -1)) for m in (A, B))
        return output + 2 * ((a * x.unsqueeze(-2)).sum(-1, keepdim=True) * b).sum(-2)

    factors = []
    for block in model.blocks:
        outputs, inputs = block.up.base.weight.shape
        A = nn.Parameter(torch.randn(EXPERTS, EXPERT_RANK * inputs) / inputs**0.5)
        B = nn.Parameter(torch.zeros(EXPERTS, EXPERT_RANK * outputs))
        block.up.register_forward_hook(partial(add, torch.randn(inputs, EXPERTS), A, B))
        factors.append((A, B))
    return [list(each) for each in zip(*factors)]


ADDITIONS = {"gpt": lambda model: [[], []], "embeddings": with_embeddings, "experts": with_experts}


def extended(task: str, size: small_gpt.Size, base: Path, seed: int) -> tuple[Any, Tensor, Tensor]:
    model: Any
    model, text, held_out = small_gpt.learner(size, base, seed)
    added = ADDITIONS[task](model)
    adapters = [own + more for own, more in zip(model.adapters(), added)]
    model.added, model.adapters = nn.ParameterList(itertools.chain(*added)), lambda: adapters
    return model, text, held_out


def setup(task: str, steps: int) -> tuple[small_gpt.Size, Learner]:
    if task not in ADDITIONS:
        from benches.distributed import pretrained

        size = small_gpt.Size(rows=1, steps=steps, adapters=2, judged=8)
        return size, partial(pretrained.learner, task, size.adapters)
    size, base = small_gpt.Size(steps=steps, adapters=2, judged=64), Path("target/small_gpt_trigger.pt")
    small_gpt.pretrained(size, base)
    return size, partial(extended, task, size, base)


@contextmanager
def ddp(ranks: ThreadRanks, _: int, size: int, adapters: Any, optimizer: Any) -> Iterator[Callable[[], int]]:
    """Average the float32 gradients before each optimizer step."""
    params, steps = list(itertools.chain(*adapters)), []

    def average(*_: Any) -> None:
        grads = [p.grad for p in params]
        rows, exchange = ranks.all_gather(flatten(grads))
        ranks.wait(exchange)
        torch._foreach_copy_(grads, unflatten(rows.mean(0), grads))
        steps.append(ring_bytes(rows[0].nbytes, size))

    with optimizer.register_step_pre_hook(average):
        yield lambda: sum(steps)


def run(task: str, count: int, steps: int, lr: float, method: str, seed: int) -> dict[str, float]:
    size, learner = setup(task, steps)
    trigger, _, compression = method.partition("/")

    def train(ranks: ThreadRanks) -> dict:
        fields: Any = partial(ddp, ranks)
        if method != "DDP":
            fields = {"all_learn": True, "sync": {"trigger": trigger, "compression": float(compression)}}
        own = size if ranks.rank == 0 else dataclasses.replace(size, judged=1)
        return small_gpt.run(ranks.rank, count, own, learner, fields, lr, seed, decay=True)

    result = run_ranks(count, train)[0]
    sent = {"megabytes": result["training_megabytes"], "megabytes_with_flush": result["megabytes"]}
    return {"loss": round(result["loss"], 5), **{name: round(value, 3) for name, value in sent.items()}}


def show(rows: Sequence[list]) -> None:
    print("| task | ranks | steps | lr | method | loss | above DDP, by seed | MB sent |")
    print("| --- | ---: | ---: | ---: | --- | ---: | --- | ---: |")
    ddp = {(*row[:4], row[5]): row[6]["loss"] for row in rows if row[4] == "DDP"}
    for key, group in itertools.groupby(sorted(rows, key=lambda row: row[:6]), lambda row: row[:5]):
        runs = {row[5]: row[6] for row in group}
        gaps = [run["loss"] - ddp[at] for seed, run in runs.items() if (at := (*key[:4], seed)) in ddp]
        loss, megabytes = (statistics.fmean(run[name] for run in runs.values()) for name in ("loss", "megabytes"))
        cells = *key, f"{loss:.3f}", ", ".join(f"{gap:+.3f}" for gap in gaps), f"{megabytes:.1f}"
        print(f"| {' | '.join(map(str, cells))} |")


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benches trigger", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--tasks", nargs="+", default=["gpt"], metavar="TASK")
    parser.add_argument("--methods", nargs="+", default=METHODS, metavar="METHOD")
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 4])
    parser.add_argument("--steps", type=int, default=1500)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--lr", type=float, default=8e-3, help="initial learning rate; decays linearly to 0")
    parser.add_argument("--json", type=Path, help="JSONL results file; completed runs are skipped")
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    runs = itertools.product(options.tasks, options.seeds, options.ranks, options.methods)
    jobs = [(task, ranks, options.steps, options.lr, method, seed) for task, seed, ranks, method in runs]
    show(run_missing(options.json, jobs, run))
