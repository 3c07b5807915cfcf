"""The memory and the speed of ``train`` on GGUF files in the shapes of large mixtures of experts. Needs Linux.

The files have random weights, and take 33 GB. The dense one has the active weights of Qwen3-30B-A3B. Each run begins
with its file on the disk, while this process holds all memory but the stated amount, so turn swapping off.
A step has 8 rows of 256 tokens. The last one is timed, because the first includes the probes.
A case is MODEL,GB or MODEL,GB,OPTION. Its time is compared with that of the latest dense case.
"""

import argparse
import contextlib
import json
import mmap
import os
import random
import re
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import torch
import transformers
from torch import Tensor, nn

from benches import measure
from benches.steps import mixture_files, needs
from benches.steps.trainer import MODEL
from tsugi_kpool import load_gguf, use_backend
from tsugi_kpool.finetuning.models.limits import free_host_memory

ROWS, LENGTH = 8, 256
#: Each has a model, the free memory in GB, and any options of the command.
CASES = (
    *("dense,22,--gradient-checkpointing", "qwen3-30b-a3b,22,--gradient-checkpointing"),
    *("dense,22", "qwen3-30b-a3b,22", "qwen3-30b-a3b,12", "gpt-oss-20b,15"),
)
#: Linux can find a little more memory than it calls available.
_UNDERSTATED = 0.25e9
#: The dense model gets the passes and the adapters that the others have by default.
_AS_A_MIXTURE = f"--micro-batch-tokens {ROWS * LENGTH} --lora-target-modules q_proj k_proj v_proj o_proj".split()
Row = dict[str, float | str]


def random_rows(count: int) -> list[str]:
    """Each word is one token, and training adds a stop token."""
    vocabulary = transformers.AutoTokenizer.from_pretrained(MODEL).get_vocab()
    words = sorted(token.replace("Ġ", " ") for token in vocabulary if re.fullmatch("Ġ[a-z]{3,}", token))
    draw = random.Random(0)
    return ["The" + "".join(draw.choices(words, k=LENGTH - 2)) for _ in range(count)]


def prepare(folder: Path, name: str, layers: int | None) -> tuple[Path, Row]:
    """Return the model's file and its routing. Both are kept in the folder."""
    model = mixture_files.MODELS[name]
    model = model._replace(layers=layers or model.layers)
    path = folder / f"{name}-{model.layers}-layers.gguf"
    if not path.exists():
        mixture_files.write(path, model)
    if not model.experts:
        return path, {}

    kept = path.with_suffix(".json")
    if not kept.exists():
        kept.write_text(json.dumps(routing_of(path, model.experts)))
    return path, json.loads(kept.read_text())


@torch.no_grad()
def routing_of(path: Path, experts: int) -> Row:
    """Return the rows of some experts relative to the mean, averaged over the layers."""
    model, tokenizer = load_gguf(path)
    use_backend(model)
    loads = []

    def count(router: nn.Module, arguments: object, outputs: tuple[Tensor, ...]) -> None:
        rows = outputs[-1].flatten().bincount(minlength=experts)
        loads.append(np.quantile(rows / rows.float().mean(), [0.1, 0.9, 1]))

    for name, module in model.named_modules():
        if name.endswith((".gate", ".router")):
            module.register_forward_hook(count)
    hidden = model.model(torch.tensor(tokenizer(random_rows(ROWS // 2)).input_ids)).last_hidden_state
    assert hidden.isfinite().all()
    return dict(zip(("load_10th_percentile", "load_90th_percentile", "load_busiest"), np.mean(loads, 0).tolist()))


def drop_from_cache(folder: Path) -> None:
    for path in folder.glob("*.gguf"):
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def disk_rate(path: Path) -> float:
    """Return the bytes per second at which the start of a file is read from the disk."""
    drop_from_cache(path.parent)
    buffer, start = bytearray(2**24), time.perf_counter()
    with path.open("rb", buffering=0) as file:
        count = sum(file.readinto(buffer) for _ in range(128))
    return count / (time.perf_counter() - start)


@contextlib.contextmanager
def leaving_free(nbytes: float) -> Iterator[None]:
    ballast = max(int(free_host_memory() + _UNDERSTATED - nbytes), 1)
    with mmap.mmap(-1, ballast, mmap.MAP_PRIVATE | mmap.MAP_POPULATE):
        yield


def train(path: Path, free_gb: float, steps: int, options: list[str]) -> Row:
    with tempfile.TemporaryDirectory() as folder:
        data, out = Path(folder, "rows.jsonl"), Path(folder, "adapter")
        data.write_text("".join(json.dumps({"text": text}) + "\n" for text in random_rows(ROWS * steps)))
        command = [sys.executable, "-m", "benches.steps.timed_steps", "train", str(path), str(data), "--use-cpu"]
        command += ["--out", str(out), "--max-steps", str(steps), "--eval-fraction", "0", *options]

        drop_from_cache(path.parent)
        with leaving_free(free_gb * 1e9):
            lines, samples = needs.watch(command)
        results = json.loads((out / "train_results.json").read_text())
    assert results["tokens"] == steps * ROWS * LENGTH and not results["nonfinite_steps"]

    text, timed = " ".join(word for _, line in lines for word in line.split()), json.loads(lines[-1][1])
    ((gigabytes, duration, unit),) = re.findall(r"about ([\d.]+) GB of memory.*? roughly ([\d.]+) (\w)", text)
    return {
        "passes": re.findall(r"[\d,]+ tokens per pass(?:, with --gradient-checkpointing)?", text)[-1],
        "int8": timed["int8"],
        "ms_per_token": 1000 * timed["seconds"] / (ROWS * LENGTH),
        "cpu_ms_per_token": 1000 * timed["cpu_seconds"] / (ROWS * LENGTH),
        "read_gb_per_step": timed["read_bytes"] / 1e9,
        "peak_gb": timed["peak_bytes"] / 1e9,
        "with_whole_file_gb": (max(private for _, private in samples) + path.stat().st_size) / 1e9,
        "estimated_gb": float(gigabytes),
        "minutes": lines[-1][0] / 60,
        "estimated_minutes": float(duration) * (60 if unit == "h" else 1),
        "seconds_outside_steps": lines[-1][0] - results["seconds"],
    }


def run(options: argparse.Namespace) -> Iterator[Row]:
    dense_ms = None
    for name, free_gb, *given in (case.split(",") for case in options.cases):
        path, routing = prepare(options.folder, name, options.layers)
        row: Row = {"model": name, "file_gb": path.stat().st_size / 1e9, **routing}
        if not options.only_write:
            row |= {"free_gb": float(free_gb), "disk_gb_per_s": disk_rate(path) / 1e9}
            row |= train(path, float(free_gb), options.steps, given + (_AS_A_MIXTURE if name == "dense" else []))
            dense_ms = row["ms_per_token"] if name == "dense" else dense_ms
            row |= {"over_dense": float(row["ms_per_token"]) / float(dense_ms)} if dense_ms else {}
        yield row


def main(arguments: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches mixtures", description=__doc__)
    parser.add_argument("folder", type=Path, help="where the files are written, or were written before")
    parser.add_argument("--cases", nargs="+", default=CASES, metavar="CASE", help=f"default: {' '.join(CASES)}")
    parser.add_argument("--layers", type=int, help="default: those of each model")
    parser.add_argument("--steps", type=int, default=2, help="default: %(default)s")
    parser.add_argument("--only-write", action="store_true", help="write the files, and print their routing")
    parser.add_argument("--json", type=Path, help="output file for the results")
    options = parser.parse_args(arguments)

    options.folder.mkdir(parents=True, exist_ok=True)
    measure.print_machine()
    rows = []
    for row in run(options):
        rows.append(row)
        measure.write(options.json, {"rows": rows}, quiet=True)
        print(measure.format_row(row), flush=True)
