"""Regenerates the manual's tables from benches/results/ and from the code: .venv/bin/python -m tools.tables"""

import functools
import json
import re
from collections.abc import Iterator
from pathlib import Path
from statistics import mean

from benches.distributed import pool_stalls
from support import setup_gains
from tools import gpu_tables, markdown
from tsugi_kpool.cli.bench.measure import Row
from tsugi_kpool.cli.bench.table import cells
from tsugi_kpool.cli.doctor import GPU_RUNS
from tsugi_kpool.finetuning.gguf.families import DECODERS

ROOT = Path(__file__).resolve().parent.parent
DOCS = ROOT / "docs"
RESULTS = ROOT / "benches" / "results"

PRECISION_RUNS = {
    "precision-135m": "SmolLM2-135M, on a CPU",
    "precision-360m-gpu": "SmolLM2-360M, with a GPU's arithmetic",
    "precision-360m-nf4-gpu": "the same in NF4",
}
table = functools.partial(markdown.table, is_numeric=True)


def read_lines(name: str) -> list[list]:
    return [json.loads(line) for line in (RESULTS / name).read_text().splitlines()]


def of_layers(name: str) -> dict:
    return json.loads((RESULTS / "layers" / f"{name}.json").read_text())


def figure(name: str, contender: str, key: str) -> float:
    (found,) = (row for row in of_layers(name)["rows"] if row["contender"] == contender)
    return found[key]


def commit_of(name: str) -> str:
    return of_layers(name)["machine"]["commit"]


def trainer_figures() -> tuple[float, float, float]:
    """Return our speedup, and the peak GB of this package and of the baseline."""
    ours, theirs = (figure("trainer", contender, "peak_mb") / 1000 for contender in ("tsugi", "compiled"))
    return figure("trainer", "compiled", "our_speedup"), ours, theirs


def trl_speedup(method: str) -> float:
    return figure(method, "manual", "over_fastest_trl")


def recovered_time() -> dict[str, list[float]]:
    """Return the share of DDP's lost time that each mode recovers, with rare and with frequent stalls."""
    runs = {(pattern, mode): result for pattern, *_, mode, result in read_lines("sync/stragglers.jsonl")}

    def share(pattern: str, mode: str) -> float:
        ddp = runs[pattern, "DDP"]
        return (ddp["seconds"] - runs[pattern, mode]["seconds"]) / (ddp["seconds"] - ddp["limit"])

    return {mode: [share("rare", mode), share("frequent", mode)] for _, mode in runs if mode != "DDP"}


def readme_table() -> str:
    step = "**{:.1f}×** as fast, in **{:.1f} GB** instead of {:.1f} GB".format(*trainer_figures())
    trl = "SFT is **{:.1f}×** as fast, and DPO **{:.1f}×**".format(*map(trl_speedup, ("sft", "dpo")))
    stalls = f"local SGD recovers at least **{min(recovered_time()['local SGD']):.0%}** of the lost time"
    small, large = (gpu_tables.range_of_speedups(is_small) for is_small in (True, False))
    rows = [
        ["H200: small batches, in bfloat16 and NF4", "Unsloth", f"{small} as fast"],
        ["H200: large batches, in bfloat16 and NF4", "Unsloth", f"{large} as fast"],
        ["CPU: SmolLM2-1.7B under `Trainer`, in bfloat16", "compiled, padding-free PEFT in float32", step],
        ["CPU: SmolLM2-135M with TRL, in bfloat16", "TRL in float32, packed or grouped by length", trl],
        ["4 simulated hosts that stall", "DDP", stalls],
    ]
    return markdown.table(["Job", "Compared with", "Result"], rows)


def steps_table() -> str:
    speedup, *peaks = trainer_figures()
    rows = [["`Trainer`, 1.7B", f"{speedup:.1f}×", "{:.1f} ({:.1f})".format(*peaks), commit_of("trainer")]]
    for method in "sft", "dpo":
        rows.append([f"TRL's {method.upper()}, 135M", f"{trl_speedup(method):.1f}×", "", commit_of(method)])
    return table(["Training step", "Speedup", "Peak GB (baseline)", "Commit"], rows)


def precision_table() -> str:
    rows = []
    for name, label in PRECISION_RUNS.items():
        results = of_layers(name)
        seeds = (row for row in results["rows"] if row["run"] == "int8 trainer")
        shares = ", ".join(f"{seed['kept']:.1%} ± {100 * seed['error']:.1f}" for seed in seeds)
        rows.append([label, str(results["steps"]), shares, commit_of(name)])
    return table(["Share of the fall in loss that is kept", "Steps", "By seed", "Commit"], rows)


def documents_table() -> str:
    rows = []
    for way, label in {"trained": "after training", "prompt": "with the document in the prompt"}.items():
        results = [result for *_, kind, result in read_lines("train/documents-icelake.jsonl") if kind == way]
        totals = []
        for questions in "direct", "rule", "general":
            right, asked = zip(*(map(int, result[questions].split(" of ")) for result in results))
            totals.append(f"{sum(right)} of {sum(asked)}")
        rows.append([label, *totals, results[-1]["commit"]])
    return table(["Right replies", "Direct questions", "Forbidden or conditional", "General knowledge", "Commit"], rows)


def stragglers_table() -> str:
    commit = read_lines("sync/stragglers.jsonl")[-1][-1]["commit"]
    rows = [
        [mode, *(f"{round(100 * share)}%" for share in shares), commit] for mode, shares in recovered_time().items()
    ]
    return table(["Lost time recovered", "Rare stalls", "Frequent stalls", "Commit"], rows)


def trigger_table() -> str:
    runs = read_lines("sync/trigger.jsonl")

    def loss(method: str) -> float:
        return mean(result["loss"] for *_, name, _, result in runs if name == method)

    rows = []
    for method, label in {"round_robin": "round-robin", "variance": "variance trigger"}.items():
        gaps = (loss(f"{method}/{compression}") - loss("DDP") for compression in (100, 400))
        rows.append([label, *(f"{gap:+.3f}" for gap in gaps), runs[-1][-1]["commit"]])
    return table(["Held-out loss above DDP", "1/100 of the bytes", "1/400 of the bytes", "Commit"], rows)


def operators_table() -> str:
    rows = []
    for result in json.loads((RESULTS / "operators.json").read_text())["rows"]:
        if result["rank"] in (16, None):
            shown = cells(Row(**result))
            rows.append([f"`{shown['operator']}`", *(shown[peer].replace("x", "×") for peer in ("eager", "compiled"))])
    return table(["Speedup of", "Over eager torch", "Over compiled torch"], rows)


def gguf_families_table() -> str:
    rows = [[family.title, ", ".join(f"`{name}`" for name in family.model_types)] for family in DECODERS]
    return markdown.table(["GGUF families", "`model_type`"], rows)


def setups_table() -> str:
    columns = [*setup_gains.COLUMNS]
    gains = setup_gains.GAINS.values()
    rows = [[title, *("no" if column in lacks else "yes" for column in columns)] for title, lacks in gains]
    return markdown.table(["Setup", *columns], rows)


def tables() -> Iterator[tuple[Path, str]]:
    """Yield (page, table). A table is found on its page by the first cell of its header."""
    yield ROOT / "README.md", readme_table()
    yield DOCS / "support.md", gguf_families_table()
    yield DOCS / "gpu.md", gpu_tables.steps_table()
    yield DOCS / "gpu.md", setups_table()
    yield DOCS / "operators.md", operators_table()
    for make in steps_table, precision_table, documents_table, stragglers_table, trigger_table:
        yield DOCS / "benchmark.md", make()
    yield DOCS / "benchmark.md", pool_stalls.table(read_lines("sync/pool-stalls-zen3.jsonl"))


def main() -> None:
    GPU_RUNS.write_text(json.dumps(gpu_tables.passed_runs()) + "\n")
    for page, new in tables():
        first_cell = new[: new.index("|", 1) + 1]
        (old,) = re.findall(rf"^{re.escape(first_cell)}.*\n(?:\|.*\n)*", page.read_text(), re.MULTILINE)
        page.write_text(page.read_text().replace(old, new))


if __name__ == "__main__":
    main()
