"""Runs the notebooks in docs/notebooks and, with --write, saves their outputs.

    .venv/bin/python tools/notebooks.py [--write] [NAME ...]

Like Jupyter, it captures what a cell prints and the value of its last line. %pip lines are skipped. `!tsugi-kpool`
and `!torchrun` run against this checkout.
"""

from __future__ import annotations

import argparse
import ast
import contextlib
import io
import json
import os
import shlex
import sys
import tempfile
from pathlib import Path
from typing import Any

FOLDER = Path(__file__).resolve().parent.parent / "docs" / "notebooks"
#: Their outputs would show the device that ran them, and not the reader's.
WITHOUT_OUTPUTS = ("gpu_report",)


def run(notebook: dict[str, Any]) -> list[list[dict[str, Any]]]:
    """Run the code cells in a shared namespace and return their outputs."""
    names: dict[str, Any] = {"__name__": "__main__"}
    cells = [cell for cell in notebook["cells"] if cell["cell_type"] == "code"]
    return [run_cell("".join(cell["source"]), f"cell {i + 1}", names) for i, cell in enumerate(cells)]


def run_cell(source: str, label: str, names: dict[str, Any]) -> list[dict[str, Any]]:
    if source.startswith("%%writefile "):
        first, _, text = source.partition("\n")
        path = Path(first.split()[1])
        path.write_text(text + "\n")
        return [{"output_type": "stream", "name": "stdout", "text": [f"Writing {path}\n"]}]
    lines = ["" if line.startswith("%") else command(line) for line in source.splitlines()]
    tree = ast.parse("\n".join(lines), label)
    last = tree.body.pop() if tree.body and isinstance(tree.body[-1], ast.Expr) else None
    printed, value = io.StringIO(), None
    with contextlib.redirect_stdout(printed):
        exec(compile(tree, label, "exec"), names)
        if last is not None:
            value = eval(compile(ast.Expression(last.value), label, "eval"), names)
    outputs: list[dict[str, Any]] = []
    if text := printed.getvalue():
        outputs.append({"output_type": "stream", "name": "stdout", "text": text.splitlines(keepends=True)})
    if value is not None:
        data = {"text/plain": repr(value).splitlines(keepends=True)}
        if hasattr(value, "_repr_html_"):
            data["text/html"] = value._repr_html_().splitlines(keepends=True)
        outputs.append({"output_type": "execute_result", "execution_count": None, "metadata": {}, "data": data})
    return outputs


def command(line: str) -> str:
    """Translate a shell line into Python code with the same output."""
    if line.startswith("!tsugi-kpool "):
        return f"assert __import__('tsugi_kpool.__main__').__main__.main({shlex.split(line)[1:]!r}) == 0"
    if line.startswith("!torchrun "):
        start = [sys.executable, "-W", "ignore", "-m", "torch.distributed.run", *shlex.split(line)[1:]]
        return f"print(__import__('subprocess').run({start!r}, check=True, stdout=-1, stderr=-3, text=True).stdout, end='')"
    return line


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("names", nargs="*", help="notebook names without .ipynb (default: all)")
    parser.add_argument("--write", action="store_true", help="save the outputs in the notebooks")
    options = parser.parse_args()
    for path in [FOLDER / f"{name}.ipynb" for name in options.names] or sorted(FOLDER.glob("*.ipynb")):
        notebook = json.loads(path.read_text())
        with tempfile.TemporaryDirectory() as scratch:  # for what the cells write
            before = os.getcwd()
            os.chdir(scratch)
            try:
                outputs = run(notebook)
            finally:
                os.chdir(before)
        if options.write and path.stem not in WITHOUT_OUTPUTS:
            for cell, found in zip((c for c in notebook["cells"] if c["cell_type"] == "code"), outputs, strict=True):
                cell["outputs"] = found
            path.write_text(json.dumps(notebook, indent=1, ensure_ascii=False) + "\n")
        print(f"{path.name}: {len(outputs)} cells ran")
    return 0


if __name__ == "__main__":
    sys.exit(main())
