"""``tsugi-kpool bench``: run the benchmarks of a source checkout. They are not part of the wheel."""

import argparse
import importlib
import sys
from pathlib import Path

from .common import CommandError

#: The repository root, if the package is imported from a checkout.
ROOT = Path(__file__).resolve().parents[3]


def checkout() -> bool:
    """Return whether the package is imported from a source checkout."""
    return (ROOT / "benches" / "__main__.py").is_file()


def main(options: argparse.Namespace) -> int:
    if not checkout():
        raise CommandError(
            f"there are no benchmarks in {ROOT}: they are not in the wheel. Clone the repository and run `python -m benches`"
        )
    sys.path.insert(0, str(ROOT))
    return importlib.import_module("benches.__main__").main(options.arguments)
