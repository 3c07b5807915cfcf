"""``tsugi-kpool train``: check the data, tokenize it, and only then load the model. ``--json`` does not import torch."""

from __future__ import annotations

import argparse
import importlib.util
import io
import sys

from ...data import DataError
from ..common import CommandError
from .dataset import Examples, prepare, show_example


def main(options: argparse.Namespace) -> int:
    if options.json and not options.dry_run:
        raise CommandError("--json prints the examples instead of training on them, and needs --dry-run")
    if options.data is None and not options.json:
        raise CommandError(f"expected MODEL and DATA, but got only {options.model!r}")
    if isinstance(sys.stdout, io.TextIOWrapper):  # JSON is always UTF-8, and a terminal may not show every character
        sys.stdout.reconfigure(encoding="utf-8" if options.json else None, errors="backslashreplace")
    try:
        return _run(options)
    except DataError as error:
        raise CommandError(str(error)) from None


def _run(options: argparse.Namespace) -> int:
    examples = Examples(options.model if options.data is None else options.data, options)
    if options.json:
        examples.print_json()
        return 0
    held_out = Examples(options.eval_data, options, options.dataset_test_split) if options.eval_data else None
    needed = ["matplotlib"] * (not options.dry_run) + ["bitsandbytes"] * options.load_in_4bit
    if missing := [name for name in needed if importlib.util.find_spec(name) is None]:
        raise CommandError(f"{' and '.join(missing)} must be installed: pip install {' '.join(missing)}")

    from .model import load_tokenizer

    tokenizer, max_length = load_tokenizer(options)
    data = prepare(examples, held_out, tokenizer, max_length, options.eval_fraction)
    if options.dry_run:
        show_example(data.train[0], tokenizer)
        return 0

    from .run import run

    return run(options, tokenizer, data)
