"""Score ``tsugi-kpool train`` without options on rows that it has not seen.

FOLDER holds PolyAI's data (CC BY 4.0, https://github.com/PolyAI-LDN/task-specific-datasets): banking77-train.csv and
banking77-test.csv as published, banking77-10shot.csv with 10 training rows for each label, and restaurants-train.jsonl
and restaurants-test.jsonl, which are RESTAURANTS-8K with the columns question, context and answer, a JSON object. The
tables of facts need no folder. A language model wrote the questions in benches/tables/unseen. The recipe was chosen on
the "reworded" and the "general" ones, and must not be tuned on the "fresh" ones.

Seconds and peak memory are those of the whole ``train`` command. A classifier's merged model must give the same labels
in transformers' pipeline as its adapter does in ``predict``.
"""

import argparse
import csv
import itertools
import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import torch
import transformers

import tsugi_kpool
from benches import measure

ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
DECODER = "HuggingFaceTB/SmolLM2-135M-Instruct"
UNSEEN = Path(__file__).parents[1] / "tables" / "unseen"
Result = dict[str, float | str]


class Task(NamedTuple):
    model: str
    #: Files in FOLDER. Facts have no test file, and are a built-in table or a number of prices.
    train: str | int
    test: str | None = None


TASKS = {
    "encoder-10": Task(ENCODER, "banking77-10shot.csv", "banking77-test.csv"),
    "encoder-all": Task(ENCODER, "banking77-train.csv", "banking77-test.csv"),
    "decoder-10": Task(DECODER, "banking77-10shot.csv", "banking77-test.csv"),
    "slots": Task(DECODER, "restaurants-train.jsonl", "restaurants-test.jsonl"),
    "faq": Task(DECODER, "builtin:faq"),
    "facts-201": Task(DECODER, 201),
    "facts-501": Task(DECODER, 501),
}


def command(*arguments: object, module: str = "tsugi_kpool") -> str:
    words = [sys.executable, "-m", module, *map(str, arguments)]
    return subprocess.run(words, stdout=subprocess.PIPE, text=True, check=True).stdout


def read_table(path: Path) -> list[list[str]]:
    with path.open(encoding="utf-8", newline="") as file:
        return list(csv.reader(file))[1:]


def write_prices(path: Path, count: int) -> Path:
    """Write the prices of made-up products. Many products have the same price."""
    draw = random.Random(count)
    syllables = [consonant + vowel for consonant in "bdfgklmnprstvz" for vowel in "aeiou"]
    names = draw.sample(["".join(name).title() for name in itertools.product(syllables, repeat=3)], count)
    rows = ({"prompt": f"How much is the {name}?", "completion": f"{draw.randint(10, 99)} euros"} for name in names)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
    return path


def check_pipeline(adapter: Path, test: Path) -> None:
    texts = [text for text, _ in read_table(test)][::10]
    command("export", adapter, adapter / "merged", "--mode", "merged")
    pipeline = transformers.pipeline("text-classification", str(adapter / "merged"))
    theirs = [answer["label"] for answer in pipeline(texts, batch_size=16, truncation=True)]
    ours = [row["prediction"] for row in tsugi_kpool.predict(adapter, texts)]
    assert sum(a != b for a, b in zip(ours, theirs, strict=True)) <= 1, "the pipeline gives other labels"


def score_unseen(adapter: Path, test: Path) -> Result:
    """The few test rows that repeat a training row do not count."""
    scores = json.loads(command("evaluate", adapter, test, "--json"))["scores"]
    return {name: scores[name]["accuracy"] for name in ("model", "untrained", "baseline")}


def score_faq(adapter: Path) -> Result:
    """Count the replies that contain their key fact, and the exact answers in conversations of six questions."""
    result: Result = {}
    for name, file in ("reworded", "faq.csv"), ("fresh", "fresh.csv"), ("general", "general.csv"):
        rows = tsugi_kpool.predict(adapter, UNSEEN / file, max_new_tokens=20)
        result[name] = statistics.fmean(str(row["key"]).lower() in str(row["prediction"]).lower() for row in rows)

    facts, draw = read_table(Path(tsugi_kpool.__file__).with_name("data") / "faq.csv"), random.Random(0)
    with (adapter / "chats.jsonl").open("w", encoding="utf-8") as chats:
        for _ in range(10):
            turns = [text for row in draw.sample(facts, 6) for text in row]
            roles = itertools.cycle(["user", "assistant"])
            print(json.dumps([{"role": role, "content": text} for role, text in zip(roles, turns)]), file=chats)
    found = json.loads(command("evaluate", adapter, adapter / "chats.jsonl", "--json"))
    return result | {"in conversations": found["reproduced"] / found["answers"]}


def run(folder: Path | None, work: Path, name: str, options: str, seed: int) -> Result:
    task, out = TASKS[name], work / f"{name}-{seed}"
    if isinstance(task.train, int):
        data: Path | str = write_prices(work / f"{name}.jsonl", task.train)
    else:
        data = folder / task.train if folder and task.test else task.train

    start = time.perf_counter()
    arguments = task.model, data, "--out", out, "--seed", seed, "--overwrite", *options.split()
    *lines, peak = command(*arguments, module="benches.finetuning.train_command").splitlines()
    result: Result = {"seconds": round(time.perf_counter() - start), "peak_gb": round(float(peak), 2)}
    result["threads"] = torch.get_num_threads()
    print(*lines, sep="\n")
    numbers = json.loads((out / "train_results.json").read_text(encoding="utf-8"))

    if folder and task.test:
        if task.model == ENCODER:
            check_pipeline(out, folder / task.test)
        result |= score_unseen(out, folder / task.test)
    else:
        result |= {"model": numbers["reproduced"] / numbers["answers"], "drift": numbers["drift"]}
        result |= score_faq(out) if name == "faq" else {}
    return result


def show(runs: Sequence[list]) -> None:
    for name, options in dict.fromkeys((name, options) for name, options, *_ in runs):
        results = [result for *job, _, result in runs if job == [name, options]]
        print(f"\n{name} {options}")
        keys = dict.fromkeys(key for result in results for key in result if key not in ("commit", "processor"))
        for key in keys:
            layout = "," if key in ("seconds", "peak_gb", "threads") else ".1%"
            cells = (f"{result[key]:>7{layout}}" if key in result else "not run" for result in results)
            print(f"  {key:<17}", *cells)


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches tasks", description=__doc__)
    parser.add_argument("folder", nargs="?", type=Path, metavar="FOLDER")
    parser.add_argument("--tasks", nargs="+", default=list(TASKS), choices=list(TASKS), metavar="TASK")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--options", default="", help="options of train, to compare with its defaults")
    parser.add_argument("--peft", action="store_true", help="train with the same recipe on plain PEFT")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="folder for the adapters (default: a temporary one)")
    parser.add_argument("--json", type=Path, help="JSONL results file; completed runs are skipped")
    options = parser.parse_args(arguments)
    for task in (TASKS[name] for name in options.tasks if TASKS[name].test):
        for file in task.train, task.test:
            if not (options.folder and (options.folder / str(file)).is_file()):
                parser.error(f"FOLDER is {options.folder}, but must hold {file}")

    os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
    flags = " ".join(["--peft"] * options.peft + options.options.split())
    jobs = [(name, flags, seed) for seed in options.seeds for name in options.tasks]
    with tempfile.TemporaryDirectory() as temporary:
        work = options.keep or Path(temporary)
        work.mkdir(parents=True, exist_ok=True)
        show(measure.run_missing(options.json, jobs, lambda *job: run(options.folder, work, *job)))
