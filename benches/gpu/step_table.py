"""Checks the contenders' first steps against each other, and prints the table of whole steps."""

import math
import statistics
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path

from benches.gpu import results, workloads
from benches.gpu.results import Row

#: How far a contender may be from the median of all. They differ in their rounding and in their dropout masks.
_TOLERANCES = {"loss": 0.005, "gradient_norm": 0.05, "trained": 0.0}
#: The timed rows of each contender, by setup and kind of batch.
Table = dict[tuple[str, str], dict[str, Row]]


def table_of(rows: Sequence[Row]) -> Table:
    table: Table = defaultdict(dict)
    for row in rows:
        if "tokens_s" in row:
            table[row["setup"], row["batches"]][row["contender"]] = row
    order = [(setup.name, batches) for setup in workloads.SETUPS for batches in setup.batches]
    return {workload: table[workload] for workload in order if workload in table}


def disagreements(table: Table) -> Iterator[Row]:
    for (setup, batches), contenders in table.items():
        for name, tolerance in _TOLERANCES.items():
            finite = [row[name] for row in contenders.values() if math.isfinite(row[name])]
            median = statistics.median(finite or [math.nan])
            for contender, row in contenders.items():
                if not abs(row[name] - median) <= tolerance * median:
                    failure = f"{name} is {row[name]:.5g}, and the median of all contenders is {median:.5g}"
                    yield {"contender": contender, "setup": setup, "batches": batches, "failure": failure}


def conclude(path: Path) -> None:
    table = table_of(results.read(path))
    wrong = list(disagreements(table))
    for row in wrong:
        results.append(path, row)
        table[row["setup"], row["batches"]].pop(row["contender"], None)

    for (setup, batches), contenders in table.items():
        print(f"\n  {f'{setup}, {batches}':<34} tokens/s  ours is  peak GB  first step  GPU busy")
        for name in filter(contenders.__contains__, workloads.CONTENDERS):
            print(f"    {name:<32}{_cells(contenders[name], contenders.get(workloads.OURS))}")


def _cells(row: Row, ours: Row | None) -> str:
    ratio = f"{ours['tokens_s'] / row['tokens_s']:.2f}x" if ours else "-"
    return f"{row['tokens_s']:9,.0f}{ratio:>9}{row['peak_gb']:9.1f}{row['first_step_s']:10.1f} s{row['busy']:10.0%}"
