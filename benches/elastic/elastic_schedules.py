"""Seeded fault schedules of an elastic run in simulated time: every delta must be counted exactly once."""

from __future__ import annotations

import argparse
import logging
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from benches.measure import append_run
from support.elastic_schedules import run_schedule


def check_seeds(name: str, run: Callable[[int], Counter], count: int, key: str, arguments: list[str] | None) -> int:
    """Run the benchmark ``elastic-<name>``: one schedule per seed. Its results list what happened under ``key``."""
    description = sys.modules[run.__module__].__doc__
    parser = argparse.ArgumentParser(prog=f"python -m benches elastic-{name}", description=description)
    parser.add_argument("--schedules", type=int, default=count)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--json", type=Path, help="JSONL results file")
    options = parser.parse_args(arguments)
    logging.getLogger("tsugi_kpool").setLevel(logging.ERROR)
    happened, failed = Counter(), []
    for seed in range(options.first_seed, options.first_seed + options.schedules):
        try:
            happened += run(seed)
        except Exception as error:
            failed.append(seed)
            print(f"seed {seed}: {error!r}", flush=True)
    print(f"{options.schedules - len(failed)} of {options.schedules} schedules passed, with {dict(happened)}")
    append_run(options.json, [name, {"schedules": options.schedules, "failed": failed, key: happened}])
    return 1 if failed else 0


def main(arguments: list[str] | None = None) -> int:
    return check_seeds("schedules", run_schedule, 1000, "faults", arguments)
