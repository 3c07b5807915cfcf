"""``tsugi-kpool train``: call ``finetune``, or with ``--dry-run`` show what it would train. ``--json`` does not import torch."""

import argparse
import itertools
import sys

from ...finetuning.api import finetune
from ...finetuning.config import FinetuneConfig
from ...finetuning.console import Console
from ...finetuning.dataset import read_data
from ...finetuning.errors import Interrupted
from ...finetuning.folder import with_run_format
from ..common import CommandError, colored
from ..finetuning import config_from, explained


@explained
def main(options: argparse.Namespace) -> int:
    if options.json and not options.dry_run:
        raise CommandError("--json prints the examples instead of training on them, and needs --dry-run")
    if options.json and options.data is None and options.config is None:
        options.data = options.model
    if options.config is None and options.data is None:
        raise CommandError(
            f"expected MODEL and DATA or --config, but got {f'only {options.model!r}' if options.model else 'neither'}"
        )
    config = config_from(options, options.config)
    if options.json:
        read_data(config, Console(file=sys.stderr))[0].write_json_lines(sys.stdout)
    elif options.dry_run:
        _show_first_row(with_run_format(config), Console())
    else:
        try:
            finetune(config, verbose=True)
        except Interrupted as interruption:
            return 128 + interruption.signal
    return 0


def _show_first_row(config: FinetuneConfig, console: Console) -> None:
    examples, held_out = read_data(config, console)
    with console.capturing():
        from ...finetuning.planning.plan import make_plan

        plan = make_plan(config, examples, held_out, console)
    console.say("plan", str(plan))

    source, data = plan.source, plan.data
    if source.is_encoder:
        *ids, label = data.train[0].ids.tolist()
        console.say("example", "the label is marked [[like this]]:")
        print(f"\n{source.tokenizer.decode(ids)} {colored(f'[[{plan.task.labels[label]}]]', 'green')}")
        return
    rows = data.train.rows
    shown = [data.train[i] for i in range(1 if examples.texts else int((rows == rows[0]).sum()))]
    trained, total = sum(each.trained.sum() for each in shown), sum(len(each.ids) for each in shown)
    console.say("example", f"{trained} of {total} tokens are trained, marked [[like this]]:")
    for ids, mask in shown:
        text = ""
        for is_trained, run in itertools.groupby(zip(ids.tolist(), mask), key=lambda token: token[1]):
            part = source.tokenizer.decode([token for token, _ in run], clean_up_tokenization_spaces=False)
            text += colored(f"[[{part}]]", "green") if is_trained else part
        print(f"\n{text}")
