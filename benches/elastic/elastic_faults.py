"""Seeded fault schedules of an elastic run on real processes and stores: every delta must be counted exactly once."""

from __future__ import annotations

import argparse
from collections import Counter
from pathlib import Path

from benches.measure import append_run, load_runs
from support import elastic_faults
from support.elastic_faults import STORES, run_schedules
from support.processes import preload


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m benches elastic-faults", description=elastic_faults.__doc__)
    parser.add_argument("--stores", nargs="+", choices=STORES, default=STORES)
    parser.add_argument("--schedules", type=int, default=60, help="per store")
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--jobs", type=int, default=10, help="schedules at a time; they mostly sleep")
    parser.add_argument("--json", type=Path, help="JSONL results file; completed schedules are skipped")
    options = parser.parse_args(arguments)
    preload(elastic_faults.__name__)
    seeds, status = range(options.first_seed, options.first_seed + options.schedules), 0
    for store in options.stores:
        results = {seed: result for name, seed, result in load_runs(options.json) if name == store and seed in seeds}
        for seed, result in run_schedules(store, [seed for seed in seeds if seed not in results], options.jobs):
            append_run(options.json, [store, seed, results.setdefault(seed, result)])
        for seed, result in results.items():
            if "error" in result:
                print(f"{store}, seed {seed}: {result['error']}")
                status = 1
        passed = [result["faults"] for result in results.values() if "error" not in result]
        happened = dict(Counter(fault for faults in passed for fault in faults))
        print(f"{store}: {len(passed)} of {len(seeds)} schedules passed, with faults {happened}", flush=True)
    return status
