"""``tsugi-kpool predict``: answer a file of new rows, and write them out with their answers."""

import argparse
from pathlib import Path

from ..finetuning.console import Console
from ..finetuning.prediction import predict_to_file
from .common import CommandError
from .finetuning import config_from, explained

_DEFAULT_FILE = Path("predictions.csv")


@explained
def main(options: argparse.Namespace) -> int:
    if options.file is None and _DEFAULT_FILE.exists():
        raise CommandError(f"{_DEFAULT_FILE} exists. To replace it, pass --out {_DEFAULT_FILE}, or choose another file")

    file = options.file or _DEFAULT_FILE
    predict_to_file(config_from(options), file, options.max_new_tokens, Console(), options.probabilities)
    return 0
