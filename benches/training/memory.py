"""Memory of training: what a decoder saves for the backward pass, and the peak of ``train`` on the CPU and on a stand-in GPU.

The stand-in (tests/stand_in) runs torch's allocator and its choice of kernels, but no kernel, so it measures sizes only. Its
LoRA layers are PEFT's on sm_75, and this package's from sm_80 on if the build has CUDA kernels. The large models have the shapes
of the real ones, weights of zero, and a tokenizer of bytes. Every token is trained, and ``train`` gets no memory options.
"""

from __future__ import annotations

import argparse
import ctypes
import json
import math
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
import transformers
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from benches import measure
from benches.training import step
from tsugi_kpool import FinetuneConfig, finetune, use_backend
from tsugi_kpool.cli.workload import silence_transformers
from tsugi_kpool.ops import selftest

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests"))
import stand_in  # noqa: E402

_LLAMA = dict(num_attention_heads=32, num_key_value_heads=8, vocab_size=128256, max_position_embeddings=2**17)
SHAPES: dict[str, dict[str, Any]] = {
    "Llama-3.2-1B": _LLAMA
    | dict(num_hidden_layers=16, hidden_size=2048, intermediate_size=8192, tie_word_embeddings=True),
    "Llama-3.1-8B": _LLAMA | dict(num_hidden_layers=32, hidden_size=4096, intermediate_size=14336),
    "tiny": _LLAMA | dict(num_hidden_layers=2, hidden_size=512, intermediate_size=2048, vocab_size=512),
}
#: The model, whether it is loaded in NF4, the tokens of an example, the compute capability, and the GPU's GiB.
GPU_CASES = [
    *(("Llama-3.1-8B", True, 16000, capability, 14.7) for capability in (86, 75)),
    *(("Llama-3.2-1B", False, 8192, capability, 5.0) for capability in (86, 75)),
]


def saved_activations() -> Iterator[dict[str, Any]]:
    """Count the bytes that SmolLM2-135M saves without its head, per token, layer and hidden unit."""
    contender, batch = step.Contender.named("peft bfloat16", "full"), step.batch_for("full", step.text_tokens())
    model, answers = contender.model, {}
    weights = {p.untyped_storage().data_ptr() for p in model.parameters()}
    for backend in ("peft", "tsugi"):
        sizes = {}

        def pack(tensor: torch.Tensor) -> torch.Tensor:
            sizes[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
            return tensor.detach()

        use_backend(model, backend)
        answers[backend] = dict(zip(("loss", "gradient"), contender.answer(batch)))
        measure.check(backend, answers[backend], answers["peft"], step.TOLERANCE[torch.bfloat16])
        with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
            hidden = model.get_base_model().model(batch["input_ids"]).last_hidden_state
        saved = sum(size for address, size in sizes.items() if address not in weights)
        yield {"case": f"saved, {backend}", "bytes": saved / hidden.numel() / model.config.num_hidden_layers}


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
            found["resident_gb"] = (
                int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0]) * 1024 / 1e9
            )
        if state.global_step == 2:
            print(json.dumps(found), file=self.channel, flush=True)
            os._exit(0)


def train() -> None:
    """Run ``finetune`` with the fields in ``sys.argv``, on the stand-in if they include its GiB."""
    fields, channel, sys.stdout = json.loads(sys.argv[1]), sys.stdout, sys.stderr
    if gib := fields.pop("gib", None):
        torch.cuda.set_per_process_memory_fraction(gib * 2**30 / torch.cuda.mem_get_info()[1])
        # No kernel computes, so the self-test cannot pass, and the scan of CUB would not end.
        selftest._faults[torch.device("cuda", 0)] = None if torch.cuda.get_device_capability() >= (8,) else "too old"
        cumsum = torch.Tensor.cumsum
        torch.Tensor.cumsum = lambda x, *args, **kwargs: x.long() if x.is_cuda else cumsum(x, *args, **kwargs)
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
            "from benches.training.memory import train; train()",
            json.dumps(fields | {"gib": gib}),
        ]
        done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"training {name} failed:\n{done.stderr[-3000:]}")
    device = f"stand-in sm_{capability} of {gib:g} GiB" if capability else "CPU"
    return {"case": f"{name}{', NF4' * nf4}, {tokens} tokens, {device}", **json.loads(done.stdout), "log": done.stderr}


def rows(parts: list[str]) -> Iterator[dict[str, Any]]:
    if "saved" in parts:
        yield from saved_activations()
    for case in GPU_CASES * ("gpu" in parts) + [("Llama-3.2-1B", False, 2048)] * ("cpu" in parts):
        yield {name: value for name, value in peak(*case).items() if name != "log"}


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches memory", description=__doc__)
    parser.add_argument("--parts", nargs="+", default=["saved", "gpu", "cpu"], choices=["saved", "gpu", "cpu"])
    parser.add_argument("--json", type=Path, help="output file for the results")
    o = parser.parse_args(arguments)
    silence_transformers()
    measure.write(o.json, {"rows": measure.print_rows(rows(o.parts))})
