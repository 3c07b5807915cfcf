"""``tsugi-kpool train``: call ``finetune``, or with ``--dry-run`` show what it would train. ``--json`` does not import torch."""

import argparse
import sys

from ...finetuning.api import finetune
from ...finetuning.config import FinetuneConfig
from ...finetuning.console import Console
from ...finetuning.errors import FinetuneError, Interrupted
from ...finetuning.folder import with_run_format
from ...finetuning.reading import read_data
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
        read_data(config, Console(file=sys.stderr), opens_model=False)[0].write_json_lines(sys.stdout)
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
        from ...finetuning.export.checks import check_config
        from ...finetuning.planning.needs import check_needs
        from ...finetuning.planning.plan import make_plan
        from ...finetuning.tasks import writes_text

        plan = make_plan(config, examples, held_out, console)
        console.say("plan", str(plan))
        try:
            check_needs(plan, console)
            check_config(config, plan.source, console, plan.data.examples)
        except FinetuneError as error:  # the run may be meant for another machine
            console.warn(str(error))

    train = plan.data.train
    shown = [train[i] for i in range(1 if plan.data.examples.texts else int((train.rows == train.rows[0]).sum()))]
    trained, total = sum(each.trained.sum() for each in shown), sum(len(each.ids) for each in shown)
    subject = f"{trained} of {total} tokens are trained," if writes_text(plan.source) else "the label is"
    console.say("example", f"{subject} marked [[like this]]:")
    for pieces in map(plan.task.pieces, shown):
        print("\n" + "".join(colored(f"[[{text}]]", "green") if is_trained else text for text, is_trained in pieces))
