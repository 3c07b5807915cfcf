"""``tsugi-kpool train`` on three unequal workers, one of them killed and restarted, against the fastest worker alone.

All run the same command for one epoch of chat rows, in real processes and at the same time. The speeds 1, 1/2 and 1/4 are
emulated: the model is tiny, and each step sleeps until it has lasted in proportion to its tokens. The slowest worker lacks the
native library, as with the pure Python wheel. The middle one gets SIGKILL after 12 steps. A time runs from the start of the
command, without Python's imports, until the last worker has saved the final adapter.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
import transformers
from safetensors.torch import load_file
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from benches import measure
from benches.training.sft import write_rows
from tsugi_kpool import ops
from tsugi_kpool.__main__ import main as command
from tsugi_kpool.cli.workload import silence_transformers
from tsugi_kpool.finetuning import run
from tsugi_kpool.runlog.server import Server

#: Per process: its output folder, its speed, and the step in which it is killed.
PROCESSES = {
    "alone": ("alone", 1.0, 0),
    "fast": ("fast", 1.0, 0),
    "killed": ("middle", 0.5, 13),
    "restarted": ("middle", 0.5, 0),
    "pure Python": ("slow", 0.25, 0),
}
OPTIONS = "--use-cpu --dtype float32 --learning-rate 1e-2 --num-train-epochs 1 --save-steps 10 --eval-fraction 0.03"
TEMPLATE = (
    "{% for m in messages %}{{ m.role }}:{{ m.content }}<end>{% endfor %}"
    "{% if add_generation_prompt %}assistant:{% endif %}"
)


def write_model(folder: Path) -> None:
    names = ["<end>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
    tokenizer = Tokenizer(models.BPE({name: i for i, name in enumerate(names)}, []))
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    special = dict(eos_token="<end>", pad_token="<end>", chat_template=TEMPLATE)
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, **special).save_pretrained(folder)
    sizes = dict(hidden_size=32, intermediate_size=64, num_hidden_layers=1, num_attention_heads=1)
    config = transformers.LlamaConfig(vocab_size=len(names), eos_token_id=0, initializer_range=0.2, **sizes)
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(config).save_pretrained(folder)


def work() -> None:
    """Wait for a line, run the command in ``sys.argv`` at an emulated speed, and print a report."""
    token_s, kill_at, channel = float(sys.argv.pop(1)), int(sys.argv.pop(1)), sys.stdout
    step, save, sizes, report = run.AdapterTrainer.training_step, run.save_adapter, [], {"native": ops.available()}

    def slow_step(trainer: Any, model: Any, inputs: Any, *args: Any) -> Any:
        started, tokens = time.monotonic(), trainer.progress.tokens
        loss = step(trainer, model, inputs, *args)
        sizes.append(len(inputs["indexes"]))
        if len(sizes) == kill_at:
            signal.raise_signal(signal.SIGKILL)
        time.sleep(max(started + token_s * (trainer.progress.tokens - tokens) - time.monotonic(), 0))
        return loss

    def timed_save(*args: Any) -> None:
        save(*args)
        report["saved_at"] = time.time()

    run.AdapterTrainer.training_step, run.save_adapter, sys.stdout = slow_step, timed_save, sys.stderr
    print(file=channel, flush=True)
    sys.stdin.readline()
    status = command(sys.argv[1:])
    print(json.dumps(report | {"sizes": sizes}), file=channel, flush=True)
    sys.exit(status)


def race(folder: Path, address: str, token_s: float) -> dict[str, dict[str, Any]]:
    """Return the report of each process that was not killed."""
    processes: dict[str, Any] = {}
    with contextlib.ExitStack() as stack:
        for name, (out, speed, kill_at) in PROCESSES.items():
            hide = "import sys; sys.modules['tsugi_kpool._native'] = None; " * (name == "pure Python")
            program = [sys.executable, "-c", f"{hide}from benches.training.elastic_train import work; work()"]
            program += [str(token_s / speed), str(kill_at), "train", str(folder / "model"), str(folder / "data")]
            program += [*OPTIONS.split(), "--out", str(folder / out), *["--coordinator", address] * (name != "alone")]
            log = stack.enter_context((folder / f"{name}.log").open("w"))
            pipes: dict[str, Any] = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True)
            process = subprocess.Popen(
                program, cwd=Path(__file__).parents[2], env=os.environ | {"OMP_NUM_THREADS": "1"}, **pipes
            )
            processes[name] = stack.enter_context(process)
            stack.callback(process.kill)
        for process in processes.values():
            process.stdout.readline()
        started = time.time()
        for name in ("alone", "fast", "killed", "pure Python", "restarted"):
            if name == "restarted":
                processes["killed"].wait()
            print(file=processes[name].stdin, flush=True)
        for name, process in processes.items():
            if process.wait() != (-signal.SIGKILL if name == "killed" else 0):
                raise RuntimeError(f"{name} ended with {process.returncode}:\n{(folder / f'{name}.log').read_text()}")
        reports = {name: json.loads(process.stdout.read()) for name, process in processes.items() if name != "killed"}
    return {name: report | {"seconds": report["saved_at"] - started} for name, report in reports.items()}


def compare(folder: Path, count: int, token_s: float) -> Iterator[dict[str, Any]]:
    write_model(folder / "model")
    write_rows(folder, count, False)
    with contextlib.closing(Server("127.0.0.1", 0, key := secrets.token_bytes(16), state=folder / "state")) as server:
        reports = race(folder, f"127.0.0.1:{server.port}#{key.hex()}", token_s)
    first, *others = (load_file(folder / out / "adapter_model.safetensors") for out in ("fast", "middle", "slow"))
    assert all(torch.equal(first[name], other[name]) for other in others for name in first), "the adapters differ"
    for name, report in reports.items():
        results = json.loads((folder / PROCESSES[name][0] / "train_results.json").read_text())
        before, *_, after = results["held_out_loss"].values()
        assert after < before and report["native"] == (name != "pure Python"), (name, before, after, report["native"])
        row = {"worker": name, "steps": len(report["sizes"]), "examples": sum(report["sizes"])}
        speedup = reports["alone"]["seconds"] / report["seconds"]
        yield row | {"seconds": report["seconds"], "speedup": speedup, "held_out_before": before, "held_out": after}


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches elastic-train", description=__doc__)
    parser.add_argument("--rows", type=int, default=1000, help="chat rows")
    parser.add_argument("--token-ms", type=float, default=0.8, help="the fastest worker's time per token")
    parser.add_argument("--keep", type=Path, help="a new folder for the workers' logs and results")
    parser.add_argument("--json", type=Path, help="output file for the results")
    o = parser.parse_args(arguments)
    silence_transformers()
    with tempfile.TemporaryDirectory() as temporary:
        rows = measure.print_rows(compare((o.keep or Path(temporary)).resolve(), o.rows, o.token_ms / 1e3))
    measure.write(o.json, {"options": {"rows": o.rows, "token_ms": o.token_ms}, "rows": rows})
