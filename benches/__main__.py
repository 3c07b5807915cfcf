"""``python -m benches`` lists the benchmarks, and ``python -m benches NAME --help`` shows their options."""

from __future__ import annotations

import ast
import importlib
import sys
from pathlib import Path

FOLDER = Path(__file__).parent
#: Python benchmarks. Each module has ``main(arguments)``, and its docstring's first paragraph is its summary.
PYTHON = {
    "step": "training.step",
    "trainer": "training.trainer",
    "encoders": "training.encoders",
    "families": "training.families",
    "builds": "training.builds",
    "head": "training.head",
    "generate": "training.generate",
    "threads": "training.threads",
    "precision": "training.precision",
    "sft": "training.sft",
    "tasks": "training.tasks",
    "classifiers": "training.classifiers",
    "targets": "training.targets",
    "scores": "training.scores",
    "probe": "training.probe",
    "regroup": "training.regroup",
    "rounding": "training.rounding",
    "memory": "training.memory",
    "needs": "training.needs",
    "large": "training.large",
    "export": "training.export",
    "layer": "kernels.layer",
    "attention": "kernels.attention",
    "names": "kernels.names",
    "quantize": "kernels.quantize",
    "sparse": "kernels.sparse",
    "gpu": "device.main",
    "step-cost": "device.step_cost",
    "launches": "kernels.launches",
    "models": "training.models",
    "link": "training.link",
    "ablation": "training.ablation",
    "trigger": "training.trigger",
    "stragglers": "training.stragglers",
    "straggler-loss": "training.straggler_loss",
    "elastic-loss": "training.elastic_loss",
    "elastic-schedules": "training.elastic_schedules",
    "elastic-actions": "training.elastic_actions",
    "elastic-time": "training.elastic_time",
    "plans": "training.plans",
    "workers": "training.workers",
    "elastic-faults": "training.elastic_faults",
    "elastic-scale": "training.elastic_scale",
    "users": "training.users",
    "faults": "training.faults",
}
#: Benchmarks of earlier releases, and their successors.
RETIRED = {
    **dict.fromkeys(("dora", "experts", "moe"), "models"),
    **dict.fromkeys(("buffer", "cost", "gradient_buffer", "pool"), "link"),
    **dict.fromkeys(("machines", "momentum"), "elastic-loss"),
    **dict.fromkeys(("grid", "products"), "layer"),
    "elastic-train": "workers",
}


def rust() -> dict[str, str]:
    """Map each Rust benchmark to the first line of its file."""
    files = sorted(path for folder in ("kernels", "training") for path in (FOLDER / folder).glob("*.rs"))
    return {path.stem: path.read_text().splitlines()[0].removeprefix("//! ") for path in files}


def main(arguments: list[str] | None = None) -> int:
    """Run the benchmark named by the first argument and return the exit status."""
    arguments = sys.argv[1:] if arguments is None else arguments
    if not arguments or arguments[0] in ("-h", "--help"):
        print_list()
        return 0
    if arguments[0].startswith("-"):  # earlier releases ran `layer` without a name
        arguments = ["layer", *arguments]
    name, *others = arguments
    if name in PYTHON:
        try:
            module = importlib.import_module(f"benches.{PYTHON[name]}")
        except ModuleNotFoundError as error:
            print(
                f"benches: {sys.executable} lacks {error.name or error}: run `make setup`, then .venv/bin/python -m benches {name}",
                file=sys.stderr,
            )
            return 1
        status = module.main(others)
        return status if isinstance(status, int) else 0
    if name in RETIRED:
        print(f"benches: {name} was retired; run `python -m benches {RETIRED[name]}` instead", file=sys.stderr)
    elif name in rust():
        print(f"{name} is run by cargo: cargo bench --bench {name}", file=sys.stderr)
    else:
        print(f"benches: unknown benchmark {name!r}; run `python -m benches` for the list", file=sys.stderr)
    return 2


def print_list() -> None:
    print("python -m benches NAME [--help]:")
    for name, module in PYTHON.items():
        path = FOLDER / f"{module.replace('.', '/')}.py"
        print(f"  {name:<18} {first_sentence(ast.get_docstring(ast.parse(path.read_text())) or '')}")
    print("cargo bench --bench NAME:")
    for name, line in rust().items():
        print(f"  {name:<18} {line}")


def first_sentence(text: str) -> str:
    return " ".join(text.split("\n\n")[0].split())


if __name__ == "__main__":
    sys.exit(main())
