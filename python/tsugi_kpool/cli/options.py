"""Command-line options. Imports only the standard library, so that ``--help`` and usage errors do not wait for torch."""

import argparse
import dataclasses
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from ..finetuning.config import FinetuneConfig, flag_of
from ..util.readers import DTYPES, amount, factor, fraction, from_zero, port, positive, share, weight, whole

MODEL = "HuggingFaceTB/SmolLM2-135M"  # the demo's default
# Repeated here because the modules that define them import torch.
ROUTING_STRATEGIES = ("round_robin", "random", "loss_aware")
EXPORT_MODES = ("concat", "svd", "per_adapter")
#: The fields of FinetuneConfig that `chat` and `evaluate` share with `train`.
MODEL_OPTIONS = ("base", "chat_template", "thinking", "load_in_4bit", "dtype", "use_cpu", "trust_remote_code")
DATA_OPTIONS = ("max_length", "columns", "encoding", "dataset_config", "dataset_train_split")
EXAMPLES = "examples:"
MODEL_HELP = "adapter, merged or base model: folder, Hub name, GGUF file or ollama:NAME"
JSON_HELP = "print the result as one JSON object"
AddOptions = Callable[[argparse.ArgumentParser], None]


class HelpFormatter(argparse.ArgumentDefaultsHelpFormatter):
    """Keeps the line breaks of examples, and omits defaults that are None or False."""

    def _fill_text(self, text: str, width: int, indent: str) -> str:
        return text if text.startswith(EXAMPLES) else super()._fill_text(text, width, indent)

    def _get_help_string(self, action: argparse.Action) -> str | None:
        return action.help if action.default is None or action.default is False else super()._get_help_string(action)


class VersionAction(argparse.Action):
    """Like argparse's version action, but looks up the version lazily."""

    def __call__(self, parser: argparse.ArgumentParser, *_: object) -> None:
        from .._version import version_with_commit

        print(f"tsugi-kpool {version_with_commit()}")
        parser.exit()


class MergeAction(argparse.Action):
    """Adds the keys of a repeated option to those that it has already."""

    def __call__(self, parser: argparse.ArgumentParser, namespace: argparse.Namespace, values: Any, *_: object) -> None:
        setattr(namespace, self.dest, getattr(namespace, self.dest, {}) | values)


class Command(NamedTuple):
    name: str
    summary: str
    description: str
    #: The arguments of two calls.
    examples: Sequence[str]
    usage: str | None
    add_options: AddOptions


#: In the order in which ``--help`` lists them.
COMMANDS: list[Command] = []


def command(
    name: str,
    *,
    summary: str,
    description: str,
    examples: Sequence[str],
    usage: str | None = None,
) -> Callable[[AddOptions], AddOptions]:
    """Declare a command, whose options the decorated function adds."""

    def declare(add_options: AddOptions) -> AddOptions:
        COMMANDS.append(Command(name, summary, description, examples, usage, add_options))
        return add_options

    return declare


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "tsugi-kpool" if Path(sys.argv[0]).name == "tsugi-kpool" else "python -m tsugi_kpool",
        description="Fine-tune with LoRA on your own data, with faster layers for PEFT, on one machine or several.",
        epilog=_epilog(["train MODEL chats.jsonl", "doctor --help"]),
        formatter_class=HelpFormatter,
    )
    parser.add_argument("--version", action=VersionAction, nargs=0, help="print the version and exit")

    subparsers = parser.add_subparsers(dest="command", metavar="command", required=True)
    for each in COMMANDS:
        subparser = subparsers.add_parser(
            each.name,
            help=each.summary,
            usage=each.usage,
            description=each.description,
            epilog=_epilog(each.examples),
            formatter_class=HelpFormatter,
        )
        each.add_options(subparser)
    return parser


def _epilog(examples: Sequence[str]) -> str:
    return EXAMPLES + "".join(f"\n  %(prog)s {arguments}".rstrip() for arguments in examples)


def read_options(arguments: list[str] | None) -> argparse.Namespace:
    """Parse the command line; ``command`` names the subcommand. Exits after ``--help`` or a usage error."""
    parser = make_parser()
    if not (sys.argv[1:] if arguments is None else arguments):
        parser.print_help(sys.stderr)
        parser.exit(2)
    return parser.parse_args(arguments)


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


@command(
    "train",
    summary="fine-tune a LoRA adapter on your data, on one machine or several",
    description="Fine-tune a causal language model or an encoder with LoRA, write a PEFT adapter, and score it. "
    "Conversations are trained on their assistant turns, labeled tables on their labels, and texts on all "
    "tokens. Ctrl-C saves, and the same command resumes.",
    examples=[
        "HuggingFaceTB/SmolLM2-135M-Instruct builtin:faq --merge",
        "sentence-transformers/all-MiniLM-L6-v2 labeled.xlsx --dry-run",
    ],
    usage="%(prog)s MODEL DATA [options]",
)
def add_train(parser: argparse.ArgumentParser) -> None:
    # --config may supply both, and --json needs only DATA. nargs="?" would not allow options between the two.
    for field in dataclasses.fields(FinetuneConfig)[:2]:
        parser.add_argument(field.name, metavar=field.name.upper(), help=field.metadata["option"].help).required = False
    parser.add_argument("--config", type=Path, metavar="FILE", help="YAML file of options; flags take precedence")
    parser.add_argument(
        "--dry-run", action="store_true", help="check the data, and show the plan and one row's trained tokens"
    )
    parser.add_argument("--dry_run", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument(
        "--json", action="store_true", help="with --dry-run: print only the examples; MODEL is optional"
    )
    add_config_options(parser)


@command(
    "chat",
    summary="talk to an adapter or a model",
    description="Answer MESSAGE or standard input once, or hold a conversation on a terminal. The system prompt is "
    "the one that `train` saw in the data.",
    examples=["my-adapter", 'my-adapter "When are you open?"'],
    usage="%(prog)s MODEL [MESSAGE] [options]",
)
def add_chat(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("model", metavar="MODEL", help=MODEL_HELP)
    parser.add_argument("message", metavar="MESSAGE", help="answer this and exit").required = False
    parser.add_argument("--system", metavar="TEXT", help="use this system prompt instead")
    parser.add_argument(
        "--continue", dest="continues", action="store_true", help="continue MESSAGE as plain text, instead of answering"
    )
    parser.add_argument("--temperature", type=from_zero, default=0.0, metavar="X", help="0 takes the likeliest token")
    parser.add_argument("--max-new-tokens", type=positive, default=512, metavar="N", help="tokens per answer")
    add_config_options(parser, MODEL_OPTIONS)


@command(
    "evaluate",
    summary="score a model on data, beside the untrained model and a baseline",
    description="Measure the loss and the share of right answers on any data that `train` reads. Of a folder with "
    "splits, it reads the test split. With --against, ask a server (Ollama, llama-server, vLLM) for its "
    "answers instead.",
    examples=["my-adapter faq.csv", "my-model faq.csv --against http://127.0.0.1:11434"],
    usage="%(prog)s MODEL DATA [options]",
)
def add_evaluate(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("model", metavar="MODEL", help=f"{MODEL_HELP}, or a model's name on the server")
    parser.add_argument("data", metavar="DATA", help="file, folder or Hub data set")
    parser.add_argument("--against", metavar="URL", help="URL of an OpenAI-compatible server")
    parser.add_argument("--max-rows", type=positive, metavar="N", help="evaluate a fixed sample of the rows")
    parser.add_argument("--json", action="store_true", help=JSON_HELP)
    add_config_options(parser, (*DATA_OPTIONS, "assistant", "keep_personal_data", *MODEL_OPTIONS))


@command(
    "predict",
    summary="answer a file of new rows",
    description='Answer each row of DATA, and write the rows with their own columns and the column "prediction". A '
    "classifier gives only labels that it was trained on, and adds its confidence. A text file has one "
    "row per line.",
    examples=["my-adapter new.csv", "my-adapter new.xlsx --out answered.xlsx"],
    usage="%(prog)s MODEL DATA [options]",
)
def add_predict(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("model", metavar="MODEL", help=MODEL_HELP)
    parser.add_argument("data", metavar="DATA", help="file, folder or Hub data set")
    parser.add_argument(
        "--out",
        dest="file",
        type=Path,
        metavar="FILE",
        help=".csv, .tsv, .xlsx or .jsonl file (default: predictions.csv)",
    )
    parser.add_argument(
        "--max-new-tokens", type=positive, default=256, metavar="N", help="tokens per answer, unless it is a label"
    )
    parser.add_argument("--probabilities", action="store_true", help="add a column for each label of an encoder")
    add_config_options(parser, (*DATA_OPTIONS, *MODEL_OPTIONS))


@command(
    "demo",
    summary="fine-tune a model with PEFT's layers and with ours, and compare speed and loss",
    description="Train one LoRA adapter twice from the same seed: with tsugi-kpool on the model as it is loaded, and "
    "with PEFT in its fastest dtype and batching on this machine. Do so on dense text and on chat rows of uneven "
    "length. Print and plot loss, step time and peak memory, and check that "
    "both runs learn the same. Shorter runs then show several active adapters, MoE, local SGD on two "
    "processes (CPU only) and a K-of-N pool. Exit with 1 if a check fails.",
    examples=["--compact", "--model path/or/name --text mine.txt --steps 200"],
    usage="%(prog)s [options]",
)
def add_demo(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--quick", action="store_true", help="stop after the comparisons of one adapter")
    parser.add_argument(
        "--compact",
        action="store_true",
        help="leave out several adapters and MoE, evaluate less, and shorten all runs but the chat",
    )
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
    training.add_argument("--steps", type=positive, default=8, help="training steps")
    training.add_argument(
        "--batch",
        type=positive,
        help="sequences per step (default: 6 chat rows, enough dense text for 512 tokens, and 1 for the other runs)",
    )
    training.add_argument("--length", type=positive, default=128, help="tokens per sequence")
    training.add_argument("--lr", type=from_zero, default=2e-3, help="AdamW learning rate")
    training.add_argument("--seed", type=whole, default=0, help="random seed")
    more = parser.add_argument_group("several adapters and MoE")
    more.add_argument("--adapters", type=positive, default=4, metavar="N", help="adapters in the model")
    more.add_argument("--active", type=positive, default=2, metavar="K", help="active adapters per step")
    more.add_argument("--also", type=int, nargs="*", default=[1, 4], metavar="K", help="further K, in short runs")
    more.add_argument("--experts", type=int, default=16, metavar="E", help="experts of a small MoE model; 0 skips it")
    more.add_argument("--short-steps", type=positive, default=6, help="steps per short run")
    pool = parser.add_argument_group("K-of-N pool")
    pool.add_argument("--pool-adapters", type=positive, default=8, metavar="N", help="adapters in the pool")
    pool.add_argument("--pool-active", type=positive, default=2, metavar="K", help="active adapters per step")
    pool.add_argument("--pool-steps", type=positive, default=12, help="training steps")
    pool.add_argument("--routing", choices=ROUTING_STRATEGIES, default="round_robin", help="routing strategy")


@command(
    "doctor",
    summary="check the installation, or list which layers of a model are accelerated",
    description="Print versions, CPU features and devices. Run a LoRA layer on each device and dtype to check that it "
    "is accelerated and matches PEFT. Exit with 1 if the native library fails to load or a result is "
    "wrong.",
    examples=["", "--model HuggingFaceTB/SmolLM2-135M"],
)
def add_doctor(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--model",
        metavar="PATH",
        help="instead, list which LoRA layers of this model or PEFT checkpoint (folder or Hub name) are "
        "accelerated, and why the others fall back to PEFT. Loads no weights",
    )
    parser.add_argument(
        "--device",
        metavar="NAME",
        help="check only this device (cpu, cuda, cuda:1), in a subprocess, so that a crash or hang is reported",
    )
    parser.add_argument("--json", action="store_true", help=JSON_HELP)


@command(
    "coordinator",
    summary="run the coordinator for elastic multi-node training of one adapter",
    description="Run the coordinator until Ctrl-C, and print the setting that workers need to connect. Workers can "
    "join and leave at any time, and each trains at its own speed.",
    examples=["--host 0.0.0.0 --state runs", "s3://bucket/run"],
)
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


def add_run(parser: argparse.ArgumentParser) -> None:
    """Add the arguments that select an elastic run."""
    parser.add_argument(
        "address",
        nargs="?",
        metavar="ADDRESS",
        help="host:port#key, s3://bucket/run#key or a coordinator's state folder (default: $TSUGI_KPOOL_COORDINATOR)",
    )
    parser.add_argument("--run", metavar="ID", help="a run that `status` lists (default: the newest)")
    parser.add_argument(
        "--key-file",
        type=Path,
        metavar="FILE",
        help="for an address without #key (default: the coordinator's default key)",
    )


@command(
    "status",
    summary="show the workers and progress of an elastic run",
    description="Show an elastic run's state, progress and loss, each worker's speed, staleness and share of the "
    "updates, and the stored runs and snapshots. Waits a few seconds to see whether a recent run is "
    "alive.",
    examples=["", "s3://bucket/run --key-file key --json"],
)
def add_status(parser: argparse.ArgumentParser) -> None:
    add_run(parser)
    parser.add_argument("--json", action="store_true", help=JSON_HELP)


@command(
    "pull",
    summary="write the adapter of an elastic run as a PEFT checkpoint",
    description="Write the global adapter of an elastic run, or an earlier snapshot, during the run or after every "
    "process has ended. The base model is not needed.",
    examples=["--into my-lora", "state-folder --into earlier --version 120"],
)
def add_pull(parser: argparse.ArgumentParser) -> None:
    add_run(parser)
    parser.add_argument("--into", type=Path, required=True, metavar="DIR", help="output folder")
    parser.add_argument(
        "--version", type=whole, metavar="N", help="a snapshot that `status` lists (default: the newest)"
    )
    parser.add_argument("--overwrite", action="store_true", help="replace an adapter in DIR that is not from this run")


@command(
    "merge",
    summary="merge separately trained LoRA adapters into one",
    description="Write the weighted sum of LoRA adapters for the same base model as one adapter, either exact or "
    "compressed to a given rank. The adapters may differ in rank, target modules and scaling. The base "
    "model is not needed. To merge an adapter into its base model, use `export --mode merged`.",
    examples=["law medicine --into both", "law medicine jokes --weights 1 1 0.5 --r 32 --into all"],
)
def add_merge(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("adapters", nargs="+", type=Path, metavar="ADAPTER", help="adapter folders or Hub names")
    parser.add_argument("--into", type=Path, required=True, metavar="FOLDER", help="output folder")
    parser.add_argument("--weights", type=weight, nargs="+", metavar="W", help="one weight per adapter (default: 1)")
    parser.add_argument("--r", type=positive, help="compress to this LoRA rank (default: keep the exact sum)")
    parser.add_argument("--base", metavar="NAME", help="name of the base model, if the adapters name it differently")
    parser.add_argument("--json", action="store_true", help=JSON_HELP)


@command(
    "verify",
    summary="check that an inference server applies an adapter correctly",
    description="Compare a server's log-probabilities with PEFT's. Probe adapters change one layer type each, which "
    "locates a fault: `lm_head: ignored`, `down_proj: scaled by 2`. If the server has not loaded the "
    "adapter and its probes, print the options that load them. Exit with 1 if anything is wrong or the "
    "adapter could not be checked.",
    examples=["my-lora --against http://127.0.0.1:8000", "my-lora --against model-Q8_0.gguf"],
)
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
    parser.add_argument("--json", action="store_true", help=JSON_HELP)


@command(
    "report",
    summary="plot training runs in one HTML file",
    description="Plot loss, traffic, wait time and worker contributions; for pools also HOLD and FIRE decisions, the "
    "trigger statistic and host drift. The HTML file is self-contained.",
    examples=["runs/kpool", "runs/a runs/b --out compared.html"],
)
def add_report(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "paths",
        nargs="+",
        metavar="PATH",
        help="a diagnostics_dir, an elastic run's address or state folder, a coordinator log, or results of `bench "
        "link`, `bench ablation` or `simulate --json`",
    )
    parser.add_argument(
        "--key-file",
        type=Path,
        metavar="FILE",
        help="for an address without #key (default: the coordinator's default key)",
    )
    parser.add_argument("--out", type=Path, default=Path("report.html"), help="output file")


@command(
    "bench",
    summary="check and time the operators, beside plain torch and the limits of the device",
    description="Check every operator of torch.ops.tsugi against its reference, and time it beside the best plain "
    "torch, eager and compiled. In a source checkout, a NAME runs another benchmark instead; `python -m benches` "
    "lists those.",
    examples=["--operators lora_shrink lora_expand_ --plot lora.png", "--verify --json gpu-report.json"],
    usage="%(prog)s [options] | NAME ...",
)
def add_bench(parser: argparse.ArgumentParser) -> None:
    parser.allow_abbrev = False  # an option of a named benchmark may be a prefix of these
    parser.add_argument("arguments", nargs=argparse.REMAINDER, metavar="NAME ...", help="benchmark and its options")
    parser.add_argument("--operators", nargs="+", metavar="OPERATOR", help="time only these (default: all)")
    parser.add_argument(
        "--dtype",
        choices=("float32", "bfloat16", "mixed"),
        help="of the operands; mixed is bfloat16 activations with float32 adapters (default: all)",
    )
    parser.add_argument(
        "--sizes",
        nargs="+",
        choices=("tiny", "small", "large", "huge"),
        help="small, large and huge are those of models with 135M, 1B and 8B parameters (default: small and large; "
        "small and huge on a GPU with 8 GB free; tiny on a very slow device)",
    )
    parser.add_argument("--device", help="cpu, cuda or cuda:N (default: a GPU if this build can use one)")
    parser.add_argument("--threads", type=positive, help="CPU threads (default: torch's)")
    parser.add_argument(
        "--compile-seconds",
        type=from_zero,
        metavar="S",
        help="time for torch.compile, large cases first; 0 leaves it out (default: 40)",
    )
    parser.add_argument(
        "--verify",
        action="store_true",
        help="first run the self-test of each family of kernels; on a GPU, also time RoPE, the activation and the loss",
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results to this file")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="also plot them, as .png, .svg or .pdf")


@command(
    "export",
    summary="write an adapter's full model for Ollama, or convert a saved K-of-N pool",
    description="With --mode merged, merge a LoRA adapter into its base model, and add a GGUF file and a Modelfile "
    "for llama.cpp and Ollama. --mode gguf converts only the adapter. "
    "The other modes convert a pool saved by save_pretrained or Trainer to "
    "ordinary LoRA for PEFT, vLLM, SGLang, llama.cpp and other engines, without the base model's weights.",
    examples=["my-adapter my-model --mode merged", "my-pool my-lora --mode svd --r 16"],
)
def add_export(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("pool", type=Path, metavar="ADAPTER", help="folder with an adapter_config.json")
    parser.add_argument("folder", type=Path, metavar="FOLDER", help="output folder")
    parser.add_argument(
        "--mode",
        choices=(*EXPORT_MODES, "merged", "gguf"),
        default="concat",
        help="concat: one exact adapter. svd: one adapter of lower rank. per_adapter: N adapters, one folder each. "
        "merged: the full model of an ordinary adapter. gguf: that adapter alone, for llama-server --lora",
    )
    parser.add_argument("--dtype", choices=DTYPES, help="for --mode merged (default: the base model's)")
    add_config_options(parser, ["trust_remote_code", "gguf"])
    parser.add_argument("--r", type=positive, help="LoRA rank for --mode svd (default: the rank of one pool adapter)")
    parser.add_argument(
        "--adapters",
        type=lambda text: [int(each) if each.isdecimal() else each for each in text.split(",")],
        metavar="NAMES",
        help="export only these adapters of a pool, such as adapter_2 or 0,2 (default: the whole pool)",
    )
    parser.add_argument("--base", metavar="PATH", help="base model (default: from the adapter's config)")
    parser.add_argument("--json", action="store_true", help=JSON_HELP)


@command(
    "simulate",
    summary="estimate the utilization of 10 to 100,000 nodes that train together",
    description="Simulate a pool on nodes with stragglers, failures and slow links. Compare synchronization on every "
    "step (blocking or overlapped), at a fixed interval, on the pool's trigger, by local SGD, and with a quorum. "
    "It assumes a dedicated link per node, 2 log2(n) latencies per sync, and step times with an exponential tail.",
    examples=["--run runs/kpool --mbit 100 --latency-ms 10", "--nodes 64 --lifetime-days 30 --json > fleet.json"],
    usage="%(prog)s [options]",
)
def add_simulate(parser: argparse.ArgumentParser) -> None:
    sizes = [10, 100, 1_000, 10_000, 100_000]
    parser.add_argument("--nodes", type=positive, nargs="+", default=sizes, help="cluster sizes")
    parser.add_argument(
        "--run", type=Path, metavar="FOLDER", help="take the workload and the trigger's windows from these diagnostics"
    )
    parser.add_argument("--seed", type=whole, default=0, help="random seed")
    parser.add_argument("--json", action="store_true", help=JSON_HELP)
    job = parser.add_argument_group("workload", "Defaults come from --run, or else are the values in parentheses.")
    job.add_argument("--step-s", type=amount, metavar="S", help="seconds per step (1)")
    job.add_argument("--spread", type=share, help="standard deviation of the step time, relative to its mean (0.05)")
    job.add_argument("--steps", type=positive, default=1000, help="steps between two flushes of local SGD")
    job.add_argument("--adapters", type=positive, metavar="N", help="adapters in the pool (8)")
    job.add_argument("--active", type=positive, metavar="K", help="active adapters per step (2)")
    job.add_argument("--megabytes", type=from_zero, metavar="MB", help="size of one adapter's gradients as sent (20)")
    job.add_argument("--quantized", action="store_true", default=None, help="the pool sends them in 4 or 8 bits")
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
