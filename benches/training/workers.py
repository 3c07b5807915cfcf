"""What 4 and 8 workers of ``tsugi-kpool train`` learn with local SGD, against one process.

The workers are processes: ranks with ``--sync-method local-sgd``, or workers at a coordinator. "facts" and
"more-facts" count the reproduced answers of a table of 30 and of 136, and "chat" is the fall of the held-out loss in
one epoch of 400 chat rows. Without ``--model``, they train a Llama of 2 layers with random weights.
"""

import argparse
import contextlib
import json
import random
import secrets
import statistics
import string
import tempfile
from pathlib import Path

import transformers

from benches import measure
from benches.training.sft import write_rows
from support import forked
from support.causal_models import tiny_model
from support.chat_models import byte_tokenizer
from tsugi_kpool.runlog.server import Server

#: The rows of each table. The default model learns only a few rows of the larger one, which magnifies any lag.
FACTS = {"facts": 30, "more-facts": 136}
CHAT_ROWS = 400
TASKS = [*FACTS, "chat"]
GROUPS = ["4 ranks", "8 ranks", "4 workers", "8 workers"]


def write_model(folder: Path) -> None:
    """The head is scaled up, because LoRA cannot make a random one confident."""
    model = tiny_model(hidden_size=64, intermediate_size=128, head_dim=16, initializer_range=0.02)
    model.lm_head.weight.data *= 15
    model.save_pretrained(folder)
    byte_tokenizer().save_pretrained(folder)


def write_facts(path: Path, count: int) -> None:
    draw, letters = random.Random(0), string.ascii_uppercase + string.digits
    keys = draw.sample(letters if count <= len(letters) else [a + b for a in letters for b in letters], count)
    rows = ({"question": f"{key}?", "answer": "".join(draw.choices("abcdefghijklmnop", k=3))} for key in keys)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")


def train(group: str, arguments: list[str | Path], out: Path) -> None:
    count, kind = group.split()
    command = ["-m", "tsugi_kpool", "train", *arguments]
    if kind == "process":
        done = [forked.run(*command, "--out", out)]
    elif kind == "ranks":
        done = forked.run_ranks(int(count), *command, "--out", out, "--sync-method", "local-sgd")
    else:
        with contextlib.ExitStack() as stack:
            key = secrets.token_bytes(16)
            server = stack.enter_context(contextlib.closing(Server("127.0.0.1", 0, key, state=Path(f"{out}-state"))))
            command += ["--coordinator", f"127.0.0.1:{server.port}#{key.hex()}"]
            folders = [out, *(f"{out}-{index}" for index in range(1, int(count)))]
            workers = [stack.enter_context(forked.Python(*command, "--out", folder)) for folder in folders]
            done = [worker.wait() for worker in workers]
    assert not any(each.returncode for each in done), "".join(each.stderr for each in done)


def run(folder: Path, model: str, task: str, group: str, seed: int) -> dict[str, float]:
    data: list[str | Path] = [folder / f"{task}.jsonl"]
    if task == "chat":
        data = [folder / "data", "--eval-data", folder / "held-out.jsonl", "--epochs", "1", "--goal", "generalize"]
    arguments = [model or folder / "model", *data, "--seed", str(seed), "--use-cpu"]

    out = folder / f"{task}-{group.replace(' ', '-')}-{seed}"
    train(group, arguments, out)
    results = json.loads((out / "train_results.json").read_text(encoding="utf-8"))
    if task in FACTS:
        return {"score": results["reproduced"]}
    before, *_, after = results["held_out_loss"].values()
    return {"score": before - after, "loss": after}


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches workers", description=__doc__)
    parser.add_argument("--model", default="")
    parser.add_argument("--tasks", nargs="+", default=TASKS, choices=TASKS)
    parser.add_argument("--groups", nargs="+", default=GROUPS, choices=GROUPS, metavar="GROUP")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--json", type=Path, help="JSONL results file; completed runs are skipped")
    options = parser.parse_args(arguments)
    transformers.utils.logging.disable_progress_bar()
    forked.CONTEXT.set_forkserver_preload(forked.PRELOADED)

    cells = [(options.model, task, group) for task in options.tasks for group in ["1 process", *options.groups]]
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        write_model(folder / "model")
        for task, count in FACTS.items():
            write_facts(folder / f"{task}.jsonl", count)
        write_rows(folder, CHAT_ROWS, False)
        jobs = [(*cell, seed) for seed in options.seeds for cell in cells]
        rows = measure.run_missing(options.json, jobs, lambda *job: run(folder, *job))

    def scores(*cell: str) -> list[float]:
        return [result["score"] for *job, seed, result in rows if tuple(job) == cell and seed in options.seeds]

    print("| task | workers | by seed | of one process |\n| --- | --- | --- | ---: |")
    for model, task, group in cells:
        own, alone = scores(model, task, group), scores(model, task, "1 process")
        share = statistics.fmean(own) / statistics.fmean(alone)
        print(f"| {task} | {group} | {', '.join(f'{each:.4g}' for each in own)} | {share:.1%} |")
