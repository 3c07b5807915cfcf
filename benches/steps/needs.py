"""What ``tsugi-kpool train`` says that it needs, beside what it takes. Needs Linux.

Other arguments go to the command. Its lines are printed with their times. Resident
memory counts mapped files, also the weights that ``--load-in-4bit`` reads only once. Private memory does not.
"""

import argparse
import contextlib
import itertools
import json
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil

from benches import measure
from benches.steps.trainer import MODEL
from tsugi_kpool.finetuning.progress import ticking


def watch(command: list[str]) -> tuple[list[tuple[float, str]], list[tuple[int, int]]]:
    """Return the lines of a command with their seconds, and samples of its resident and its private bytes."""
    lines, start = [(0.0, "")], time.monotonic()
    samples: list[tuple[int, int]] = []

    def sample() -> None:
        with contextlib.suppress(psutil.Error):
            memory = process.memory_info()
            samples.append((memory.rss, memory.rss - memory.shared))

    with psutil.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process, ticking(sample):
        for line in process.stdout:
            lines.append((time.monotonic() - start, line))
            print(f"{lines[-1][0]:6.0f} s  {line}", end="", flush=True)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)
    return lines, samples


def run(model: str, data: str, options: list[str], out: str) -> dict[str, float]:
    lines, samples = watch([sys.executable, "-m", "tsugi_kpool", "train", model, data, "--out", out, *options])
    results = json.loads(Path(out, "train_results.json").read_text())
    times, text = [seconds for seconds, _ in lines], "".join(line for _, line in lines)
    ((gigabytes, duration, unit),) = re.findall(r"about ([\d.]+) GB of memory.*\n.*\n +roughly ([\d.]+) (\w)", text)
    resident, private = (max(each) / 1e9 for each in zip(*samples))

    return {
        "first_estimate_s": next(seconds for seconds, line in lines if line.startswith("needs")),
        "first_step_s": next(seconds for seconds, line in lines if line.startswith("plan")),
        "longest_silence_s": max(end - start for start, end in itertools.pairwise(times)),
        "estimated_minutes": float(duration) * (60 if unit == "h" else 1),
        "minutes": times[-1] / 60,
        "outside_steps": 1 - results["seconds"] / times[-1],
        "estimated_gb": float(gigabytes),
        "resident_gb": resident,
        "private_gb": private,
        **{name: results[name] for name in ("steps", "answers", "reproduced")},
    }


def main(arguments: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches needs", description=__doc__, allow_abbrev=False)
    parser.add_argument("--model", default=MODEL, help="a chat model (default: %(default)s)")
    parser.add_argument("--data", default="builtin:faq", help="default: %(default)s")
    parser.add_argument("--out", help="keep the results in this folder")
    parser.add_argument("--jsonl", type=Path, help="append the figures to this file")
    options, others = parser.parse_known_args(arguments)

    measure.print_machine()
    with tempfile.TemporaryDirectory() as folder:
        figures = run(options.model, options.data, others, options.out or folder)
    print(measure.format_row(figures))
    measure.append_run(options.jsonl, [Path(options.model).name, " ".join(others), figures])
