"""The fault matrix: what every rank does when one of them fails, with real processes.

tests/support/fault_matrix.py defines the cases. Results are written as cases finish, and a second invocation runs only the
remaining ones. The exit status is 0 if all cases passed.
"""

from __future__ import annotations

import argparse
import json
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benches.measure import machine
from support.fault_cases import LIMIT_S
from support.fault_matrix import all_cases, run_case


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m benches faults", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="each fault once")
    parser.add_argument("--jobs", type=int, default=2 * (os.cpu_count() or 1), help="cases at a time")
    parser.add_argument("--only", default="", help="cases whose name has this in it, as 'kill | local'")
    parser.add_argument("--again", action="store_true", help="also what the file has as passed already")
    parser.add_argument("--json", type=Path, help="default: benches/results/sync/faults-PROCESSOR.json")
    options = parser.parse_args(arguments)
    info = machine()
    name = "-".join(info["processor"].lower().replace("(", " ").replace(")", " ").replace("@", " ").split())
    path = options.json or Path(__file__).parents[1] / "results" / "sync" / f"faults-{name}.json"
    results = json.loads(path.read_text()) if path.exists() else {"machine": info, "limit_s": LIMIT_S, "cases": {}}
    done = {} if options.again else {n: row for n, row in results["cases"].items() if row["passed"]}
    cases = [c for c in all_cases(options.quick) if options.only in c.name and c.name not in done]
    print(f"{info['processor']}: {len(cases)} cases to run, {len(done)} have passed before")
    print(f"{'fault':28} {'mode':18} ranks  store   {'seconds':>7}  outcome")
    failed = 0
    with ThreadPoolExecutor(options.jobs) as executor:
        for case, outcome in zip(cases, executor.map(run_case, cases)):
            where = "rank 0" if case.store_in_rank_0 else "apart"
            verdict = outcome.what if outcome.passed else f"FAILED: {outcome.what}"
            print(
                f"{case.fault:28} {case.mode:18} {case.ranks:5}  {where:6}  {outcome.seconds:7.1f}  {verdict}",
                flush=True,
            )
            failed += not outcome.passed
            row = {"passed": outcome.passed, "outcome": outcome.what, "seconds": round(outcome.seconds, 2)}
            results["cases"][case.name] = row | {"store": where}
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(json.dumps(results, indent=1) + "\n")
    print(f"{len(cases) - failed} passed, {failed} failed; written to {path}")
    return 1 if failed else 0
