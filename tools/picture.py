"""Regenerates the manual's figure and headline tables from benches/results/: .venv/bin/python -m tools.picture"""

from __future__ import annotations

import functools
import json
import re
import statistics
from collections.abc import Iterator
from html import escape
from pathlib import Path
from typing import Any

from tools import markdown

ROOT = Path(__file__).resolve().parent.parent
RESULTS = ROOT / "benches" / "results"
LINKS = RESULTS / "sync" / "link-epyc"
PICTURE = ROOT / "docs" / "pictures" / "measured.svg"

WORKLOADS = {
    "full": "SmolLM2-135M",
    "long": "SmolLM2-135M, 1,024 tokens",
    "padded": "SmolLM2-135M, padded",
    "1b": "Llama-3.2-1B layers",
    "nf4": "SmolLM2-135M, NF4",
}
OTHER_WORKLOADS = {
    "short": "SmolLM2-135M, 192 tokens",
    "nf4 decode": "NF4, single-token decode",
    "gemm": "GEMM, 1024 × 2048 × 2048",
}
EAGER = "tsugi bfloat16"
#: The results of `benches step` on Zen 4 by instruction set, and on Skylake.
CPUS, SKYLAKE = {"AVX2": "step-avx2", "AVX-512": "step"}, "step-skylake"
ALONE, TORCHFT = "one adapter, no communication", "torchft DiLoCo"
METHODS = {"one adapter, DDP": "DDP", "one adapter, in parts": "Local SGD", f"{TORCHFT}, every 32, averaging": TORCHFT}
INK, GREY, BLUE, LIGHT_BLUE, PALE = "#1f2328", "#59636e", "#0969da", "#80b8f5", "#8c959f"
table = functools.partial(markdown.table, is_numeric=True)


def layer_results(name: str) -> dict[str, Any]:
    return json.loads((RESULTS / "layers" / f"{name}.json").read_text())


def step_rows(name: str) -> dict[tuple[str, str], dict[str, Any]]:
    return {(row["workload"], row["contender"]): row for row in layer_results(name)["rows"]}


def link_rows() -> Iterator[tuple[str, str, float, float]]:
    """Yield (link, method, share of time spent computing, tokens per second), relative to the run without communication."""
    for mbit, ms in ((50, 20), (10, 100)):
        lines = (LINKS / f"link-{mbit}-{ms}.jsonl").read_text().splitlines()
        runs = {name: hosts for name, _, hosts in map(json.loads, lines)}
        shares = {name: statistics.mean(h["compute_seconds"] / h["seconds"] for h in runs[name]) for name in runs}
        rates = {name: statistics.mean(h["tokens_per_second"] for h in runs[name]) for name in runs}
        for name, method in METHODS.items():
            if name in runs:
                yield f"{mbit} Mbit/s, {ms} ms", method, shares[name] / shares[ALONE], rates[name] / rates[ALONE]


def step_table(
    title: str, workloads: dict[str, str], columns: dict[str, tuple[str, str, str]], form: str = "{:.2f}×"
) -> str:
    """Each column is given by its result file, its contender and the key of its value."""

    def cell(workload: str, name: str, contender: str, key: str) -> str:
        row = step_rows(name).get((workload, contender))
        return "" if row is None else form.format(row[key])

    rows = [[label, *(cell(workload, *column) for column in columns.values())] for workload, label in workloads.items()]
    return table([title, *columns], [row for row in rows if any(row[1:])])


def precision_table() -> str:
    rows = []
    for name in ("135m", "360m", "nf4", "gpt2"):
        vnni, avx2 = (layer_results(f"precision-{name}{suffix}") for suffix in ("", "-avx2"))
        exact = [row for row in vnni["rows"] if "before" in row]
        before, after = (statistics.mean(row[key] for row in exact) for key in ("before", "loss"))
        kept = (results["kept"].get(f"int8 {setting}") for setting in ("backward", "all") for results in (vnni, avx2))
        label = vnni["model"].split("/")[1] + ", NF4" * vnni["nf4"]
        rows.append([label, str(len(exact)), f"{before:.3f} to {after:.3f}", *(f"{k:.1%}" if k else "" for k in kept)])
    columns = [f"{setting}, {kernel}" for setting in ("Default", "int8 forward") for kernel in ("VNNI", "AVX2")]
    return table(["Base model", "Seeds", "Held-out loss in float32", *columns], rows)


def trl_table(method: str) -> str:
    untrained, *rows = layer_results(method.lower())["rows"]
    cells = [
        [
            f"`{row['contender']}`",
            f"{row['tokens_per_s']:.0f}",
            f"{row['over_fastest_trl']:.2f}×",
            f"{row['held_out']:.3f}",
        ]
        for row in rows
    ]
    return table([method, "Tokens/s", "Over fastest TRL", f"Held-out loss, from {untrained['held_out']:.3f}"], cells)


def tables() -> Iterator[tuple[Path, str]]:
    """Yield (page, table). A table is found on its page by the first cell of its header."""
    benchmarks = ROOT / "docs" / "benchmark.md"
    avx2, avx512, int8 = *CPUS.values(), f"{EAGER} int8"
    columns = {
        "AVX2": (avx2, EAGER, "speedup"),
        "AVX2, over compiled PEFT": (avx2, EAGER, "over_fastest"),
        "AVX-512": (avx512, EAGER, "speedup"),
        "Skylake": (SKYLAKE, EAGER, "speedup"),
    }
    yield ROOT / "README.md", step_table("Workload", WORKLOADS, columns)
    columns = {
        "Default": (avx2, EAGER, "speedup"),
        "Two threads": (f"{avx2}-2-threads", EAGER, "speedup"),
        "int8 forward": (avx2, int8, "speedup"),
        "Over compiled PEFT": (avx2, EAGER, "over_fastest"),
    }
    yield benchmarks, step_table("Speedup with AVX2", WORKLOADS | OTHER_WORKLOADS, columns)
    contenders = {"Default": EAGER, "int8 forward": int8, "float32": "tsugi float32"}
    columns = {title: (avx512, contender, "speedup") for title, contender in contenders.items()}
    yield benchmarks, step_table("Speedup with AVX-512", WORKLOADS | OTHER_WORKLOADS, columns)
    columns = {title: (SKYLAKE, contender, "speedup") for title, contender in contenders.items()}
    columns["Default, limited to AVX2"] = (f"{SKYLAKE}-avx2", EAGER, "speedup")
    yield benchmarks, step_table("Speedup on Skylake", WORKLOADS | OTHER_WORKLOADS, columns)
    names = ("peft float32", "peft bfloat16", "tsugi float32", EAGER)
    columns = {each.replace("peft", "PEFT").removeprefix("tsugi "): ("step", each, "peak_mb") for each in names}
    yield benchmarks, step_table("Peak memory in MB", WORKLOADS, columns, "{:.0f}")
    yield benchmarks, precision_table()
    yield from ((benchmarks, trl_table(method)) for method in ("SFT", "DPO"))
    rows = [[f"{method}, {link}", f"{share:.0%}", f"{rate:.0%}"] for link, method, share, rate in link_rows()]
    yield benchmarks, table(["Method, link and round trip", "Time computing", "Tokens/s"], rows)


def text(
    x: float, y: float, words: str, anchor: str = "start", size: int = 13, ink: str = INK, bold: bool = False
) -> str:
    weight = ' font-weight="bold"' if bold else ""
    return f'<text x="{x:.1f}" y="{y}" text-anchor="{anchor}" font-size="{size}" fill="{ink}"{weight}>{escape(words)}</text>'


def box(x: float, y: float, width: float, height: float, fill: str) -> str:
    return f'<rect x="{x}" y="{y}" width="{width:.1f}" height="{height}" rx="2" fill="{fill}"/>'


def baseline(x: float, label: str) -> Iterator[str]:
    yield f'<line x1="{x:.1f}" y1="72" x2="{x:.1f}" y2="268" stroke="{INK}" stroke-dasharray="4 3"/>'
    yield text(x, 284, label, "middle", size=12, ink=GREY)


def speedup_panel() -> Iterator[str]:
    yield text(24, 34, "Training-step speedup, one LoRA adapter", size=15, bold=True)
    yield text(24, 54, "bfloat16 model, over eager PEFT in its fastest dtype", size=12, ink=GREY)
    zero, fills = 204, dict(zip(CPUS, (BLUE, LIGHT_BLUE)))
    speedups = {(w, cpu): step_rows(name)[w, EAGER]["speedup"] for w in WORKLOADS for cpu, name in CPUS.items()}
    scale = 220 / max(speedups.values())
    for i, (workload, label) in enumerate(WORKLOADS.items()):
        yield text(zero - 8, 96 + 38 * i, label, "end")
        for j, (cpu, fill) in enumerate(fills.items()):
            y, speedup = 76 + 38 * i + 16 * j, speedups[workload, cpu]
            yield box(zero, y, scale * speedup, 14, fill)
            yield text(zero + scale * max(speedup, 1) + 6, y + 11, f"{speedup:.2f}×", size=12, bold=True)
    for x, (cpu, fill) in zip((24, 90), fills.items()):
        yield box(x, 274, 12, 12, fill)
        yield text(x + 17, 284, cpu, size=12, ink=GREY)
    yield from baseline(zero + scale, "PEFT")


def throughput_panel() -> Iterator[str]:
    yield text(510, 34, "Training on a slow link", size=15, bold=True)
    yield text(510, 54, "two hosts, small GPT, share of time spent computing", size=12, ink=GREY)
    zero, scale = 630, 190
    for i, (link, method, share, _) in enumerate(row for row in link_rows() if row[1] != TORCHFT):
        y, is_ddp = 88 + 62 * i, method == "DDP"
        yield text(zero - 8, y + 12, method, "end")
        yield text(zero - 8, y + 28, link, "end", size=12, ink=GREY)
        yield box(zero, y, scale * share, 32, PALE if is_ddp else BLUE)
        yield text(zero + scale * share - 6, y + 21, f"{share:.0%}", "end", ink="#ffffff", bold=True)
    yield from baseline(zero + scale, "no communication")


def draw() -> str:
    machine = layer_results("step")["machine"]
    threads = f"{machine['threads']} thread{'s' * (machine['threads'] != 1)}"
    hardware = f"CPU: {machine['processor']}, {threads}. torch {machine['torch'].split('+')[0]}."
    head = '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 890 326" width="890" height="326" '
    return "\n".join(
        [
            head + 'font-family="Helvetica, Arial, sans-serif">',
            "<title>Speedup over PEFT, and local SGD against DDP on a slow link</title>",
            '<rect width="890" height="326" rx="8" fill="#ffffff" stroke="#d0d7de"/>',
            *speedup_panel(),
            text(24, 312, hardware, size=12, ink=GREY),
            *throughput_panel(),
            text(510, 312, "CPU: AMD EPYC, 1 thread per host. Emulated link.", size=12, ink=GREY),
            "</svg>\n",
        ]
    )


def main() -> None:
    PICTURE.write_text(draw())
    for page, new in tables():
        first_cell = new[: new.index("|", 1) + 1]
        (old,) = re.findall(rf"^{re.escape(first_cell)}.*\n(?:\|.*\n)*", page.read_text(), re.MULTILINE)
        page.write_text(page.read_text().replace(old, new))


if __name__ == "__main__":
    main()
