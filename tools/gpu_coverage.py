"""List the lines that only a GPU runs, and that tests/gpu has not reached. `make gpu-coverage` runs this.

Such a line is in a module for GPUs, in a branch that the device chooses, or names an API for GPUs itself.
"""

import ast
import itertools
import re
import sys
from collections.abc import Iterator
from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[1] / "python" / "tsugi_kpool"
_MODULES = (
    "ops/kinds.py",
    "ops/varlen.py",
    "backend/lora/matmuls.py",
    "models/placement.py",
)
_IS_GPU = re.compile(r"is_cuda|on_cuda|== '(cuda|mps|nccl)'|!= 'cpu'|not [\w.]*(is|on)_cpu|(?<!not )is_launched")
_IS_CPU = re.compile(r"(?<!not )\b\w+\.is_cpu|== 'cpu'|!= 'cuda'|not is_launched|not \(?\w+\.is_cuda")


def gpu_lines(source: str) -> set[int]:
    lines = {number for number, line in enumerate(source.splitlines(), 1) if re.search(r"torch\.(cuda|mps)\.", line)}
    for node in ast.walk(ast.parse(source)):
        blocks = [value for _, value in ast.iter_fields(node) if isinstance(value, list)]
        for statement in itertools.chain(*map(_for_gpus, blocks)):
            lines.update(range(statement.lineno, (statement.end_lineno or 0) + 1))
    return lines


def _for_gpus(block: list[ast.stmt]) -> Iterator[ast.stmt]:
    for index, statement in enumerate(block):
        if not isinstance(statement, ast.If):
            continue

        condition = ast.unparse(statement.test)
        if not _IS_CPU.search(condition):
            yield from statement.body if _IS_GPU.search(condition) and " or " not in condition else ()
        elif " and " not in condition:  # every CPU takes this branch
            yield from statement.orelse
            yield from block[index + 1 :] if isinstance(statement.body[-1], ast.Return) else ()


def main(data_file: str) -> None:
    import coverage

    measured = coverage.Coverage(data_file)
    measured.load()
    total = unreached = 0
    for path in sorted(PACKAGE.rglob("*.py")):
        source = path.read_text(encoding="utf-8")
        _, statements, missing, _ = measured.analysis(str(path))
        lines = set(statements) if path.as_posix().endswith(_MODULES) else gpu_lines(source).intersection(statements)
        total += len(lines)
        for number in sorted(lines.intersection(missing)):
            unreached += 1
            print(f"{path.relative_to(PACKAGE)}:{number}: {source.splitlines()[number - 1].strip()}")
    print(f"{unreached} of {total} statements for GPUs were not reached")


if __name__ == "__main__":
    main(sys.argv[1])
