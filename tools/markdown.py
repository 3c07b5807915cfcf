"""Markdown for the generated parts of the docs."""

from collections.abc import Iterable, Sequence


def table(header: Sequence[str], rows: Iterable[Sequence[str]], is_numeric: bool = False) -> str:
    """Format a table. With ``is_numeric``, all columns but the first are right-aligned."""
    lines = [header, ["---", *["---:" if is_numeric else "---"] * (len(header) - 1)], *rows]
    return "".join("| " + " | ".join(cell.replace("|", r"\|") for cell in line) + " |\n" for line in lines)
