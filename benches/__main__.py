"""``python -m benches`` lists the benchmarks, and ``python -m benches NAME --help`` shows their options."""

from __future__ import annotations

import ast
import importlib
import sys
from pathlib import Path

FOLDER = Path(__file__).parent
#: Python benchmarks by subject. Each module has ``main(arguments)``, and its docstring begins with its summary.
SUBJECTS = {
    "Kernels and layers": {
        "layer": "kernels.layer",
        "attention": "kernels.attention",
        "quantize": "kernels.quantize",
        "sparse": "kernels.sparse",
    },
    "GPUs": {
        "gpu": "gpu.main",
        "step-cost": "device.step_cost",
        "graphs": "device.graphs",
        "launches": "kernels.launches",
    },
    "Training steps and memory": {
        "trainer": "steps.trainer",
        "families": "steps.families",
        "head": "steps.head",
        "generate": "steps.generate",
        "probe": "steps.probe",
        "regroup": "steps.regroup",
        "memory": "steps.memory",
        "needs": "steps.needs",
        "large": "steps.large",
        "mixtures": "steps.mixtures",
    },
    "Precision": {
        "precision": "steps.precision",
        "rounding": "steps.rounding",
        "gradients": "steps.gradients",
    },
    "Fine-tuning from data": {
        "sft": "finetuning.sft",
        "examples": "finetuning.examples",
        "tasks": "finetuning.tasks",
        "documents": "finetuning.documents",
        "classifiers": "finetuning.classifiers",
        "targets": "finetuning.targets",
        "scores": "finetuning.scores",
        "export": "finetuning.export",
        "ollama-library": "finetuning.ollama_library",
        "ollama-model": "finetuning.ollama_model",
    },
    "Local SGD and pools": {
        "link": "distributed.link",
        "ablation": "distributed.ablation",
        "trigger": "distributed.trigger",
        "stragglers": "distributed.stragglers",
        "straggler-loss": "distributed.straggler_loss",
        "pool-stalls": "distributed.pool_stalls",
        "users": "distributed.users",
        "faults": "distributed.faults",
    },
    "Elastic training": {
        "elastic-loss": "elastic.elastic_loss",
        "elastic-time": "elastic.elastic_time",
        "elastic-schedules": "elastic.elastic_schedules",
        "elastic-actions": "elastic.elastic_actions",
        "elastic-faults": "elastic.elastic_faults",
        "elastic-scale": "elastic.elastic_scale",
        "plans": "elastic.plans",
        "workers": "elastic.workers",
    },
}
PYTHON = {name: module for modules in SUBJECTS.values() for name, module in modules.items()}


def rust() -> dict[str, str]:
    """Map each Rust benchmark to the first line of its file."""
    files = sorted(FOLDER.glob("*/*.rs"))
    return {path.stem: path.read_text().splitlines()[0].removeprefix("//! ") for path in files}


def main(arguments: list[str] | None = None) -> int:
    """Run the benchmark named by the first argument and return the exit status."""
    arguments = sys.argv[1:] if arguments is None else arguments
    if not arguments or arguments[0] in ("-h", "--help"):
        print_list()
        return 0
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
    if name in rust():
        print(f"{name} is run by cargo: cargo bench --bench {name}", file=sys.stderr)
    else:
        print(f"benches: unknown benchmark {name!r}; run `python -m benches` for the list", file=sys.stderr)
    return 2


def print_list() -> None:
    print("`tsugi-kpool bench` times every operator. `python -m benches NAME [--help]` runs one of these:")
    for subject, modules in SUBJECTS.items():
        print(f"\n{subject}:")
        for name, module in modules.items():
            path = FOLDER / f"{module.replace('.', '/')}.py"
            print(f"  {name:<18} {first_sentence(ast.get_docstring(ast.parse(path.read_text())) or '')}")
    print("\nRust, with `cargo bench --bench NAME`:")
    for name, line in rust().items():
        print(f"  {name:<18} {line}")


def first_sentence(text: str) -> str:
    return " ".join(text.split("\n\n")[0].split())


if __name__ == "__main__":
    sys.exit(main())
