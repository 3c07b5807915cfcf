"""``tsugi-kpool bench``: time the operators, or run a named benchmark of a source checkout."""

import argparse
import importlib
import sys
from pathlib import Path

from ..common import CommandError

#: The repository root, if the package is imported from a checkout.
ROOT = Path(__file__).resolve().parents[4]


def checkout() -> bool:
    """Return whether the package is imported from a source checkout."""
    return (ROOT / "benches" / "__main__.py").is_file()


def main(options: argparse.Namespace) -> int:
    if options.arguments:
        return _run_named(options)

    # A named benchmark may set the environment before it imports torch.
    from .command import time_operators

    return time_operators(options)


def _run_named(options: argparse.Namespace) -> int:
    name = options.arguments[0]
    for option, value in vars(options).items():
        if option not in ("command", "arguments") and value is not None and value is not False:
            flag = f"--{option.replace('_', '-')}"
            raise CommandError(
                f"{flag} is for the operators, not for {name!r}. Put a benchmark's options after its name"
            )

    if not checkout():
        raise CommandError(
            f"{name!r} would be a benchmark of the repository, and they are not in the wheel. Clone it and run "
            "`python -m benches`, or time the operators with `tsugi-kpool bench`"
        )
    sys.path.insert(0, str(ROOT))
    return importlib.import_module("benches.__main__").main(options.arguments)
