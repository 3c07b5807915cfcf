"""Quoted error messages exist, the site covers every public name and page, and the notebooks run."""

from __future__ import annotations

import ast
import json
import re
import runpy
from pathlib import Path

import notebooks
import pytest
import reference
import torch

import tsugi_kpool
from tsugi_kpool.backend.frozen.quantized import BUILD_INFO, KERNELS

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
NOTEBOOKS = sorted((DOCS / "notebooks").glob("*.ipynb"))


def sentences() -> list[str]:
    """Return every string literal in the package, with \\0 for interpolated values."""
    found = []
    for path in (ROOT / "python").rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.JoinedStr):
                found.append("".join(v.value if isinstance(v, ast.Constant) else "\0" for v in node.values))
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                found.append(node.value)
    return found


def quoted() -> list[str]:
    text = (DOCS / "troubleshooting.md").read_text()
    return [line.removeprefix("### `").removesuffix("`") for line in re.findall(r"^### `.*`$", text, re.MULTILINE)]


#: A message from PEFT, and an exception name.
OTHERS = {"KeyError: 'KPOOL'", "SyncError"}


def test_each_error_that_is_quoted_can_be_raised():
    known = sentences()
    errors = [error for error in quoted() if error not in OTHERS]
    assert errors
    for error in errors:
        pattern = re.compile(".*?".join(re.escape(part) for part in error.split("...")), re.DOTALL)
        longest = max(error.split("..."), key=len)
        candidates = [sentence for sentence in known if longest in sentence]  # the pattern alone takes quadratic time
        assert any(map(pattern.search, candidates)), f"no error of the package reads {error!r}"


def test_each_public_name_has_a_place_in_the_reference():
    page = (DOCS / "api.md").read_text()
    assert ":::" not in page, "GitHub would show the directive verbatim"
    rendered = runpy.run_path(str(ROOT / "tools" / "site.py"))["with_docstrings"](page)
    places = re.findall(r"^::: tsugi_kpool\.(\w+)$", rendered, re.MULTILINE)
    assert sorted(places) == sorted(set(tsugi_kpool.__all__) - {"__version__"})
    assert len(places) == len(set(places))


def test_page_of_options_matches_the_code():
    assert reference.PAGE.read_text() == reference.page(), "run python -m tools.reference"


def test_each_page_is_in_the_navigation():
    text = (ROOT / "mkdocs.yml").read_text()
    listed = re.findall(r"^ +- (?:\w+: )?([\w/-]+\.(?:md|ipynb))$", text, re.MULTILINE)
    pages = [path.relative_to(DOCS).as_posix() for path in [*DOCS.rglob("*.md"), *DOCS.rglob("*.ipynb")]]
    assert sorted(listed) == sorted(pages)


@pytest.mark.long("every cell of the notebooks")
@pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)
@pytest.mark.filterwarnings("ignore")
@pytest.mark.sample(1)
def test_a_notebook_runs_and_shows_what_it_showed(path, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(KERNELS, torch.float32, "int16 GEMM (AVX2)")  # the report depends on the CPU
    monkeypatch.setitem(BUILD_INFO, "float32_kernel", "torch")
    monkeypatch.setattr("tsugi_kpool.cli.bench.command.default_sizes", lambda *_, **__: ["tiny"])
    monkeypatch.setattr("tsugi_kpool.cli.bench.command.DEFAULT_COMPILE_S", 0)
    notebook = json.loads(path.read_text())
    assert path.stat().st_size < 30_000
    kept = [cell["outputs"] for cell in notebook["cells"] if cell["cell_type"] == "code"]
    shown = notebooks.run(notebook)
    assert sum(map(bool, shown)) >= 2
    if any(kept):  # tools/notebooks.py --write keeps them
        assert [without_numbers(outputs) for outputs in shown] == [without_numbers(outputs) for outputs in kept]


def without_numbers(outputs: list[dict]) -> str:
    """Mask what depends on the machine: timings, the last digits of losses, and whether a rank was waited for."""
    text = re.sub(r', " +waited for [^"]*"', "", json.dumps(outputs))
    return re.sub(r"[\d.]+", "0", re.sub(r" +", " ", text))
