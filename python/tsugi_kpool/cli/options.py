"""Command-line options. Imports only the standard library, so that ``--help`` and usage errors do not wait for torch."""

import argparse
import configparser
import dataclasses
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ..finetuning.config import FinetuneConfig, flag_of
from ..readers import DTYPES, amount, factor, fraction, from_zero, port, positive, share, weight, whole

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


def read_options(arguments: list[str] | None) -> argparse.Namespace:
    """Parse the command line; ``command`` names the subcommand. Exits after ``--help`` or a usage error."""
    prose = configparser.ConfigParser(interpolation=None)
    prose.read_string(Path(__file__).with_name("help.ini").read_text(encoding="utf-8"))
    program, *names = prose.sections()
    prog = program if Path(sys.argv[0]).name == program else "python -m tsugi_kpool"
    parser = argparse.ArgumentParser(prog, **help_of(prose[program]))
    parser.add_argument("--version", action=VersionAction, nargs=0, help="print the version and exit")
    commands = parser.add_subparsers(dest="command", metavar="command", required=True)
    for name in names:
        aliases, add_options = ALIASES.get(name, ()), globals()[f"add_{name}"]
        add_options(commands.add_parser(name, aliases=aliases, help=prose[name]["summary"], **help_of(prose[name])))
    if not (sys.argv[1:] if arguments is None else arguments):
        parser.print_help(sys.stderr)
        parser.exit(2)
    return parser.parse_args(arguments)


def help_of(section: configparser.SectionProxy) -> dict[str, Any]:
    """Return the arguments of a parser whose ``--help`` has this section of help.ini."""
    epilog = EXAMPLES + section["examples"].replace("\n", "\n  ")
    texts = {"usage": section.get("usage"), "description": section["description"], "epilog": epilog}
    return texts | {"formatter_class": HelpFormatter}


def add_json(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--json", action="store_true", help="print the result as one JSON object")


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
        default = " ".join(field.default) if isinstance(field.default, tuple) else field.default
        shown = "" if default is None or default is False else f" (default: {default})"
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
    parser.add_argument("--config", type=Path, metavar="FILE", help="YAML file of options; flags take precedence")
    parser.add_argument("--dry-run", action="store_true", help="check the data, and show one row's trained tokens")
    parser.add_argument("--dry_run", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument(
        "--json", action="store_true", help="with --dry-run: print only the examples; MODEL is optional"
    )
    add_config_options(parser)


def add_chat(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("model", metavar="MODEL", help="adapter, merged or base model: folder or Hub name")
    parser.add_argument("message", metavar="MESSAGE", help="answer this and exit").required = False
    parser.add_argument("--system", metavar="TEXT", help="use this system prompt instead")
    parser.add_argument("--temperature", type=from_zero, default=0.0, metavar="X", help="0 takes the likeliest token")
    parser.add_argument("--max-new-tokens", type=positive, default=512, metavar="N", help="tokens per answer")
    add_config_options(parser, MODEL_OPTIONS)


def add_evaluate(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("model", metavar="MODEL", help="adapter, merged or base model, or a model's name on the server")
    parser.add_argument("data", metavar="DATA", help="file, folder or Hub data set")
    parser.add_argument("--against", metavar="URL", help="URL of an OpenAI-compatible server")
    parser.add_argument("--max-rows", type=positive, metavar="N", help="evaluate a fixed sample of the rows")
    add_json(parser)
    add_config_options(parser, (*DATA_OPTIONS, *MODEL_OPTIONS))


def add_demo(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--quick", action="store_true", help="stop after the single-adapter comparison")
    data = parser.add_argument_group("model and data")
    data.add_argument("--model", default=MODEL, help="causal language model: Hub name, folder or .gguf file")
    data.add_argument("--text", nargs="+", metavar="FILE", help="text files (default: plays by Shakespeare)")
    data.add_argument("--device", default="cpu", help="for example cpu, cuda or cuda:1")
    data.add_argument(
        "--dtype",
        choices=DTYPES,
        help="dtype of the base model (default: the checkpoint's for the single adapter, float32 for the other runs)",
    )
    data.add_argument("--out", type=Path, default=Path("demo-out"), help="folder for plots, results and adapters")
    lora = parser.add_argument_group("LoRA")
    lora.add_argument("--r", type=positive, default=8, help="LoRA rank")
    lora.add_argument("--alpha", type=amount, default=16.0, help="lora_alpha")
    lora.add_argument("--dropout", type=fraction, default=0.0, help="lora_dropout; the backends draw different masks")
    lora.add_argument("--targets", default="all-linear", help="all-linear, or comma-separated module names")
    training = parser.add_argument_group("training")
    training.add_argument("--steps", type=positive, default=12, help="training steps")
    training.add_argument(
        "--batch",
        type=positive,
        help="sequences per step (default: enough for 512 tokens for the single adapter, 1 for the other runs)",
    )
    training.add_argument("--length", type=positive, default=128, help="tokens per sequence")
    training.add_argument("--lr", type=from_zero, default=2e-3, help="AdamW learning rate")
    training.add_argument("--seed", type=whole, default=0, help="random seed")
    more = parser.add_argument_group("several adapters and MoE")
    more.add_argument("--adapters", type=positive, default=4, metavar="N", help="adapters in the model")
    more.add_argument("--active", type=positive, default=2, metavar="K", help="active adapters per step")
    more.add_argument("--also", type=int, nargs="*", default=[1, 4], metavar="K", help="further K, in short runs")
    more.add_argument("--experts", type=int, default=16, metavar="E", help="experts of a small MoE model; 0 skips it")
    more.add_argument("--short-steps", type=positive, default=8, help="steps per short run")
    pool = parser.add_argument_group("K-of-N pool")
    pool.add_argument("--pool-adapters", type=positive, default=8, metavar="N", help="adapters in the pool")
    pool.add_argument("--pool-active", type=positive, default=2, metavar="K", help="active adapters per step")
    pool.add_argument("--pool-steps", type=positive, default=12, help="training steps")
    pool.add_argument("--routing", choices=ROUTING_STRATEGIES, default="round_robin", help="routing strategy")


def add_doctor(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--model",
        metavar="PATH",
        help="instead, list which LoRA layers of this model or PEFT checkpoint (folder or Hub name) are accelerated, and why "
        "the others fall back to PEFT. Loads no weights",
    )
    parser.add_argument(
        "--device",
        metavar="NAME",
        help="check only this device (cpu, cuda, cuda:1), in a subprocess, so that a crash or hang is reported",
    )
    add_json(parser)


def add_coordinator(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "bucket", nargs="?", metavar="BUCKET", help="aggregate the run at s3://bucket/run#key instead of listening"
    )
    parser.add_argument(
        "--state", type=Path, metavar="DIR", help="folder for the runs (default: in the user's state directory)"
    )
    parser.add_argument("--host", default="127.0.0.1", help="address to listen on; 0.0.0.0 for all interfaces")
    parser.add_argument("--port", type=port, default=29510, help="TCP port; 0 picks a free port")
    parser.add_argument(
        "--key-file",
        type=Path,
        metavar="FILE",
        help="file with the shared key: 64 hex digits, mode 600 (default: generate a key once and keep it)",
    )
    parser.add_argument(
        "--log",
        type=Path,
        metavar="FILE",
        help="log each run's workers, progress and loss, for `tsugi-kpool report FILE`",
    )


def add_key_file(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--key-file",
        type=Path,
        metavar="FILE",
        help="for an address without #key (default: the coordinator's default key)",
    )


def add_run(parser: argparse.ArgumentParser) -> None:
    """Add the arguments that select an elastic run."""
    parser.add_argument(
        "address",
        nargs="?",
        metavar="ADDRESS",
        help="host:port#key, s3://bucket/run#key or a coordinator's state folder (default: $TSUGI_KPOOL_COORDINATOR)",
    )
    parser.add_argument("--run", metavar="ID", help="a run that `status` lists (default: the newest)")
    add_key_file(parser)


def add_status(parser: argparse.ArgumentParser) -> None:
    add_run(parser)
    add_json(parser)


def add_pull(parser: argparse.ArgumentParser) -> None:
    add_run(parser)
    parser.add_argument("--into", type=Path, required=True, metavar="DIR", help="output folder")
    parser.add_argument(
        "--version", type=whole, metavar="N", help="a snapshot that `status` lists (default: the newest)"
    )
    parser.add_argument("--overwrite", action="store_true", help="replace an adapter in DIR that is not from this run")


def add_merge(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("adapters", nargs="+", type=Path, metavar="ADAPTER", help="adapter folders or Hub names")
    parser.add_argument("--into", type=Path, required=True, metavar="FOLDER", help="output folder")
    parser.add_argument("--weights", type=weight, nargs="+", metavar="W", help="one weight per adapter (default: 1)")
    parser.add_argument("--r", type=positive, help="compress to this LoRA rank (default: keep the exact sum)")
    parser.add_argument("--base", metavar="NAME", help="name of the base model, if the adapters name it differently")
    add_json(parser)


def add_verify(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("adapter", help="adapter folder or Hub name")
    parser.add_argument(
        "--against",
        required=True,
        metavar="URL",
        help="URL of an OpenAI-compatible server, or a .gguf file of the base model to serve with llama.cpp",
    )
    parser.add_argument("--name", help="name of the adapter on the server (default: the last part of its path)")
    parser.add_argument("--probes", type=Path, metavar="FOLDER", help="folder for the probes (default: NAME-probes)")
    parser.add_argument("--base", metavar="PATH", help="base model (default: from the adapter's config)")
    parser.add_argument("--device", default="cpu", help="device of the local reference model")
    parser.add_argument("--dtype", choices=DTYPES, default="float32", help="dtype of the local reference model")
    add_json(parser)


def add_report(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "paths",
        nargs="+",
        metavar="PATH",
        help="a diagnostics_dir, an elastic run's address or state folder, a coordinator log, or results of `bench link`, "
        "`bench ablation` or `simulate --json`",
    )
    add_key_file(parser)
    parser.add_argument("--out", type=Path, default=Path("report.html"), help="output file")


def add_bench(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("arguments", nargs=argparse.REMAINDER, metavar="NAME ...", help="benchmark and its options")


def add_export(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("pool", type=Path, metavar="ADAPTER", help="folder with an adapter_config.json")
    parser.add_argument("folder", type=Path, metavar="FOLDER", help="output folder")
    parser.add_argument(
        "--mode",
        choices=(*EXPORT_MODES, "merged"),
        default="concat",
        help="concat: one exact adapter. svd: one adapter of lower rank. per_adapter: N adapters, one folder each. "
        "merged: the full model of an ordinary adapter",
    )
    parser.add_argument("--dtype", choices=DTYPES, help="for --mode merged (default: the base model's)")
    add_config_options(parser, ["trust_remote_code"])
    parser.add_argument("--r", type=positive, help="LoRA rank for --mode svd (default: the rank of one pool adapter)")
    parser.add_argument("--base", metavar="PATH", help="base model (default: from the adapter's config)")
    add_json(parser)


def add_simulate(parser: argparse.ArgumentParser) -> None:
    sizes = [10, 100, 1_000, 10_000, 100_000]
    parser.add_argument("--nodes", type=positive, nargs="+", default=sizes, help="cluster sizes")
    parser.add_argument(
        "--run", type=Path, metavar="FOLDER", help="take the workload and the trigger's windows from these diagnostics"
    )
    parser.add_argument("--seed", type=whole, default=0, help="random seed")
    add_json(parser)
    job = parser.add_argument_group("workload", "Defaults come from --run, or else are the values in parentheses.")
    job.add_argument("--step-s", type=amount, metavar="S", help="seconds per step (1)")
    job.add_argument("--spread", type=share, help="standard deviation of the step time, relative to its mean (0.05)")
    job.add_argument("--adapters", type=positive, metavar="N", help="adapters in the pool (8)")
    job.add_argument("--active", type=positive, metavar="K", help="active adapters per step (2)")
    job.add_argument("--megabytes", type=from_zero, metavar="MB", help="size of one adapter's gradients as sent (20)")
    nodes = parser.add_argument_group("nodes and links")
    nodes.add_argument(
        "--speeds", type=amount, nargs="+", metavar="S", help="relative speed of each node; replaces --nodes"
    )
    nodes.add_argument("--mbit", type=amount, default=1000.0, help="bandwidth per node, in Mbit/s each way")
    nodes.add_argument("--latency-ms", type=from_zero, default=1.0, help="one-way latency between nodes")
    nodes.add_argument("--slow-steps", type=share, default=1e-4, help="fraction of a node's steps that are slow")
    nodes.add_argument("--slowdown", type=factor, default=3.0, help="how many times longer a slow step takes")
    nodes.add_argument("--lifetime-days", type=from_zero, default=365.0, help="mean time to failure; 0 for no failures")
    nodes.add_argument("--repair-h", type=from_zero, default=4.0, help="hours to repair a node")
    nodes.add_argument("--restart-s", type=from_zero, default=120.0, help="seconds to restart the job after a failure")
    nodes.add_argument("--checkpoint-s", type=amount, default=600.0, help="seconds between checkpoints")
    methods = parser.add_argument_group("synchronization methods")
    methods.add_argument(
        "--every", type=positive, default=16, metavar="H", help="sync interval in steps of an adapter, also for quorum"
    )
    methods.add_argument("--quorum", type=share, default=0.5, help="fraction of the nodes that a sync waits for")
    methods.add_argument("--grace-s", type=from_zero, default=1.0, help="seconds to wait for the remaining nodes")
