"""What the package and the manual take from the results of `make gpu`."""

from collections import defaultdict
from pathlib import Path

from benches.gpu import results, step_table, workloads
from benches.gpu.results import Row
from tools import markdown

RESULTS = Path(__file__).resolve().parents[1] / "benches" / "results" / "gpu"
#: The stages that a hash of the kernels must have passed on a GPU.
_CHECKS = ("verdict", "sanitizers", "tests")


def beside_unsloth() -> dict[tuple[str, str], tuple[Row, Row]]:
    """Return our row and Unsloth's for each setup and kind of batch on the H200."""
    table = step_table.table_of(results.read(RESULTS / "nvidia-h200" / "steps.jsonl"))
    if wrong := [*step_table.disagreements(table)]:
        raise ValueError(f"the contenders have computed different steps: {wrong}")
    return {workload: (rows[workloads.OURS], rows[workloads.UNSLOTH]) for workload, rows in table.items()}


def range_of_speedups(is_small: bool) -> str:
    pairs = (pair for (_, batches), pair in beside_unsloth().items() if (batches == "small") == is_small)
    speedups = [ours["tokens_s"] / theirs["tokens_s"] for ours, theirs in pairs]
    return f"**{min(speedups):.1f}× to {max(speedups):.1f}×**"


def steps_table() -> str:
    rows = []
    for (setup, batches), (ours, theirs) in beside_unsloth().items():
        speed = f"{ours['tokens_s']:,.0f}", f"{ours['tokens_s'] / theirs['tokens_s']:.2f}×"
        rows.append([f"{setup}: {batches}", *speed, f"{ours['peak_gb']} ({theirs['peak_gb']})"])
    return markdown.table(["Model and batch", "Tokens/s", "Over Unsloth", "Peak GB (Unsloth)"], rows, is_numeric=True)


def passed_runs(folder: Path = RESULTS) -> dict[str, list[str]]:
    """Return the GPUs on which each hash of the kernels has passed all checks."""
    devices = defaultdict(list)
    for of_device in sorted(folder.glob("*")):
        files = [of_device / f"{stage}.jsonl" for stage in _CHECKS]
        if not all(map(Path.exists, files)):
            continue

        stages = [results.read(file) for file in files]
        hashes = {header["kernels_hash"] for header, *_ in stages}
        are_complete = all(rows[-1].get("is_complete") for rows in stages)
        if len(hashes) == 1 and are_complete and not any("failure" in row for rows in stages for row in rows):
            devices[hashes.pop()].append(stages[0][0]["device"])
    return dict(devices)
