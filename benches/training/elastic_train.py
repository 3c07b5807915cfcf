"""``tsugi-kpool train`` with its defaults on two machines, against one: the time to the same held-out loss.

A machine is a process with one thread, and the coordinator is in this process. All train one epoch of chat rows. A time runs
from the first step until the last machine has saved its adapter. The last evaluation follows, and is timed apart.
A second run alone, with fewer steps, shows how much of its time one machine needs for the loss that two have reached.
In "halves", two machines take the same number of steps on half a batch each, and never communicate.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import math
import os
import secrets
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file

from benches import measure
from benches.training.sft import write_rows
from tsugi_kpool.__main__ import main as command
from tsugi_kpool.finetuning.config import FinetuneConfig
from tsugi_kpool.finetuning.training import loop
from tsugi_kpool.finetuning.training.arguments import batch_size
from tsugi_kpool.runlog.server import Server


def work() -> None:
    """Run the command in ``sys.argv``, and print when its first step began, and when it had saved and evaluated."""
    times: dict[str, float] = {}
    channel = sys.stdout
    step = loop.AdapterTrainer.training_step
    save = loop.save_adapter
    evaluate = loop.AdapterTrainer.mean_loss

    def timed_step(*args: Any) -> Any:
        times.setdefault("first step", time.time())
        return step(*args)

    def timed_save(*args: Any) -> None:
        save(*args)
        times["saved"] = time.time()

    def timed_evaluation(*args: Any) -> float:
        loss = evaluate(*args)
        times["evaluated"] = time.time()
        return loss

    loop.AdapterTrainer.mean_loss = timed_evaluation  # type: ignore[assignment]
    loop.AdapterTrainer.training_step, loop.save_adapter, sys.stdout = timed_step, timed_save, sys.stderr
    status = command(sys.argv[1:])
    print(json.dumps(times), file=channel)
    sys.exit(status)


def train(folders: list[Path], arguments: list[str]) -> dict[str, float]:
    """Run one machine for each output folder, all at once."""
    program = [sys.executable, "-c", "from benches.training.elastic_train import work; work()", "train", *arguments]
    with contextlib.ExitStack() as stack:
        processes = []
        for folder in folders:
            pipes: dict[str, Any] = dict(stdout=subprocess.PIPE, stderr=stack.enter_context(open(f"{folder}.log", "w")))
            pipes |= dict(cwd=Path(__file__).parents[2], env=os.environ | {"OMP_NUM_THREADS": "1"})
            processes.append(stack.enter_context(subprocess.Popen([*program, "--out", str(folder)], **pipes)))
            stack.callback(processes[-1].kill)
        for folder, process in zip(folders, processes):
            if process.wait():
                raise RuntimeError(
                    f"{folder.name} ended with {process.returncode}:\n{Path(f'{folder}.log').read_text()}"
                )
        times = [json.load(process.stdout) for process in processes]
    first, *others = (load_file(folder / "adapter_model.safetensors") for folder in folders)
    assert all(torch.equal(first[name], other[name]) for other in others for name in first), "the adapters differ"
    results = json.loads((folders[0] / "train_results.json").read_text())
    before, *_, after = results["held_out_loss"].values()
    start = min(each["first step"] for each in times)
    saved, evaluated = (max(each[name] for each in times) - start for name in ("saved", "evaluated"))
    return {"steps": results["steps"], "seconds": saved, "evaluated": evaluated, "before": before, "loss": after}


def compare(folder: Path, model: str, seed: int) -> dict[str, Any]:
    arguments = [model, str(folder / "data"), "--eval-data", str(folder / "held-out.jsonl"), "--seed", str(seed)]
    one = train([folder / f"one-{seed}"], [*arguments, "--epochs", "1"])
    with contextlib.closing(
        Server("127.0.0.1", 0, key := secrets.token_bytes(16), state=folder / f"state-{seed}")
    ) as server:
        address = ["--coordinator", f"127.0.0.1:{server.port}#{key.hex()}"]
        two = train(
            [folder / f"{name}-{seed}" for name in ("first", "second")], [*arguments, "--epochs", "1", *address]
        )
    half = ["--global-batch-size", str(batch_size(FinetuneConfig(model, "")) // 2), "--max-steps", str(one["steps"])]
    halves = train([folder / f"{name}-half-{seed}" for name in ("first", "second")], [*arguments, *half])
    short = train([folder / f"short-{seed}"], [*arguments, "--max-steps", str(round(0.6 * one["steps"]))])
    row = {"seed": seed, "before": one["before"], "halves_s": halves["seconds"]}
    for name, each in {"one": one, "two": two, "short": short}.items():
        row |= {f"{name}_s": each["seconds"], f"{name}_evaluated_s": each["evaluated"], f"{name}_loss": each["loss"]}
    return row


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches elastic-train", description=__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--rows", type=int, default=400, help="chat rows")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--keep", type=Path, help="a new folder for the machines' logs and results")
    parser.add_argument("--json", type=Path, help="output file for the results")
    o = parser.parse_args(arguments)
    torch.set_num_threads(1)  # the coordinator shares the cores with the machines
    with tempfile.TemporaryDirectory() as temporary:
        (folder := (o.keep or Path(temporary)).resolve()).mkdir(exist_ok=True)
        write_rows(folder, o.rows, False)
        rows = measure.print_rows(compare(folder, o.model, seed) for seed in o.seeds)
    m = {name: statistics.fmean(row[name] for row in rows) for name in rows[0]}
    # The loss of one machine is taken to be linear in the logarithm of its time.
    slope = math.log(m["short_s"] / m["one_s"]) / (m["short_loss"] - m["one_loss"])
    summary = {
        "sooner": m["one_s"] / m["two_s"],
        "sooner_with_evaluation": m["one_evaluated_s"] / m["two_evaluated_s"],
        "sooner_without_communication": m["one_s"] / m["halves_s"],
        "share_of_fall": (m["before"] - m["two_loss"]) / (m["before"] - m["one_loss"]),
        "sooner_to_equal_loss": m["one_s"] * math.exp(slope * max(m["two_loss"] - m["one_loss"], 0)) / m["two_s"],
    }
    print(measure.format_row(summary))
    measure.write(o.json, {"options": {"model": o.model, "rows": o.rows}, "rows": rows, "summary": summary})
