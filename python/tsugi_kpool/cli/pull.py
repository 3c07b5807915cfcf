"""``tsugi-kpool pull``: write an elastic run's global adapter as a PEFT checkpoint."""

import argparse

from .elastic import opened


def main(options: argparse.Namespace) -> int:
    with opened(options.address, options.key_file, options.run) as run:
        version, steps = run.pull(options.into, version=options.version, overwrite=options.overwrite)
    print(f"Wrote version {version} (step {steps:,}) of run {run.id} to {options.into}.")
    return 0
