"""``tsugi-kpool predict``: answer a file of new rows, and write them out with their answers."""

import argparse
from pathlib import Path

from ..finetuning.prediction import OPTIONS, predict
from .common import CommandError
from .finetuning import explained

_DEFAULT_FILE = Path("predictions.csv")


@explained
def main(options: argparse.Namespace) -> int:
    if options.file is None and _DEFAULT_FILE.exists():
        raise CommandError(f"{_DEFAULT_FILE} exists. To replace it, pass --out {_DEFAULT_FILE}, or choose another file")

    given = {name: value for name, value in vars(options).items() if name in OPTIONS}
    file = options.file or _DEFAULT_FILE
    predict(options.model, options.data, file, max_new_tokens=options.max_new_tokens, verbose=True, **given)
    return 0
