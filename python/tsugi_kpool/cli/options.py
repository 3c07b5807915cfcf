"""Command-line options. Imports only the standard library, so that ``--help`` and usage errors do not wait for torch."""

from __future__ import annotations

import argparse
import io
import math
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

MODEL = "HuggingFaceTB/SmolLM2-135M"  # the demo's default
# Repeated here because the modules that define them import torch.
DTYPES = ("float32", "bfloat16", "float16")
ROUTING_STRATEGIES = ("round_robin", "random", "loss_aware")
EXPORT_MODES = ("concat", "svd", "per_adapter")
FIELDS = ("messages", "question", "answer", "context", "system", "history", "text")
EXAMPLES = "examples:"


def read_number(expected: str, allowed: Callable[[float], bool], kind: type = float) -> Callable[[str], Any]:
    """Return an argparse ``type`` that accepts the finite numbers for which ``allowed`` is true."""

    def read(text: str) -> Any:
        try:
            value = kind(text)
            valid = math.isfinite(value) and allowed(value)
        except (ValueError, OverflowError):  # isfinite overflows on huge integers
            valid = False
        if not valid:
            raise argparse.ArgumentTypeError(f"{text} is not a {expected}")
        return value

    return read


positive = read_number("whole number of at least 1 and below 2^31", lambda value: 1 <= value < 2**31, int)
whole = read_number("whole number from 0 to 2^64 - 1", lambda value: 0 <= value < 2**64, int)
port = read_number("port from 0 to 65535 (0 picks a free port)", lambda value: 0 <= value < 2**16, int)
amount = read_number("number above 0", lambda value: value > 0)
from_zero = read_number("number of at least 0", lambda value: value >= 0)
weight = read_number("number other than 0", lambda value: value != 0)
factor = read_number("number of at least 1", lambda value: value >= 1)
share = read_number("number from 0 to 1", lambda value: 0 <= value <= 1)
fraction = read_number("number in [0, 1)", lambda value: 0 <= value < 1)
seed = read_number("whole number from 0 to 2^32 - 1", lambda value: 0 <= value < 2**32, int)
length = read_number("whole number of at least 2", lambda value: 2 <= value < 2**31, int)


def column_names(text: str) -> dict[str, str]:
    pairs = [[part.strip() for part in pair.split("=", 1)] for pair in text.split(",")]
    if not all(len(pair) == 2 and pair[0] in FIELDS and pair[1] for pair in pairs):
        raise argparse.ArgumentTypeError(f"{text} is not FIELD=NAME,... with fields among {', '.join(FIELDS)}")
    return {field: name for field, name in pairs}


def encoding(name: str) -> str:
    try:
        io.TextIOWrapper(io.BytesIO(), name)
    except LookupError:
        raise argparse.ArgumentTypeError(f"{name} is not a text encoding, such as cp1252 or shift-jis") from None
    return name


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
    parser = argparse.ArgumentParser(
        prog="tsugi-kpool" if Path(sys.argv[0]).name == "tsugi-kpool" else "python -m tsugi_kpool",
        description="Faster LoRA layers for PEFT, and low-bandwidth distributed training of an ordinary LoRA adapter.",
        epilog=f"{EXAMPLES}\n  %(prog)s train MODEL chats.jsonl\n  %(prog)s doctor --help",
        formatter_class=HelpFormatter,
    )
    parser.add_argument("--version", action=VersionAction, nargs=0, help="print the version and exit")
    commands = parser.add_subparsers(dest="command", metavar="command", required=True)
    for add in (
        add_train, add_demo, add_doctor, add_coordinator, add_status, add_pull, add_merge, add_verify, add_report,
        add_bench, add_export, add_simulate
    ):  # fmt: skip
        add(commands)
    if not (sys.argv[1:] if arguments is None else arguments):
        parser.print_help(sys.stderr)
        parser.exit(2)
    return parser.parse_args(arguments)


def add_command(
    commands: argparse._SubParsersAction,
    name: str,
    summary: str,
    description: str,
    examples: Sequence[str],
    aliases: Sequence[str] = (),
) -> argparse.ArgumentParser:
    """Add a subcommand whose ``--help`` ends with ``examples``, each given without the command's name."""
    lines = "".join(f"\n  %(prog)s {example}".rstrip() for example in examples)
    return commands.add_parser(
        name,
        aliases=aliases,
        help=summary,
        description=description,
        epilog=EXAMPLES + lines,
        formatter_class=HelpFormatter,
    )


def add_json(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--json", action="store_true", help="print the result as one JSON object")


def add_train(commands: argparse._SubParsersAction) -> None:
    parser = add_command(
        commands,
        "train",
        "fine-tune a LoRA adapter on your data, on one machine or several",
        "Fine-tune a causal language model with LoRA, and write a PEFT adapter and a loss plot. Conversations are trained on "
        "their assistant turns, and texts on all tokens. Ctrl-C saves, and the same command resumes.",
        ["HuggingFaceTB/SmolLM2-135M-Instruct chats.jsonl", "MODEL faq.csv --dry-run"],
    )
    parser.usage = "%(prog)s MODEL DATA [options]"

    def add(group: Any, name: str, help: str, *aliases: str, **more: Any) -> None:
        """Add an option that also has TRL's spelling, with underscores, which --help does not list."""
        kind = more.get("type")
        if kind is not None and "metavar" not in more:
            more["metavar"] = "N" if kind in (positive, whole, seed, length) else "X"
        action = group.add_argument(name, help=help, **more)
        spellings = {*aliases, *(f"--{each[2:].replace('-', '_')}" for each in (name, *aliases))} - {name}
        if spellings:
            hidden = more | {"default": argparse.SUPPRESS, "dest": action.dest, "help": argparse.SUPPRESS}
            group.add_argument(*sorted(spellings), **hidden)

    parser.add_argument("model", metavar="MODEL", help="Hub name or folder")
    # With --json, the only positional argument is DATA. nargs="?" would not allow options between the two.
    parser.add_argument(
        "data", metavar="DATA", help="CSV, TSV, JSON, JSON Lines, Parquet or text file, a folder, or a Hub data set"
    ).required = False
    add(parser, "--out", "output folder", "--output-dir", type=Path, default=Path("adapter"), metavar="DIR")
    add(parser, "--merge", "also write the merged model to DIR/merged", action="store_true")
    add(parser, "--overwrite", "start again instead of resuming the run in DIR", action="store_true")
    add(parser, "--coordinator", "join an elastic run (default: $TSUGI_KPOOL_COORDINATOR)", metavar="ADDRESS")
    add(parser, "--dry-run", "check the data, and show one example with its trained tokens", action="store_true")
    add(parser, "--json", "with --dry-run: print only the examples; MODEL is optional", action="store_true")
    data = parser.add_argument_group("data")
    add(data, "--max-length", "tokens per example", type=length, default=1024)
    add(data, "--columns", "such as question=Frage,answer=Antwort", type=column_names, metavar="FIELD=NAME,...")
    add(data, "--encoding", "of files that are not Unicode (default: detected)", type=encoding, metavar="NAME")
    add(data, "--eval-fraction", "share to hold out, at most 256 examples", type=fraction, default=0.05)
    add(data, "--eval-data", "held-out data, instead of a share of DATA", metavar="DATA")
    add(data, "--dataset-config", "configuration of a Hub data set", metavar="NAME")
    add(data, "--dataset-train-split", "Hub split of DATA", default="train", metavar="NAME")
    add(data, "--dataset-test-split", "Hub split of --eval-data", default="test", metavar="NAME")
    model = parser.add_argument_group("model")
    add(model, "--lora-r", "LoRA rank", type=positive, default=16)
    add(model, "--lora-alpha", "LoRA alpha", type=positive, default=32)
    add(model, "--lora-dropout", "LoRA dropout", type=fraction, default=0.0)
    add(model, "--lora-target-modules", "layers to adapt", nargs="+", default=["all-linear"], metavar="NAME")
    add(model, "--use-dora", "train DoRA", action="store_true")
    add(model, "--load-in-4bit", "QLoRA with NF4 weights; needs bitsandbytes", action="store_true")
    add(model, "--dtype", "of the base model (default: the fastest)", choices=DTYPES)
    add(model, "--use-cpu", "ignore GPUs", action="store_true")
    steps = parser.add_argument_group("training")
    add(steps, "--num-train-epochs", "(default: 1, or up to 3 to reach 100 steps)", "--epochs", type=amount)
    add(steps, "--max-steps", "overrides --num-train-epochs", type=positive)
    add(steps, "--learning-rate", "peak learning rate of AdamW", "--lr", type=amount, default=2e-4)
    schedules = ("linear", "cosine", "constant", "constant_with_warmup")
    add(steps, "--lr-scheduler-type", ", ".join(schedules), choices=schedules, default="linear", metavar="NAME")
    add(steps, "--warmup-steps", "(default: 5%% of the steps)", type=whole)
    add(steps, "--per-device-train-batch-size", "examples per step", "--batch-size", type=positive, default=8)
    add(steps, "--gradient-accumulation-steps", "multiplies the batch size", type=positive, default=1)
    add(steps, "--micro-batch-tokens", "tokens per forward pass, which bounds memory", type=positive, default=1024)
    add(steps, "--gradient-checkpointing", "recompute activations to save memory", action="store_true")
    add(steps, "--save-steps", "steps between checkpoints, besides one every 5 minutes", type=positive)
    add(steps, "--save-on-each-node", "for torchrun on machines without a shared folder", action="store_true")
    add(steps, "--seed", "random seed", type=seed, default=42)


def add_demo(commands: argparse._SubParsersAction) -> None:
    parser = add_command(
        commands,
        "demo",
        "fine-tune a model with PEFT's layers and with ours, and compare speed and loss",
        "Train one LoRA adapter twice from the same seed: with tsugi-kpool on the model as it is loaded, and with PEFT in "
        "its fastest dtype on this machine. Print and plot loss and step time, and check that both runs learn the same. "
        "Shorter runs then show several active adapters, MoE, local SGD on two processes (CPU only) and a K-of-N pool. "
        "Exit with 1 if a check fails.",
        ["--quick", "--model path/or/name --text mine.txt --steps 200"],
    )
    parser.usage = "%(prog)s [options]"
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


def add_doctor(commands: argparse._SubParsersAction) -> None:
    parser = add_command(
        commands,
        "doctor",
        "check the installation, or list which layers of a model are accelerated",
        "Print versions, CPU features and devices. Run a LoRA layer on each device and dtype to check that it is accelerated "
        "and matches PEFT. Exit with 1 if the native library fails to load or a result is wrong.",
        ["", "--model HuggingFaceTB/SmolLM2-135M"],
    )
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


def add_coordinator(commands: argparse._SubParsersAction) -> None:
    parser = add_command(
        commands,
        "coordinator",
        "run the coordinator for elastic multi-node training of one adapter",
        "Run the coordinator until Ctrl-C, and print the setting that workers need to connect. Workers can join and leave at "
        "any time, and each trains at its own speed.",
        ["--host 0.0.0.0 --state runs", "s3://bucket/run"],
        aliases=["meet"],
    )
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


def add_status(commands: argparse._SubParsersAction) -> None:
    parser = add_command(
        commands,
        "status",
        "show the workers and progress of an elastic run",
        "Show an elastic run's state, progress and loss, each worker's speed, staleness and share of the updates, and the "
        "stored runs and snapshots. Waits a few seconds to see whether a recent run is alive.",
        ["", "s3://bucket/run --key-file key --json"],
    )
    add_run(parser)
    add_json(parser)


def add_pull(commands: argparse._SubParsersAction) -> None:
    parser = add_command(
        commands,
        "pull",
        "write the adapter of an elastic run as a PEFT checkpoint",
        "Write the global adapter of an elastic run, or an earlier snapshot, during the run or after every process has ended. "
        "The base model is not needed.",
        ["--into my-lora", "state-folder --into earlier --version 120"],
    )
    add_run(parser)
    parser.add_argument("--into", type=Path, required=True, metavar="DIR", help="output folder")
    parser.add_argument(
        "--version", type=whole, metavar="N", help="a snapshot that `status` lists (default: the newest)"
    )
    parser.add_argument("--overwrite", action="store_true", help="replace an adapter in DIR that is not from this run")


def add_merge(commands: argparse._SubParsersAction) -> None:
    parser = add_command(
        commands,
        "merge",
        "merge separately trained LoRA adapters into one",
        "Write the weighted sum of LoRA adapters for the same base model as one adapter, either exact or compressed to a given "
        "rank. The adapters may differ in rank, target modules and scaling. The base model is not needed.",
        ["law medicine --into both", "law medicine jokes --weights 1 1 0.5 --r 32 --into all"],
    )
    parser.add_argument("adapters", nargs="+", type=Path, metavar="ADAPTER", help="adapter folders or Hub names")
    parser.add_argument("--into", type=Path, required=True, metavar="FOLDER", help="output folder")
    parser.add_argument("--weights", type=weight, nargs="+", metavar="W", help="one weight per adapter (default: 1)")
    parser.add_argument("--r", type=positive, help="compress to this LoRA rank (default: keep the exact sum)")
    parser.add_argument("--base", metavar="NAME", help="name of the base model, if the adapters name it differently")
    add_json(parser)


def add_verify(commands: argparse._SubParsersAction) -> None:
    parser = add_command(
        commands,
        "verify",
        "check that an inference server applies an adapter correctly",
        "Compare a server's log-probabilities with PEFT's. Probe adapters change one layer type each, which locates a fault: "
        "`lm_head: ignored`, `down_proj: scaled by 2`. If the server has not loaded the adapter and its probes, print the "
        "options that load them. Exit with 1 if anything is wrong or the adapter could not be checked.",
        ["my-lora --against http://127.0.0.1:8000", "my-lora --against model-Q8_0.gguf"],
    )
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


def add_report(commands: argparse._SubParsersAction) -> None:
    parser = add_command(
        commands,
        "report",
        "plot training runs in one HTML file",
        "Plot loss, traffic, wait time and worker contributions; for pools also HOLD and FIRE decisions, the trigger statistic "
        "and drift between nodes. The HTML file is self-contained.",
        ["runs/kpool", "runs/a runs/b --out compared.html"],
    )
    parser.add_argument(
        "paths",
        nargs="+",
        metavar="PATH",
        help="a diagnostics_dir, an elastic run's address or state folder, a coordinator log, or results of `bench link`, "
        "`bench ablation` or `simulate --json`",
    )
    add_key_file(parser)
    parser.add_argument("--out", type=Path, default=Path("report.html"), help="output file")


def add_bench(commands: argparse._SubParsersAction) -> None:
    parser = add_command(
        commands,
        "bench",
        "run a benchmark (needs a source checkout)",
        "Run one of the repository's benchmarks, or list them if no name is given. Further arguments go to the benchmark.",
        ["", "layer --help"],
    )
    parser.add_argument("arguments", nargs=argparse.REMAINDER, metavar="NAME ...", help="benchmark and its options")


def add_export(commands: argparse._SubParsersAction) -> None:
    parser = add_command(
        commands,
        "export",
        "convert a saved K-of-N pool to an ordinary LoRA adapter",
        "Convert a pool saved by save_pretrained or Trainer to ordinary LoRA for PEFT, vLLM, SGLang, llama.cpp and other "
        "engines. The base model's weights are not needed.",
        ["out/checkpoint-100 my-lora", "my-pool my-lora --mode svd --r 16"],
    )
    parser.add_argument("pool", type=Path, help="folder with the pool's adapter_config.json")
    parser.add_argument("folder", type=Path, help="output folder")
    parser.add_argument(
        "--mode",
        choices=EXPORT_MODES,
        default="concat",
        help="concat: one exact adapter. svd: one adapter of lower rank. per_adapter: N adapters, one folder each",
    )
    parser.add_argument("--r", type=positive, help="LoRA rank for --mode svd (default: the rank of one pool adapter)")
    parser.add_argument("--base", metavar="PATH", help="base model (default: from the pool's config)")
    add_json(parser)


def add_simulate(commands: argparse._SubParsersAction) -> None:
    parser = add_command(
        commands,
        "simulate",
        "estimate the utilization of 10 to 100,000 nodes that train a pool",
        "Simulate a pool on nodes with stragglers, failures and slow links. Compare synchronization on every step (blocking or "
        "overlapped), at a fixed interval, on the variance trigger, and with a quorum.",
        ["--run runs/kpool --mbit 100 --latency-ms 10", "--nodes 64 --lifetime-days 30 --json > fleet.json"],
    )
    parser.usage = "%(prog)s [options]"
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
