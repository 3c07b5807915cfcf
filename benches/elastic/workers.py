"""What several workers of ``tsugi-kpool train`` learn, and how soon, against one process.

The workers are processes of one thread: "ddp" for ranks without options, "ranks" with ``--sync-method local-sgd``, and
"workers" at a coordinator. "facts" and "more-facts" count the reproduced answers among 30 and 136, and "chat"
is the fall of the held-out loss in one epoch of 400 chat rows. Without ``--model``, they train a Llama of 2 layers with
random weights. "facts-201", "encoder-10" and "encoder-all" are the pretrained tasks of ``python -m benches tasks``.
"""

import argparse
import contextlib
import json
import math
import random
import secrets
import statistics
import string
import tempfile
import time
from pathlib import Path

import transformers

from benches import measure
from benches.finetuning import tasks
from benches.finetuning.sft import write_rows
from support import forked
from support.causal_models import tiny_model
from support.chat_models import byte_tokenizer
from tsugi_kpool.runlog.server import Server

#: The rows of each table. The default model learns only a few rows of the larger one, which magnifies any lag.
FACTS = {"facts": 30, "more-facts": 136}
CHAT_ROWS = 400
TASKS = [*FACTS, "chat"]
PRETRAINED = ["facts-201", "encoder-10", "encoder-all"]
GROUPS = ["4 ranks", "8 ranks", "4 workers", "8 workers"]
PAIRS = ["2 ddp", "2 ranks", "2 workers"]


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
    elif kind == "ddp":
        done = forked.run_ranks(int(count), *command, "--out", out)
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


def run(folder: Path, public: Path, model: str, task: str, group: str, seed: int) -> dict[str, float]:
    data: list[str | Path] = [folder / f"{task}.jsonl"]
    if task == "chat":
        data = [folder / "data", "--eval-data", folder / "held-out.jsonl", "--epochs", "1", "--goal", "generalize"]
    if known := tasks.TASKS.get(task):
        model = model or known.model
        data = [
            public / known.train if isinstance(known.train, str) else tasks.write_prices(Path(data[0]), known.train)
        ]
    arguments = [model or folder / "model", *data, "--seed", str(seed), "--use-cpu"]

    out = folder / f"{task}-{group.replace(' ', '-')}-{seed}"
    start = time.perf_counter()
    train(group, arguments, out)
    command_s = round(time.perf_counter() - start, 1)

    results = json.loads((out / "train_results.json").read_text(encoding="utf-8"))
    found = {"score": results["reproduced"], "seconds": round(results["seconds"], 1), "command_s": command_s}
    if known and known.test:
        found["score"] = tasks.score_unseen(out, public / known.test)["model"]
    elif task == "chat":
        before, *_, after = results["held_out_loss"].values()
        found |= {"score": before - after, "loss": after}
    return found


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches workers", description=__doc__)
    parser.add_argument("--model", default="")
    parser.add_argument("--tasks", nargs="+", default=TASKS, choices=TASKS + PRETRAINED)
    parser.add_argument("--data", type=Path, default=Path(), help="the folder of BANKING77, as for tasks")
    parser.add_argument("--groups", nargs="+", default=GROUPS, choices=GROUPS + PAIRS, metavar="GROUP")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--json", type=Path, help="JSONL results file; completed runs are skipped")
    options = parser.parse_args(arguments)
    transformers.utils.logging.disable_progress_bar()
    forked.CONTEXT.set_forkserver_preload(forked.PRELOADED)

    cells = [
        (options.model, task, group)
        for task in options.tasks
        for group in dict.fromkeys([*options.groups, "1 process"])
    ]
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        write_model(folder / "model")
        for task, count in FACTS.items():
            write_facts(folder / f"{task}.jsonl", count)
        write_rows(folder, CHAT_ROWS, False)
        jobs = [(*cell, seed) for seed in options.seeds for cell in cells]
        rows = measure.run_missing(options.json, jobs, lambda *job: run(folder, options.data, *job))

    def values(name: str, *cell: str) -> list[float]:
        runs = (result for *job, seed, result in rows if tuple(job) == cell and seed in options.seeds)
        return [result.get(name, math.nan) for result in runs]

    print("| task | workers | by seed | of one process | steps end sooner by | the command ends sooner by |")
    print("| --- | --- | --- | ---: | ---: | ---: |")
    for model, task, group in cells:
        score, seconds, command_s = (
            statistics.fmean(values(name, model, task, group))
            / statistics.fmean(values(name, model, task, "1 process"))
            for name in ("score", "seconds", "command_s")
        )
        by_seed = ", ".join(f"{each:.4g}" for each in values("score", model, task, group))
        print(f"| {task} | {group} | {by_seed} | {score:.1%} | {1 / seconds:.2f}x | {1 / command_s:.2f}x |")
