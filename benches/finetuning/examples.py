"""Times an example for TRL on your model and data, with the one line and without it.

Without the line, a CPU computes in float32, unless it has fast instructions for bfloat16. Start ``sft_fsdp`` with
``torchrun --nproc-per-node 2 -m benches examples``. The exit status is 1 unless both runs improve the held-out result.
"""

import argparse
import contextlib
import os
import runpy
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import torch
import transformers

import tsugi_kpool
from benches import measure
from tsugi_kpool import ops

FOLDER = Path(__file__).resolve().parents[2] / "examples"
#: The sign with which each example's held-out result improves.
EXAMPLES = {"sft_fsdp": -1, "pictures": -1, "dpo": -1, "grpo": 1}


@contextlib.contextmanager
def _without_the_line() -> Iterator[None]:
    load = transformers.PreTrainedModel.from_pretrained.__func__
    keeps_dtype = torch.cuda.is_available() or ops.native.build_info()["torch_bfloat16_product_is_fast"]

    def load_fastest(cls: type, /, *args: object, **options: object) -> transformers.PreTrainedModel:
        return load(cls, *args, **options if keeps_dtype else options | {"dtype": torch.float32})

    with (
        mock.patch.object(tsugi_kpool, "use_backend"),
        mock.patch.object(transformers.PreTrainedModel, "from_pretrained", classmethod(load_fastest)),
    ):
        yield


def _run(options: argparse.Namespace) -> dict[str, float]:
    """The time is that of ``Trainer.train``, with our probes."""
    train, seconds = transformers.Trainer.train, []

    def timed(trainer: transformers.Trainer) -> None:
        start = time.perf_counter()
        train(trainer)
        seconds.append(time.perf_counter() - start)

    settings = {"max_steps": options.steps, "per_device_train_batch_size": options.batch, "save_strategy": "no"}
    if options.example == "grpo":
        settings["max_completion_length"] = options.new_tokens
    main = runpy.run_path(str(FOLDER / f"{options.example}.py"))["main"]
    with tempfile.TemporaryDirectory() as folder, mock.patch.object(transformers.Trainer, "train", timed):
        before, after = main(options.model, options.data, folder, **settings, disable_tqdm=True)
    return {"before": round(before, 4), "after": round(after, 4), "seconds": round(seconds[0], 1)}


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m benches examples", description=__doc__)
    parser.add_argument("example", choices=EXAMPLES)
    parser.add_argument("model")
    parser.add_argument("data", help="a file with the rows that the example describes")
    parser.add_argument("--steps", type=int, default=20, help="default: %(default)s")
    parser.add_argument("--batch", type=int, default=8, help="rows of each rank in a step (default: %(default)s)")
    parser.add_argument("--new-tokens", type=int, default=32, help="of a reply in GRPO (default: %(default)s)")
    parser.add_argument("--json", type=Path, help="output file for the results")
    options = parser.parse_args(arguments)

    ours = _run(options)
    with _without_the_line():
        of_peft = _run(options)
    have_improved = all(EXAMPLES[options.example] * (each["after"] - each["before"]) > 0 for each in (ours, of_peft))

    if os.environ.get("RANK", "0") == "0":
        speedup = round(of_peft["seconds"] / ours["seconds"], 2)
        print(f"with the line: {measure.format_row(ours)}\nwithout it: {measure.format_row(of_peft)}")
        print(f"{speedup}x as fast" if have_improved else "a held-out result has not improved")
        described = {name: getattr(options, name) for name in ("example", "model", "steps", "batch")}
        measure.write(options.json, {**described, "ours": ours, "peft": of_peft, "speedup": speedup})
    return int(not have_improved)
