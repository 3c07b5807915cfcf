"""Memory of training: what a decoder saves for the backward pass, and the peak of ``train`` on the CPU and on a stand-in GPU.

The stand-in (tests/support/stand_in) runs torch's allocator and its choice of kernels, but no kernel, so it measures sizes only. Its
LoRA layers run on torch's matmuls on sm_75, and on this package's from sm_80 on if the build has CUDA kernels. The large models have the shapes
of the real ones, weights of zero, and a tokenizer of bytes. Every token is trained, and ``train`` gets no memory options.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch

from benches import measure
from benches.steps import step
from support.peak_memory import peak
from tsugi_kpool.cli.workload import silence_transformers

#: The model, whether it is loaded in NF4, the tokens of an example, the compute capability, and the GPU's GiB.
GPU_CASES = [
    *(("Llama-3.1-8B", True, 32000, capability, 14.7) for capability in (86, 75)),
    *(("Llama-3.2-1B", False, 8192, capability, 5.0) for capability in (86, 75)),
]


def saved_activations() -> Iterator[dict[str, Any]]:
    """Count the bytes that SmolLM2-135M saves without its head, per token, layer and hidden unit."""
    batch = step.batch_for("full", step.text_tokens())
    names = ("peft float32", "peft bfloat16", "tsugi bfloat16")
    contenders = {name: step.Contender.named(name, "full") for name in names}
    step.check_gradients("full", contenders, batch)
    for backend in ("peft", "tsugi"):
        model = contenders[f"{backend} bfloat16"].model
        weights = {p.untyped_storage().data_ptr() for p in model.parameters()}
        sizes = {}

        def pack(tensor: torch.Tensor) -> torch.Tensor:
            sizes[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
            return tensor.detach()

        with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
            hidden = model.get_base_model().model(batch["input_ids"]).last_hidden_state
        saved = sum(size for address, size in sizes.items() if address not in weights)
        yield {"case": f"saved, {backend}", "bytes": saved / hidden.numel() / model.config.num_hidden_layers}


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
