"""The peak memory of ``finetune`` in a new process, on the CPU or on the stand-in GPU, for models with weights of zero."""

from __future__ import annotations

import ctypes
import json
import math
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import torch
import transformers
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from support import stand_in
from support.llamas import SHAPES
from tsugi_kpool import FinetuneConfig, finetune
from tsugi_kpool.cli.peak_memory import resident_bytes
from tsugi_kpool.finetuning.scoring.causality import sees_later_tokens
from tsugi_kpool.finetuning.tasks import language_modeling


def write_model(name: str, folder: Path, dtype: str) -> None:
    """Write a checkpoint whose weights are a hole in their file."""
    config = transformers.LlamaConfig(**SHAPES[name])
    with torch.device("meta"):
        parameters = transformers.LlamaForCausalLM(config).named_parameters()
    header, size = {"__metadata__": {"format": "pt"}}, 0
    for key, p in parameters:
        header[key] = {"dtype": dtype, "shape": [*p.shape], "data_offsets": [size, size := size + 2 * p.numel()]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    config.save_pretrained(folder)
    with (folder / "model.safetensors").open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        file.truncate(8 + len(text) + size)
    core = Tokenizer(models.BPE({c: i for i, c in enumerate(sorted(pre_tokenizers.ByteLevel.alphabet()))}, []))
    core.pre_tokenizer, core.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    transformers.PreTrainedTokenizerFast(tokenizer_object=core, eos_token="</s>").save_pretrained(folder)


class Peak(transformers.TrainerCallback):
    """Prints the peak of two steps, of which the second has the optimizer's state, and ends the process."""

    def __init__(self, channel: Any):
        self.channel, self.waits = channel, 0

    def on_step_end(self, args: Any, state: Any, *_: Any, model: Any, **kwargs: Any) -> None:
        found: dict[str, Any] = {"checkpointing": model.is_gradient_checkpointing}
        if model.device.type == "cuda":
            waits = ctypes.c_long.in_dll(ctypes.CDLL(None), "stand_in_waits").value
            found |= {"allocated_gib": torch.cuda.max_memory_allocated() / 2**30, "waits": waits - self.waits}
            found["reserved_gib"], self.waits = torch.cuda.max_memory_reserved() / 2**30, waits
        else:
            found["resident_gb"] = resident_bytes("VmHWM") / 1e9
        if state.global_step == 2:
            print(json.dumps(found), file=self.channel, flush=True)
            os._exit(0)


def train() -> None:
    """Run ``finetune`` with the fields in ``sys.argv``, on the stand-in if they include its GiB."""
    fields, channel, sys.stdout = json.loads(sys.argv[1]), sys.stdout, sys.stderr
    gpus = fields.pop("gpus", 1)
    if gib := fields.pop("gib", None):
        torch.cuda.device_count = lambda: gpus
        for device in (torch.device("cuda", index) for index in range(gpus)):
            torch.cuda.set_per_process_memory_fraction(gib * 2**30 / torch.cuda.mem_get_info()[1], device)
        stand_in.pass_self_tests()
        # No kernel computes, so the scan of CUB would not end.
        cumsum = torch.Tensor.cumsum
        torch.Tensor.cumsum = lambda x, *args, **kwargs: x.long() if x.is_cuda else cumsum(x, *args, **kwargs)
        # This check still runs, but its verdict would come from arbitrary memory.
        language_modeling.sees_later_tokens = lambda *arguments: sees_later_tokens(*arguments) and False
    finetune(FinetuneConfig(**fields), callbacks=[Peak(channel)], verbose=True)


def peak(
    name: str, nf4: bool, tokens: int, capability: int | None = None, gib: float | None = None, **options: Any
) -> dict[str, Any]:
    """Train on examples of this length, in a new process. Its output is in ``log``."""
    with tempfile.TemporaryDirectory() as temporary:
        folder, environment = Path(temporary), os.environ
        write_model(name, folder / "model", "F16" if (capability or math.inf) < 80 else "BF16")
        (folder / "data.jsonl").write_text("".join(json.dumps({"text": c * (tokens - 1)}) + "\n" for c in "abcdefgh"))
        fields = {name: str(folder / name) for name in ("model", "out")} | {"data": str(folder / "data.jsonl")}
        fields |= dict(max_length=tokens, load_in_4bit=nf4, global_batch_size=1, eval_fraction=0, max_steps=9) | options
        if capability:
            environment = stand_in.environment(folder, runtime=f"-DCAPABILITY={capability} -DSIZES_ONLY")
        command = [
            sys.executable,
            "-c",
            "from support.peak_memory import train; train()",
            json.dumps(fields | {"gib": gib}),
        ]
        done = subprocess.run(command, cwd=Path(__file__).parents[1], env=environment, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"training {name} failed:\n{done.stderr[-3000:]}")
    device = f"stand-in sm_{capability} of {gib:g} GiB" if capability else "CPU"
    return {"case": f"{name}{', NF4' * nf4}, {tokens} tokens, {device}", **json.loads(done.stdout), "log": done.stderr}
