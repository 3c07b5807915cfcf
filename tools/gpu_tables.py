"""What the package and the manual take from the results of `make gpu`."""

from collections import defaultdict
from pathlib import Path

from benches.gpu import results

RESULTS = Path(__file__).resolve().parents[1] / "benches" / "results" / "gpu"
#: The stages that a hash of the kernels must have passed on a GPU.
_CHECKS = ("verdict", "sanitizers", "tests")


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
