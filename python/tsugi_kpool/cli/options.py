"""Command-line options. Imports only the standard library, so that ``--help`` and usage errors do not wait for torch."""

import argparse
import configparser
import dataclasses
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ..finetuning.config import FinetuneConfig, flag_of
from ..util.readers import DTYPES, amount, factor, fraction, from_zero, port, positive, share, weight, whole

MODEL = "HuggingFaceTB/SmolLM2-135M"  # the demo's default
# Repeated here because the modules that define them import torch.
ROUTING_STRATEGIES = ("round_robin", "random", "loss_aware")
EXPORT_MODES = ("concat", "svd", "per_adapter")
#: The fields of FinetuneConfig that `chat` and `evaluate` share with `train`.
MODEL_OPTIONS = ("chat_template", "load_in_4bit", "dtype", "use_cpu", "trust_remote_code")
DATA_OPTIONS = ("max_length", "columns", "encoding", "dataset_config", "dataset_train_split")
EXAMPLES = "examples:"
ALIASES = {"coordinator": ["meet"]}


class HelpFormatter(argparse.ArgumentDefaultsHelpFormatter):
    """Keeps the line breaks of examples, and omits defaults that are None or False."""

    def _fill_text(self, text: str, width: int, indent: str) -> str:
        return text if text.startswith(EXAMPLES) else super()._fill_text(text, width, indent)

    def _get_help_string(self, action: argparse.Action) -> str | None:
        return action.help if action.default is None or action.default is False else super()._get_help_string(action)


class VersionAction(argparse.Action):
    """Like argparse's version action, but looks up the version lazily."""

    def __call__(self, parser: argparse.ArgumentParser, *_: object) -> None:
        from .._version import __version__

        print(f"tsugi-kpool {__version__}")
        parser.exit()


class MergeAction(argparse.Action):
    """Adds the keys of a repeated option to those that it has already."""

    def __call__(self, parser: argparse.ArgumentParser, namespace: argparse.Namespace, values: Any, *_: object) -> None:
        setattr(namespace, self.dest, getattr(namespace, self.dest, {}) | values)


def make_parser() -> argparse.ArgumentParser:
    prose = configparser.ConfigParser(interpolation=None)
    prose.read_string(Path(__file__).with_name("help.ini").read_text(encoding="utf-8"))
    program, *names = prose.sections()
    prog = program if Path(sys.argv[0]).name == program else "python -m tsugi_kpool"
    parser = argparse.ArgumentParser(prog, **help_of(prose[program]))
    parser.add_argument("--version", action=VersionAction, nargs=0, help="print the version and exit")
    commands = parser.add_subparsers(dest="command", metavar="command", required=True)
    for name in names:
        texts = prose[name]
        command = commands.add_parser(name, aliases=ALIASES.get(name, ()), help=texts["summary"], **help_of(texts))
        globals()[f"add_{name}"](command)
        for action in command._actions:
            action.help = action.help or texts[(action.option_strings or [f"<{action.dest}>"])[0]].strip()
    return parser


def read_options(arguments: list[str] | None) -> argparse.Namespace:
    """Parse the command line; ``command`` names the subcommand. Exits after ``--help`` or a usage error."""
    parser = make_parser()
    if not (sys.argv[1:] if arguments is None else arguments):
        parser.print_help(sys.stderr)
        parser.exit(2)
    return parser.parse_args(arguments)


def help_of(section: configparser.SectionProxy) -> dict[str, Any]:
    """Return the arguments of a parser whose ``--help`` has this section of help.ini."""
    epilog = EXAMPLES + section["examples"].replace("\n", "\n  ")
    texts = {"usage": section.get("usage"), "description": section["description"], "epilog": epilog}
    return texts | {"formatter_class": HelpFormatter}


def add_config_options(parser: argparse.ArgumentParser, names: Sequence[str] = ()) -> None:
    """Add the flags of ``FinetuneConfig``'s fields, or of the named ones. Only flags that are given appear in the result."""
    groups: dict[str, Any] = {"": parser}
    for field in dataclasses.fields(FinetuneConfig)[2:]:
        if names and field.name not in names:
            continue
        option, flag = field.metadata["option"], flag_of(field.name)
        more: dict[str, Any] = {"dest": field.name, "default": argparse.SUPPRESS}
        if isinstance(field.default, bool):
            more["action"] = "store_true"
        else:
            more |= {"type": option.read, "choices": option.choices, "metavar": option.metavar}
            more |= {"nargs": "+"} if isinstance(field.default, tuple) else {}
            more |= {"action": MergeAction} if field.name == "columns" else {}
        default = " ".join(field.default) if isinstance(field.default, tuple) else field.default
        is_shown = not (default is None or default is False or default == "" or "(default" in option.help)
        shown = f" (default: {default})" * is_shown
        title = "" if names else option.group
        group = groups[title] = groups.get(title) or parser.add_argument_group(title)
        group.add_argument(flag, help=(option.help + shown).replace("%", "%%"), **more)
        # TRL's spellings, with underscores, are accepted but not listed.
        flags = (flag, *map(flag_of, option.aliases))
        if spellings := {*flags, *(f"--{each[2:].replace('-', '_')}" for each in flags)} - {flag}:
            group.add_argument(*sorted(spellings), help=argparse.SUPPRESS, **more)


def add_train(parser: argparse.ArgumentParser) -> None:
    # --config may supply both, and --json needs only DATA. nargs="?" would not allow options between the two.
    for field in dataclasses.fields(FinetuneConfig)[:2]:
        parser.add_argument(field.name, metavar=field.name.upper(), help=field.metadata["option"].help).required = False
    parser.add_argument("--config", type=Path, metavar="FILE")
    parser.add_argument("--dry-run", action="store_true")
    parser.add_argument("--dry_run", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--json", action="store_true")
    add_config_options(parser)


def add_chat(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("model", metavar="MODEL")
    parser.add_argument("message", metavar="MESSAGE").required = False
    parser.add_argument("--system", metavar="TEXT")
    parser.add_argument("--temperature", type=from_zero, default=0.0, metavar="X")
    parser.add_argument("--max-new-tokens", type=positive, default=512, metavar="N")
    add_config_options(parser, MODEL_OPTIONS)


def add_evaluate(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("model", metavar="MODEL")
    parser.add_argument("data", metavar="DATA")
    parser.add_argument("--against", metavar="URL")
    parser.add_argument("--max-rows", type=positive, metavar="N")
    parser.add_argument("--json", action="store_true")
    add_config_options(parser, (*DATA_OPTIONS, *MODEL_OPTIONS))


def add_predict(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("model", metavar="MODEL")
    parser.add_argument("data", metavar="DATA")
    parser.add_argument("--out", dest="file", type=Path, metavar="FILE")
    parser.add_argument("--max-new-tokens", type=positive, default=256, metavar="N")
    add_config_options(parser, (*DATA_OPTIONS, *MODEL_OPTIONS))


def add_demo(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--quick", action="store_true")
    data = parser.add_argument_group("model and data")
    data.add_argument("--model", default=MODEL)
    data.add_argument("--text", nargs="+", metavar="FILE")
    data.add_argument("--device", default="cpu")
    data.add_argument("--dtype", choices=DTYPES)
    data.add_argument("--out", type=Path, default=Path("demo-out"))
    lora = parser.add_argument_group("LoRA")
    lora.add_argument("--r", type=positive, default=8)
    lora.add_argument("--alpha", type=amount, default=16.0)
    lora.add_argument("--dropout", type=fraction, default=0.0)
    lora.add_argument("--targets", default="all-linear")
    training = parser.add_argument_group("training")
    training.add_argument("--steps", type=positive, default=8)
    training.add_argument("--batch", type=positive)
    training.add_argument("--length", type=positive, default=128)
    training.add_argument("--lr", type=from_zero, default=2e-3)
    training.add_argument("--seed", type=whole, default=0)
    more = parser.add_argument_group("several adapters and MoE")
    more.add_argument("--adapters", type=positive, default=4, metavar="N")
    more.add_argument("--active", type=positive, default=2, metavar="K")
    more.add_argument("--also", type=int, nargs="*", default=[1, 4], metavar="K")
    more.add_argument("--experts", type=int, default=16, metavar="E")
    more.add_argument("--short-steps", type=positive, default=6)
    pool = parser.add_argument_group("K-of-N pool")
    pool.add_argument("--pool-adapters", type=positive, default=8, metavar="N")
    pool.add_argument("--pool-active", type=positive, default=2, metavar="K")
    pool.add_argument("--pool-steps", type=positive, default=12)
    pool.add_argument("--routing", choices=ROUTING_STRATEGIES, default="round_robin")


def add_doctor(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--model", metavar="PATH")
    parser.add_argument("--device", metavar="NAME")
    parser.add_argument("--json", action="store_true")


def add_coordinator(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("bucket", nargs="?", metavar="BUCKET")
    parser.add_argument("--state", type=Path, metavar="DIR")
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--port", type=port, default=29510)
    parser.add_argument("--key-file", type=Path, metavar="FILE")
    parser.add_argument("--log", type=Path, metavar="FILE")


def add_run(parser: argparse.ArgumentParser) -> None:
    """Add the arguments that select an elastic run."""
    parser.add_argument("address", nargs="?", metavar="ADDRESS")
    parser.add_argument("--run", metavar="ID")
    parser.add_argument("--key-file", type=Path, metavar="FILE")


def add_status(parser: argparse.ArgumentParser) -> None:
    add_run(parser)
    parser.add_argument("--json", action="store_true")


def add_pull(parser: argparse.ArgumentParser) -> None:
    add_run(parser)
    parser.add_argument("--into", type=Path, required=True, metavar="DIR")
    parser.add_argument("--version", type=whole, metavar="N")
    parser.add_argument("--overwrite", action="store_true")


def add_merge(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("adapters", nargs="+", type=Path, metavar="ADAPTER")
    parser.add_argument("--into", type=Path, required=True, metavar="FOLDER")
    parser.add_argument("--weights", type=weight, nargs="+", metavar="W")
    parser.add_argument("--r", type=positive)
    parser.add_argument("--base", metavar="NAME")
    parser.add_argument("--json", action="store_true")


def add_verify(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("adapter")
    parser.add_argument("--against", required=True, metavar="URL")
    parser.add_argument("--name")
    parser.add_argument("--probes", type=Path, metavar="FOLDER")
    parser.add_argument("--base", metavar="PATH")
    parser.add_argument("--device", default="cpu")
    parser.add_argument("--dtype", choices=DTYPES, default="float32")
    parser.add_argument("--json", action="store_true")


def add_report(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("paths", nargs="+", metavar="PATH")
    parser.add_argument("--key-file", type=Path, metavar="FILE")
    parser.add_argument("--out", type=Path, default=Path("report.html"))


def add_bench(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("arguments", nargs=argparse.REMAINDER, metavar="NAME ...")


def add_export(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("pool", type=Path, metavar="ADAPTER")
    parser.add_argument("folder", type=Path, metavar="FOLDER")
    parser.add_argument("--mode", choices=(*EXPORT_MODES, "merged"), default="concat")
    parser.add_argument("--dtype", choices=DTYPES)
    add_config_options(parser, ["trust_remote_code", "gguf"])
    parser.add_argument("--r", type=positive)
    parser.add_argument("--base", metavar="PATH")
    parser.add_argument("--json", action="store_true")


def add_simulate(parser: argparse.ArgumentParser) -> None:
    sizes = [10, 100, 1_000, 10_000, 100_000]
    parser.add_argument("--nodes", type=positive, nargs="+", default=sizes)
    parser.add_argument("--run", type=Path, metavar="FOLDER")
    parser.add_argument("--seed", type=whole, default=0)
    parser.add_argument("--json", action="store_true")
    job = parser.add_argument_group("workload", "Defaults come from --run, or else are the values in parentheses.")
    job.add_argument("--step-s", type=amount, metavar="S")
    job.add_argument("--spread", type=share)
    job.add_argument("--adapters", type=positive, metavar="N")
    job.add_argument("--active", type=positive, metavar="K")
    job.add_argument("--megabytes", type=from_zero, metavar="MB")
    nodes = parser.add_argument_group("nodes and links")
    nodes.add_argument("--speeds", type=amount, nargs="+", metavar="S")
    nodes.add_argument("--mbit", type=amount, default=1000.0)
    nodes.add_argument("--latency-ms", type=from_zero, default=1.0)
    nodes.add_argument("--slow-steps", type=share, default=1e-4)
    nodes.add_argument("--slowdown", type=factor, default=3.0)
    nodes.add_argument("--lifetime-days", type=from_zero, default=365.0)
    nodes.add_argument("--repair-h", type=from_zero, default=4.0)
    nodes.add_argument("--restart-s", type=from_zero, default=120.0)
    nodes.add_argument("--checkpoint-s", type=amount, default=600.0)
    methods = parser.add_argument_group("synchronization methods")
    methods.add_argument("--every", type=positive, default=16, metavar="H")
    methods.add_argument("--quorum", type=share, default=0.5)
    methods.add_argument("--grace-s", type=from_zero, default=1.0)
