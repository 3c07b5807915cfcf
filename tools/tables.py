"""Regenerates the manual's tables and README's chart from benches/results/: .venv/bin/python -m tools.tables"""

import functools
import json
import re
from collections.abc import Iterator
from pathlib import Path
from statistics import mean

from benches.distributed import pool_stalls
from benches.steps import gradients
from support import setup_gains
from tools import gpu_tables, markdown
from tools.chart import Families, chart, without_size
from tsugi_kpool.cli.bench.measure import Row
from tsugi_kpool.cli.bench.table import cells
from tsugi_kpool.cli.doctor import GPU_RUNS

ROOT = Path(__file__).resolve().parent.parent
RESULTS = ROOT / "benches" / "results"
CHART = ROOT / "docs" / "images" / "families.svg"

#: The prefix of each CPU's results of ``trainer``.
TRAINER_CPUS = {
    "Zen 1": "trainer-zen1",
    "Zen 3": "trainer-zen3",
    "Skylake": "trainer",
    "VNNI": "trainer-vnni",
    "AMX Xeon": "trainer-amx",
}
MIXTURES = {"dense": "dense, Q4_K_M", "qwen3-30b-a3b": "Qwen3-30B-A3B, Q4_K_M", "gpt-oss-20b": "gpt-oss-20b, MXFP4"}
TASKS = {
    "encoder-10": "77 intents, 770 rows, MiniLM",
    "encoder-all": "77 intents, 10,003 rows, MiniLM",
    "decoder-10": "77 intents, 770 rows, SmolLM2-135M",
    "slots": "restaurant slots as JSON, SmolLM2-135M",
}
TUNED_DATA = {
    "banking": "BANKING77: 77 intents",
    "trec": "TREC: 6 kinds of question",
    "sst2": "SST-2: sentiment of short sentences",
    "sick": "SICK: entailment of pairs",
    "mpqa": "MPQA: imbalanced polarity",
    "german": "German tweets: sentiment",
}
UNTOUCHED_DATA = {
    "emotion": "TweetEval: 4 emotions, not tuned on",
    "reviews": "Customer reviews, not tuned on",
}
GPU_STEPS = {
    "1B, bfloat16, A100": ("1B,16,8192", "A100"),
    "8B, NF4, A100": ("8B,nf4,8192", "A100"),
    "8B, NF4, half padding, A100": ("8B,nf4,8192-chat", "A100"),
    "1B, bfloat16, r=256, A100": ("1B,16,8192,rank256", "A100"),
    "Qwen3-30B-A3B with its experts, A100": ("30B-A3B,16,8192", "A100"),
    "1B, float16, T4": ("1B,16,8192", "T4"),
    "8B, NF4, T4": ("8B,nf4,8192", "T4"),
}
LINK_METHODS = {
    "one adapter, DDP": "DDP",
    "one adapter, in parts": "local SGD",
    "torchft DiLoCo, every 32, averaging": "torchft's DiLoCo, every 32 steps",
    "torchft DiLoCo, every 64, averaging": "torchft's DiLoCo, every 64 steps",
}
table = functools.partial(markdown.table, is_numeric=True)


def read_lines(name: str) -> list[list]:
    return [json.loads(line) for line in (RESULTS / name).read_text().splitlines()]


def figure(name: str, key: str, **where: object) -> float:
    """Return ``key`` of the one row of a result file in layers/ that has the values ``where``."""
    rows = json.loads((RESULTS / "layers" / f"{name}.json").read_text())["rows"]
    (found,) = (row for row in rows if key in row and where.items() <= row.items())
    return found[key]


def times(ratio: float) -> str:
    return f"{ratio:.1f}×"


def against_peft_table() -> str:
    results = {(task, options): result for task, options, _, result in read_lines("train/commands-skylake.jsonl")}
    rows = []
    for task, label in {"encoder-10": TASKS["encoder-10"], "faq": "30 trained facts, SmolLM2-135M"}.items():
        ours, peft = results[task, ""], results[task, "--peft"]
        accuracy = f"{ours['model']:.0%} ({peft['model']:.0%})"
        minutes = f"{ours['seconds'] / 60:.1f} ({peft['seconds'] / 60:.1f})"
        memory = f"{ours['peak_gb']:.1f} ({peft['peak_gb']:.1f})"
        rows.append([label, accuracy, minutes, memory])
    return table(["Whole command", "Accuracy (PEFT)", "Minutes (PEFT)", "Peak GB (PEFT)"], rows)


def tasks_table() -> str:
    runs = read_lines("train/tasks-skylake.jsonl")
    rows = []
    for task, label in TASKS.items():
        results = [result for name, options, _, result in runs if (name, options) == (task, "")]
        scores = (mean(result[key] for result in results) for key in ("model", "untrained", "baseline"))
        rows.append([label, *(f"{score:.0%}" for score in scores)])
    return table(["Task", "Trained", "Untrained", "Baseline"], rows)


def classifiers_table() -> str:
    runs = read_lines("train/classifiers-skylake.jsonl")

    def percent(key: str, data_sets: list[list[dict[str, float]]]) -> float:
        return 100 * mean(mean(result[key] for result in seeds) for seeds in data_sets)

    def cell(model: str, size: str, names: list[str]) -> str:
        data_sets = [[result for *job, _, result in runs if job == ["test", model, size, name]] for name in names]
        if not all(data_sets):
            return "not run"
        ours, textbook, frozen = (percent(key, data_sets) for key in ("train", "textbook", "frozen"))
        return f"{ours:.1f} ({textbook:.1f}, {frozen:.1f})"

    sizes = {"1000": "1,000 rows", "8x": "8 per label"}
    columns = [(model, size) for size in sizes for model in ("MiniLM", "DistilBERT")]
    groups = {label: [data] for data, label in TUNED_DATA.items()}
    groups["**Mean of these six**"] = [*TUNED_DATA]
    groups |= {label: [data] for data, label in UNTOUCHED_DATA.items()}

    rows = [[label, *(cell(*column, names) for column in columns)] for label, names in groups.items()]
    return table(["Accuracy in % (textbook, frozen)", *(f"{model}, {sizes[size]}" for model, size in columns)], rows)


def trainer_table() -> str:
    rows = []
    for cpu, prefix in TRAINER_CPUS.items():
        eager_run, dtype = ("compiled", "-bfloat16") if "AMX" in cpu else ("350", "")
        eager = functools.partial(figure, f"{prefix}-{eager_run}", contender=f"peft{dtype}")
        compiled = functools.partial(figure, f"{prefix}-compiled", contender=f"compiled{dtype}")
        ours = functools.partial(figure, f"{prefix}-350", contender="tsugi")

        speedups = (times(peer("our_speedup")) for peer in (eager, compiled))
        peaks = "{:.1f} ({:.1f}, {:.1f})".format(*(each("peak_mb") / 1000 for each in (ours, eager, compiled)))
        rows.append([cpu, *speedups, peaks])
    return table(["Step of 337 tokens", "Over eager PEFT", "Over compiled PEFT", "Peak GB (eager, compiled)"], rows)


def families(cpu: str = "zen1") -> Families:
    rows = json.loads((RESULTS / "layers" / f"families-{cpu}.json").read_text())["families"]
    return {row.pop("family"): row for row in rows}


def families_chart() -> str:
    return chart(families(), "2 threads of an AMD EPYC (Zen 1, AVX2)")


def families_table() -> str:
    zen3 = families("zen3")
    rows = []
    for name, result in families().items():
        speedup = "{speedup:.2f}× ({lowest:.2f} to {highest:.2f})".format_map(result)
        peaks = "{peak_mb:,.0f} ({peer_peak_mb:,.0f})".format_map(result)
        generation = times(result["generate"]) if "generate" in result else ""
        over_eager = f"{result['over_eager']:.2f}×"
        on_zen3 = f"{zen3[name]['speedup']:.2f}×" if name in zen3 else "not run"
        rows.append([without_size(name), speedup, over_eager, peaks, generation, on_zen3])

    header = ["Family", "Speedup (range)", "Over eager PEFT", "Peak MB (PEFT)", "`generate`", "Speedup on Zen 3"]
    return table(header, rows)


def trl_table() -> str:
    def cell(method: str, contender: str) -> str:
        return times(figure(f"{method}-zen3", "over_fastest_trl", contender=contender))

    rows = [
        ["`use_backend` with TRL's defaults", cell("sft", "trl defaults + tsugi"), "not run"],
        ["[the manual's recipes](frameworks.md#trl)", cell("sft", "manual"), cell("dpo", "manual")],
    ]
    return table(["Speedup over TRL", "SFT", "DPO"], rows)


def workers_table() -> str:
    results = {(task, group): result for _, task, group, _, result in read_lines("sync/workers.jsonl")}
    labels = {task: TASKS[task] for task in ("encoder-10", "encoder-all")} | {"facts-201": "201 facts, SmolLM2-135M"}
    groups = {"2 ddp": "Two ranks of DDP", "2 workers": "Two workers at a coordinator"}

    def cell(task: str, group: str) -> str:
        alone, result = results[task, "1 process"], results[task, group]
        steps = f"{alone['seconds'] / result['seconds']:.2f}×"
        return f"{steps} ({alone['command_s'] / result['command_s']:.2f}×)" if "command_s" in result else steps

    rows = [[label, *(cell(task, group) for group in groups)] for task, label in labels.items()]
    return table(["Speedup of the steps (of the whole command)", *groups.values()], rows)


def plans_table() -> str:
    rows = [[name, f"{result['speedup']:.2f}×"] for name, result in read_lines("sync/plans.jsonl")]
    return table(["Hosts and link", "Speedup over the best host"], rows)


def generation_table() -> str:
    rows = []
    for contender in ("use_backend", "chat"):
        ratios = (
            figure("generate-skylake", f"over_{peer}", rows=count, contender=contender)
            for count in (1, 8)
            for peer in ("PEFT", "llama.cpp")
        )
        rows.append([f"`{contender}`", *map(times, ratios)])
    return table(
        ["Tokens per second", "1 row, merged PEFT", "1 row, llama.cpp", "8 rows, merged PEFT", "8 rows, llama.cpp"],
        rows,
    )


def trigger_table() -> str:
    runs = read_lines("sync/trigger-epyc.jsonl")
    methods = {
        "Round-robin, 1/100": "round_robin/100",
        "1/400": "round_robin/400",
        "Variance trigger, 1/100": "variance/100",
        "1/400 ": "variance/400",
    }
    rows = []
    for task, ranks in sorted({(task, ranks) for task, ranks, *_ in runs}, key=lambda each: each[::-1]):
        ddp, *others = (
            [run[-1]["loss"] for run in runs if (*run[:2], run[4]) == (task, ranks, method)]
            for method in ("DDP", *methods.values())
        )
        gaps = (f"{mean(losses) - mean(ddp):+.3f}" for losses in others)
        rows.append(["small GPT" if task == "gpt" else task.split("/")[-1], str(ranks), str(len(ddp)), *gaps])
    return table(["Loss above DDP", "Ranks", "Seeds", *map(str.strip, methods)], rows)


def link_table() -> str:
    def computing(hosts: list[dict[str, float]]) -> float:
        return mean(host["compute_seconds"] / host["seconds"] for host in hosts)

    rows = []
    for link, file in ("50 Mbit/s, 20 ms", "link-50-20"), ("10 Mbit/s, 100 ms", "link-10-100"):
        runs = {method: hosts for method, _, hosts in read_lines(f"sync/link-skylake/{file}.jsonl")}
        alone = computing(runs.pop("one adapter, no communication"))
        for method, hosts in runs.items():
            share = computing(hosts) / alone
            sent, loss = (mean(host[key] for host in hosts) for key in ("training_megabytes", "loss"))
            rows.append([f"{link}: {LINK_METHODS[method]}", f"{share:.0%}", f"{sent:.1f}", f"{loss:.3f}"])
    return table(["Link and method", "Time computing", "MB sent", "Held-out loss"], rows)


def stragglers_table() -> str:
    runs = {(run[0], run[1], run[4]): run[-1] for run in read_lines("sync/stragglers-zen5.jsonl")}
    settings = [(pattern, hosts) for pattern in ("rare", "frequent", "pause") for hosts in (4, 8)]
    ddp = [runs[pattern, hosts, "DDP"] for pattern, hosts in settings]

    rows = [["DDP's seconds", *(f"{each['seconds']:.0f}" for each in ddp)]]
    rows.append(["the limit's seconds", *(f"{each['limit']:.0f}" for each in ddp)])
    for mode in dict.fromkeys(mode for *_, mode in runs if mode != "DDP"):
        saved = (
            each["seconds"] - runs[pattern, hosts, mode]["seconds"] for each, (pattern, hosts) in zip(ddp, settings)
        )
        rows.append([mode, *(f"{s / (each['seconds'] - each['limit']):.0%}" for s, each in zip(saved, ddp))])
    return table(["Lost time recovered", *(f"{pattern}, {hosts}" for pattern, hosts in settings)], rows)


def straggler_loss_table() -> str:
    runs = read_lines("sync/straggler-loss-zen3.jsonl")
    ddp = {run[4]: run[-1] for run in runs if run[0] == "DDP"}
    shares: dict[str, list[str]] = {}
    for method, pattern, _, _, seed, result in sorted(runs, key=lambda run: run[4]):
        first = ddp[seed]["first_loss"]
        if method != "DDP":
            share = (first - result["loss"]) / (first - ddp[seed]["loss"])
            shares.setdefault(f"{method}, {pattern}", []).append(f"{share:.1%}")
    return table(["Share of DDP's fall in loss", "Seed 0", "Seed 1"], [[name, *each] for name, each in shares.items()])


def graphs_table() -> str:
    rows = []
    for run in json.loads((RESULTS / "layers" / "graphs-zen3.json").read_text())["rows"]:
        model, weights, _, *options = run["workload"].split(",")
        label = ", ".join([model, "NF4" if weights == "nf4" else "bfloat16", *options])
        times = (f"{run[f'{name}_ms']:.0f}" for name in ("peft", "eager", "graphs"))
        growths = (f"{run[f'{name}_over_eager'] - 1:+.0%}" for name in ("tokens", "reserved"))
        rows.append([label, *times, str(run["captures"]), *growths])
    return table(["Host's ms per step", "PEFT", "eager", "with graphs", "graphs", "tokens", "reserved memory"], rows)


def step_cost_table() -> str:
    runs = json.loads((RESULTS / "layers" / "step-cost.json").read_text())["rows"]
    times_ms = {(run["workload"], gpu, run["contender"]): ms for run in runs for gpu, ms in run["device_ms"].items()}
    contenders = {
        "hub": "PEFT as it loads",
        "liger": "Liger-Kernel",
        "no-pad": "padding-free PEFT",
        "python": "pure Python build",
        "train": "as in `train`, without int8",
    }
    rows = []
    for label, (workload, gpu) in GPU_STEPS.items():
        unfused, others = (
            times_ms[workload, gpu, "unfused"],
            (times_ms.get((workload, gpu, name)) for name in contenders),
        )
        rows.append([label, *(f"{unfused / ms:.2f}" if ms else "not modelled" for ms in others)])
    return table(["Speedup over unfused PEFT, 8,192 tokens", *contenders.values()], rows)


def int8_cost_table() -> str:
    runs = json.loads((RESULTS / "layers" / "step-cost-int8.json").read_text())["rows"]
    times_ms = {(run["workload"], gpu, run["contender"]): ms for run in runs for gpu, ms in run["device_ms"].items()}
    gpus = {"T4": "T4", "4090": "RTX 4090", "A100": "A100", "H100": "H100"}
    rows = []
    for workload in dict.fromkeys(run["workload"] for run in runs):
        model, weights, tokens, *options = workload.split(",")
        label = ", ".join([model, "NF4" if weights == "nf4" else "16 bits", f"{int(tokens):,} tokens", *options])
        rows.append(
            [label, *(f"{times_ms[workload, gpu, 'train'] / times_ms[workload, gpu, 'int8']:.2f}" for gpu in gpus)]
        )
    return table(["Estimated speedup of int8", *gpus.values()], rows)


def operators_table() -> str:
    """The large cases at the default rank. Each cell has the value with 1 thread, and then that with 2."""
    runs = [json.loads((RESULTS / "operators" / f"zen5-threads-{count}.json").read_text()) for count in (1, 2)]
    columns = ["rate", "limit", "eager", "compiled"]
    rows = []
    for both in zip(*(run["rows"] for run in runs), strict=True):
        if both[0]["size"] != "large" or both[0]["rank"] not in (16, None):
            continue
        one, two = (cells(Row(**row)) for row in both)
        measured = [_with_one_unit(one[name], two[name]).replace("x", "×") for name in columns]
        rows.append([f"`{one['operator']}`", one["dtype"], one["shape"], *measured])
    return table(["Zen 5, with 1 / 2 threads", "dtype", "shape", *columns], rows)


def _with_one_unit(first: str, second: str) -> str:
    number, _, unit = first.partition(" ")
    return f"{number if second.endswith(f' {unit}') else first} / {second}"


def mixtures_table() -> str:
    header = ["Passes of 2,048 tokens", "File GB", "Free GB", "Peak GB", "GB read per step (GB/s of the disk)"]
    header += ["ms per token (over dense)", "GB with the whole file (estimate)", "Minutes (estimate)"]
    results = json.loads((RESULTS / "train" / "mixtures.json").read_text())
    formats = ["{file_gb:.1f}", "{free_gb:g}", "{peak_gb:.1f}", "{read_gb_per_step:.1f} ({disk_gb_per_s:.1f})"]
    formats += ["{ms_per_token:.1f} ({over_dense:.2f}×)", "{with_whole_file_gb:.1f} ({estimated_gb:.1f})"]
    formats += ["{minutes:.1f} ({estimated_minutes:g})"]

    rows = []
    for row in results["rows"]:
        label = MIXTURES[row["model"]] + (", checkpointing" if "checkpointing" in row["passes"] else "")
        rows.append([label, *(each.format(**row) for each in formats)])
    return table(header, rows)


def gguf_families_table() -> str:
    from tsugi_kpool.finetuning.gguf.families import DECODERS as FAMILIES

    rows = []
    for family in FAMILIES:
        model_types = ", ".join(f"`{name}`" for name in family.model_types)
        scalings = ", ".join(f"`{name}`" for name in family.rope_types if name != "default")
        rows.append([family.title, model_types, scalings or "none"])
    return markdown.table(["Family", "`model_type`", "RoPE scaling"], rows)


def setups_table() -> str:
    columns = [*setup_gains.COLUMNS]
    gains = setup_gains.GAINS.values()
    rows = [[title, *("no" if column in lacks else "yes" for column in columns)] for title, lacks in gains]
    return markdown.table(["Setup", *columns], rows)


def tables() -> Iterator[tuple[Path, str]]:
    """Yield (page, table). A table is found on its page by the first cell of its header."""
    yield ROOT / "docs" / "engines.md", gguf_families_table()
    yield ROOT / "docs" / "frameworks.md", setups_table()
    yield ROOT / "docs" / "kernels.md", step_cost_table()
    yield ROOT / "docs" / "kernels.md", graphs_table()
    yield ROOT / "docs" / "kernels.md", int8_cost_table()
    yield ROOT / "docs" / "precision.md", gradients.table(read_lines("layers/gradients-zen3.jsonl"))
    yield ROOT / "docs" / "operators.md", operators_table()
    yield ROOT / "docs" / "benchmark.md", trainer_table()
    yield ROOT / "docs" / "benchmark.md", mixtures_table()
    of_layers = families_table, generation_table
    of_sync = workers_table, plans_table, trigger_table, link_table, stragglers_table, straggler_loss_table
    for make in *of_layers, trl_table, against_peft_table, tasks_table, classifiers_table, *of_sync:
        yield ROOT / "docs" / "benchmark.md", make()
    yield ROOT / "docs" / "benchmark.md", pool_stalls.table(read_lines("sync/pool-stalls-zen3.jsonl"))


def main() -> None:
    CHART.write_text(families_chart(), encoding="utf-8")
    GPU_RUNS.write_text(json.dumps(gpu_tables.passed_runs()) + "\n")
    for page, new in tables():
        first_cell = new[: new.index("|", 1) + 1]
        (old,) = re.findall(rf"^{re.escape(first_cell)}.*\n(?:\|.*\n)*", page.read_text(), re.MULTILINE)
        page.write_text(page.read_text().replace(old, new))


if __name__ == "__main__":
    main()
