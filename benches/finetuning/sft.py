"""TRL's SFT, DPO and GRPO with LoRA, with and without ``use_backend``, and ``tsugi-kpool train``: speed and loss.

All commands train SmolLM2-135M-Instruct on the same chat rows, each a speech from Shakespeare and its reply, with the same LoRA
settings, schedule and loss mask. For DPO, the rejected reply is that of another row. The commands run in their own processes, on
one thread, and take turns after every step. Speed is the tokens of the examples, without padding, per second of CPU time, after
the first step. The contender "manual" is the recipe of docs/recipes.md as it stands, except that it gets the same LoRA
alpha as the others. Plain PEFT in float32 then evaluates every saved adapter, which must have learned about as
much as TRL's. GRPO samples 8 completions of up to 64 tokens for each step. Those differ between contenders, so each accelerated
one instead compares the loss and the gradient of its first batch with PEFT's.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import runpy
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import peft
import torch
import transformers
from torch import Tensor

from benches import measure
from benches.steps.chats import chat_rows
from benches.steps.compiled import compile_layers
from support.manual import block_with
from tsugi_kpool import use_backend
from tsugi_kpool.cli.workload import silence_transformers

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
HELD_OUT = 50
REPLIES = ("chosen", "rejected")
SHARED = "--warmup_steps 1 --lora_r 16 --lora_alpha 32 --lora_dropout 0 --lora_target_modules all-linear"
#: Those of SFT and DPO are the manual's.
LEARNING_RATES = {"sft": "2e-4", "dpo": "5e-5", "grpo": "2e-4"}
TUNED = "--bf16 false --gradient_checkpointing false"
#: Options that spare TRL some padding. Packed rows hold about as many tokens per step as 8 examples do.
BATCHING = {
    "": "",
    " grouped": "--train_sampling_strategy group_by_length",
    " packed": "--packing --max_length 224 --per_device_train_batch_size 3",
    " padding-free": "--padding_free --max_length None",
}
#: The end of the name of a contender whose layers are compiled. It has the batching of an eager contender.
COMPILED = " compiled"
BATCHING |= {COMPILED: BATCHING[" grouped"], " packed" + COMPILED: BATCHING[" packed"]}
#: The options of each contender. TRL needs --use_cpu to start without a GPU.
CONTENDERS = {"manual": "", "train": "", "train float32": "--dtype float32", "trl defaults": ""}
CONTENDERS |= {
    f"trl {dtype}{name}": f"--dtype {dtype} {TUNED} {options}".strip()
    for dtype in ("float32", "bfloat16")
    for name, options in BATCHING.items()
}
#: The end of the name of a contender whose trainer gets ``use_backend(trainer.model)``.
ACCELERATED = " + tsugi"
CONTENDERS |= {
    name + ACCELERATED: CONTENDERS[name]
    for name in ("trl defaults", "trl float32", "trl bfloat16", "trl bfloat16 grouped")
}


class Progress(NamedTuple):
    """The totals of a command after a step."""

    tokens: float
    cpu_seconds: float
    compiled_graphs: float


def tokens_per_second(steps: list[Progress]) -> float:
    """Leave out the first step, and every step that compiled a graph, such as a last one with a single row."""
    timed = [(start, end) for start, end in itertools.pairwise(steps) if start.compiled_graphs == end.compiled_graphs]
    if not timed:
        raise ValueError(f"none of the {len(steps)} steps can be timed; pass more --rows or --steps")

    tokens = sum(end.tokens - start.tokens for start, end in timed)
    return tokens / sum(end.cpu_seconds - start.cpu_seconds for start, end in timed)


def write_rows(folder: Path, count: int, own_system_prompts: bool, method: str = "sft") -> list[dict[str, Any]]:
    """Write the training and the held-out rows, and return those to score.

    Random replies teach DPO nothing about other rows, so it is scored on rows that it has trained.
    """
    rows = chat_rows(own_system_prompts)
    if method == "dpo":
        pairs = zip(rows, rows[1:])
        rows = [{"prompt": a["prompt"], "chosen": a["completion"], "rejected": b["completion"]} for a, b in pairs]
    (folder / "data").mkdir()
    training = rows[HELD_OUT:][:count]
    if method == "grpo":
        training = [{"prompt": row["prompt"]} for row in training]
    if method == "dpo":  # TRL cannot group pairs without a column of lengths
        training = [row | {"length": max(len(str(row["prompt"] + row[k])) for k in REPLIES)} for row in training]
    for name, part in {"data/train.jsonl": training, "held-out.jsonl": rows[:HELD_OUT]}.items():
        (folder / name).write_text("".join(json.dumps(row) + "\n" for row in part))
    return rows[HELD_OUT:][: min(count, HELD_OUT)] if method == "dpo" else rows[:HELD_OUT]


def command(name: str, method: str, folder: Path, steps: int | None) -> list[str]:
    if name == "manual":
        return [name, method, str(folder), str(steps or 0)]
    options = [*SHARED.split(), *CONTENDERS[name].split(), "--use_cpu", "--num_train_epochs", "1"]
    options += ["--learning_rate", LEARNING_RATES[method]]
    options += ["--output_dir", str(folder / name), *(["--max_steps", str(steps)] if steps else [])]
    if name.startswith("train"):
        return ["tsugi_kpool", "train", MODEL, str(folder / "data"), "--eval-fraction", "0", *options]
    inputs = ["--model_name_or_path", MODEL, "--dataset_name", str(folder / "data"), "--use_peft"]
    inputs += ["--remove_unused_columns", "false"] * (method == "dpo" and "group_by_length" in options)
    inputs += ["--reward_funcs", f"{__name__}.brevity", "--max_completion_length", "64"] * (method == "grpo")
    return [f"trl.scripts.{method}", *inputs, *options]


def brevity(completion_ids: list[list[int]], **_: object) -> list[float]:
    """The reward for GRPO."""
    return [-len(ids) / 64 for ids in completion_ids]


def run_manual(method: str, folder: str, steps: str) -> None:
    """Run the manual's recipe for these steps, or for one epoch."""
    import datasets

    os.chdir(folder)
    rows = datasets.Dataset.from_json("data/train.jsonl")
    names = {"texts": rows, "pairs": rows, "tokenizer": transformers.AutoTokenizer.from_pretrained(MODEL)}
    names["base"] = transformers.AutoModelForCausalLM.from_pretrained(MODEL)
    schedule = f"max_steps={int(steps) or -1}, num_train_epochs=1, warmup_steps=1"
    recipe = block_with("recipes.md", f"{method.upper()}Trainer(")
    exec(recipe.replace("max_steps=100", schedule).replace("r=16", "r=16, lora_alpha=32"), names)

    report = use_backend(names["trainer"].model)
    assert report.packed_share < 1 and not report.left_to_peft, report
    names["trainer"].save_model("manual")


def check_first_batch(trainer: transformers.Trainer) -> None:
    """Let the first call of ``compute_loss``, which is not timed, compare the backend with PEFT on its batch."""
    compute_loss = trainer.compute_loss

    def answer(*args: object, **kwargs: object) -> tuple[float, Tensor]:
        loss = compute_loss(*args, **kwargs)
        gradients = torch.autograd.grad(loss, [each for each in trainer.model.parameters() if each.requires_grad])
        return loss.item(), torch.cat([each.flatten().float() for each in gradients])

    def checking(*args: object, **kwargs: object) -> Tensor:
        del trainer.compute_loss
        loss, gradient = answer(*args, **kwargs)
        with use_backend(trainer.model, "peft"):
            peft_loss, peft_gradient = answer(*args, **kwargs)

        # In bfloat16, PEFT's own gradient is up to 24% away from float32's (step.py).
        is_exact = trainer.model.dtype is torch.float32 and not trainer.args.bf16
        error = measure.relative_error(gradient, peft_gradient)
        assert abs(loss - peft_loss) < 1e-3, f"the loss is {loss}, but PEFT's is {peft_loss}"
        assert peft_gradient.any() and error < (1e-3 if is_exact else 0.24), f"the gradient is off by {error}"
        return compute_loss(*args, **kwargs)

    trainer.compute_loss = checking


def run_stepwise() -> None:
    """Run the command in ``sys.argv``. After each step, print its ``Progress``, and wait for a line."""
    channel, sys.stdout, train = sys.stdout, sys.stderr, transformers.Trainer.train

    def stepwise_train(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        class Pause(transformers.TrainerCallback):
            def on_step_end(self, *_: Any, **__: Any) -> None:
                of_trl = getattr(trainer, "_total_train_tokens", 0) or trainer.state.num_input_tokens_seen
                tokens = trainer.progress.tokens if hasattr(trainer, "progress") else of_trl
                graphs = torch._dynamo.utils.counters["stats"]["unique_graphs"]
                print(int(tokens), time.process_time(), graphs, file=channel, flush=True)
                sys.stdin.readline()

        trainer.add_callback(Pause())
        if trainer.args.output_dir.endswith(COMPILED):
            compile_layers(trainer.model.get_base_model(), dynamic=True)
        if trainer.args.output_dir.endswith(ACCELERATED):
            use_backend(trainer.model)
            if "GRPO" in type(trainer).__name__:
                check_first_batch(trainer)
        return train(trainer, *args, **kwargs)

    transformers.Trainer.train = stepwise_train
    if sys.argv[1] == "manual":
        run_manual(*sys.argv[2:])
    else:
        runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)


def take_turns(commands: dict[str, list[str]], folder: Path) -> dict[str, list[Progress]]:
    """Run the commands one step at a time. Return the progress of each after every step."""
    program = [sys.executable, "-c", "from benches.finetuning.sft import run_stepwise; run_stepwise()"]
    options: dict[str, Any] = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)
    options |= dict(cwd=Path(__file__).parents[2], env=os.environ | {"OMP_NUM_THREADS": "1"})
    steps: dict[str, list[Progress]] = {name: [] for name in commands}
    processes: dict[str, Any] = {}
    with contextlib.ExitStack() as stack:
        while waiting := [name for name in commands if name not in processes or processes[name].returncode is None]:
            for name in waiting:
                log = folder / f"{name}.log"
                if name in processes:
                    processes[name].stdin.write("\n")
                else:
                    errors = stack.enter_context(log.open("w"))
                    processes[name] = stack.enter_context(
                        subprocess.Popen(program + commands[name], stderr=errors, **options)
                    )
                    stack.callback(processes[name].kill)
                if line := processes[name].stdout.readline():
                    steps[name].append(Progress(*map(float, line.split())))
                elif processes[name].wait():
                    raise RuntimeError(f"{name} failed:\n{log.read_text()[-3000:]}")
    return steps


@torch.no_grad()
def token_losses(rows: list[dict[str, Any]], adapter: Path | None) -> list[list[Tensor]]:
    """Return the loss of each token of each reply in the rows."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    model: Any = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    model = model if adapter is None else peft.PeftModel.from_pretrained(model, adapter).merge_and_unload()

    def losses(prompt: Any, reply: Any) -> Tensor:
        ids = torch.tensor(tokenizer.apply_chat_template(prompt + reply)["input_ids"])
        start = len(tokenizer.apply_chat_template(prompt, add_generation_prompt=True)["input_ids"])
        logits = model(ids[None, :-1], logits_to_keep=len(ids) - start).logits[0]
        return torch.nn.functional.cross_entropy(logits, ids[start:], reduction="none")

    return [[losses(row["prompt"], reply) for name, reply in row.items() if name != "prompt"] for row in rows]


def mean_loss(trained: list[list[Tensor]], untrained: list[list[Tensor]]) -> float:
    """Return the loss per token, or for pairs of replies that of DPO with TRL's beta of 0.1."""
    if len(trained[0]) == 1:
        return torch.cat([only for (only,) in trained]).mean().item()
    after, before = (torch.tensor([[each.sum() for each in row] for row in rows]) for rows in (trained, untrained))
    chosen, rejected = (before - after).unbind(1)
    return -torch.nn.functional.logsigmoid(0.1 * (chosen - rejected)).mean().item()


def is_peer(name: str) -> bool:
    return name.startswith("trl") and not name.endswith(ACCELERATED)


def check_learning(before: float, losses: dict[str, float]) -> None:
    """Raise unless every loss has fallen, by at least half as much as that of the slowest learner among TRL's own."""
    gains = {name: before - loss for name, loss in losses.items()}
    least = min((gain for name, gain in gains.items() if is_peer(name)), default=0.0)
    assert min(gains.values()) > max(least / 2, 0.0), f"the loss {before} did not fall alike: {losses}"


def compare(o: argparse.Namespace) -> Iterator[dict[str, Any]]:
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        scored = write_rows(folder, o.rows, o.own_system_prompts, o.method)
        steps = take_turns({name: command(name, o.method, folder, o.steps) for name in o.contenders}, folder)
        untrained = [] if o.steps else token_losses(scored, None)
        losses = {name: mean_loss(token_losses(scored, folder / name), untrained) for name in steps if untrained}
    column = "trained_rows" if o.method == "dpo" else "held_out"
    if losses:
        before = mean_loss(untrained, untrained)
        check_learning(before, losses)
        yield {"contender": "untrained", column: before}
    speeds = {name: tokens_per_second(own) for name, own in steps.items()}
    fastest = max(map(speeds.__getitem__, filter(is_peer, speeds)), default=None)
    for name, speed in speeds.items():
        row = {"contender": name, "steps": len(steps[name]), "tokens": int(steps[name][-1].tokens)}
        row |= {"tokens_per_s": speed, "over_fastest_trl": fastest and speed / fastest}
        yield row | ({column: losses[name]} if losses else {})


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches sft", description=__doc__)
    usual = ["trl float32 grouped", "trl bfloat16 grouped", "trl bfloat16 + tsugi", "manual"]
    parser.add_argument("--contenders", nargs="+", default=usual, choices=CONTENDERS, metavar="NAME")
    parser.add_argument("--method", choices=["sft", "dpo", "grpo"], default="sft")
    parser.add_argument("--rows", type=int, default=1000, help="training rows")
    parser.add_argument("--steps", type=int, help="only time this many steps, at least 2 (default: one epoch)")
    parser.add_argument("--own-system-prompts", action="store_true", help="leave the rows no common prefix")
    parser.add_argument("--json", type=Path, help="output file for the results")
    o = parser.parse_args(arguments)
    if o.steps is not None and o.steps < 2:
        parser.error(f"--steps is {o.steps}, but the first step is not timed")
    if o.method == "grpo" and (o.steps is None or not all(name.startswith("trl") for name in o.contenders)):
        parser.error("--method is grpo, which needs --steps, and --contenders whose names begin with trl")
    silence_transformers()
    rows = measure.print_rows(compare(o))
    measure.write(o.json, {"options": {name: CONTENDERS[name] for name in o.contenders}, "rows": rows})
