"""Check and time this build on a CUDA device, in stages that give the most important evidence first.

Each stage writes its rows to a file as they come, and has a time limit of its own. A failure is recorded, the run
continues, and the exit status is 1.
"""

import argparse
import os
import re
import signal
import tempfile
import time
from pathlib import Path

import torch

from benches.gpu import results
from benches.gpu.jobs import Runner
from benches.gpu.stages import ROOT, STAGES, Setting
from tsugi_kpool import ops
from tsugi_kpool.cli.bench.results import describe_gpu
from tsugi_kpool.cli.machine import processor, version

#: `make gpu-pack` puts the pretrained model here. A folder takes precedence over the Hub's model of the same name.
PACKED_MODELS = ROOT / "build" / "gpu" / "models"
#: The GPU memory to allow for each job that runs beside others.
_JOB_BYTES = 10e9


def main(arguments: list[str] | None = None) -> int:
    options = _parse(arguments)
    if not torch.cuda.is_available():
        raise SystemExit("no CUDA device was found; `make gpu-rehearsal` runs these stages on a stand-in")
    if not (ops.available() and ops.native.build_info()["cuda_kernels"]):
        raise SystemExit("this build has no CUDA kernels; run `make setup`")

    # The jobs have sessions of their own, so this process must end them when it is terminated.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    header = _header()
    print(results.format_row(header), flush=True)
    name = re.sub("[^a-z0-9]+", "-", torch.cuda.get_device_name().lower()).strip("-")
    folder = (options.results or ROOT / "benches" / "results" / "gpu" / name).resolve()

    failures = []
    for stage in options.stages or STAGES:
        path = folder / f"{stage}.jsonl"
        _run_stage(stage, path, header, options)
        failures += [(stage, row) for row in results.read(path) if "failure" in row]

    print(f"\nThe results are in {folder}, and the output of each job is in its folder logs.")
    for stage, row in failures:
        print(f"FAILED in {stage}: {results.format_row(row)}")
    return int(bool(failures))


def _parse(arguments: list[str] | None) -> argparse.Namespace:
    legend = "\n".join(f"  {name:<11} {stage.summary}" for name, stage in STAGES.items())
    parser = argparse.ArgumentParser(
        prog="python -m benches gpu",
        description=__doc__,
        epilog=f"stages:\n{legend}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("stages", nargs="*", metavar="STAGE", help="the stages to run (default: all)")
    parser.add_argument("--jobs", type=re.compile, default="", help="run only the jobs that match this expression")
    parser.add_argument("--tiny", action="store_true", help="use tiny models and tensors, to rehearse a run")
    parser.add_argument("--seconds", type=float, help="time limit of each stage (default: 120 for verdict, else 480)")
    parser.add_argument("--results", type=Path, help="output folder (default: benches/results/gpu/DEVICE)")

    options = parser.parse_args(arguments)
    for name in options.stages:
        if name not in STAGES:
            parser.error(f"STAGE is {name!r}, expected one of {', '.join(STAGES)}")
    return options


def _header() -> results.Row:
    return {
        "device": torch.cuda.get_device_name(),
        "kernels_hash": ops.native.build_info()["kernels_hash"],
        "processor": processor(),
        **{package: version(package) for package in ("torch", "transformers", "peft")},
        "gpu": describe_gpu(torch.device("cuda", 0)),
    }


def _run_stage(name: str, path: Path, header: results.Row, options: argparse.Namespace) -> None:
    stage = STAGES[name]
    print(f"\n{name}: {stage.summary}", flush=True)
    logs = path.parent / "logs"
    logs.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    results.append(path, header)
    start = time.monotonic()
    shown = 1

    def show_new_rows() -> None:
        nonlocal shown
        for row in results.read(path)[shown:]:
            print(f"  {results.format_row(row)}", flush=True)
            shown += 1

    with tempfile.TemporaryDirectory() as temporary:
        setting = Setting(Path(temporary), options.tiny, _jobs_at_once())
        for publisher in PACKED_MODELS.glob("*"):
            (setting.folder / publisher.name).symlink_to(publisher)

        runner = Runner(path, logs, setting.folder, start + (options.seconds or stage.seconds))
        for group in stage.groups(setting):
            runner.run([job for job in group if options.jobs.search(job.name)], setting.at_once, show_new_rows)

    if stage.conclude:
        stage.conclude(path)
    is_complete = not (options.tiny or options.jobs.pattern)
    results.append(path, {"stage": name, "seconds": round(time.monotonic() - start), "is_complete": is_complete})
    show_new_rows()


def _jobs_at_once() -> int:
    by_memory = int(torch.cuda.get_device_properties(0).total_memory / _JOB_BYTES)
    return max(1, min(by_memory, len(os.sched_getaffinity(0))))
