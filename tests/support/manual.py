"""The Python blocks of the manual, which tests and benchmarks run as they are."""

from __future__ import annotations

import re
from pathlib import Path

DOCS = Path(__file__).resolve().parents[2] / "docs"


def blocks_of(page: Path) -> list[tuple[int, str]]:
    """Return (first line number, code) for each Python block."""
    text = page.read_text()
    found = re.finditer(r"^```python\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    return [(text.count("\n", 0, match.start(1)) + 1, match.group(1)) for match in found]


def block_with(page: str, text: str) -> str:
    """Return the first block of a page that contains this text."""
    return next(block for _, block in blocks_of(DOCS / page) if text in block)
