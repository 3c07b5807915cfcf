"""Memory of training: what a decoder saves for the backward pass, and the peak of ``train`` on the CPU and on a stand-in GPU.

The stand-in (tests/support/stand_in) runs torch's allocator and its choice of kernels, but no kernel, so it measures sizes only. Its
LoRA layers run on torch's matmuls on sm_75, and on this package's from sm_80 on if the build has CUDA kernels. The large models have the shapes
of the real ones, weights of zero, and a tokenizer of bytes. Every token is trained, and ``train`` gets no memory options.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch

from benches import measure
from benches.steps import small_model
from support.peak_memory import peak
from tsugi_kpool import use_backend
from tsugi_kpool.cli.workload import silence_transformers

#: The model, whether it is loaded in NF4, the tokens of an example, the compute capability, and the GPU's GiB.
GPU_CASES = [
    *(("Llama-3.1-8B", True, 32000, capability, 14.7) for capability in (86, 75)),
    *(("Llama-3.2-1B", False, 8192, capability, 5.0) for capability in (86, 75)),
]
#: The rows and the tokens of each, for which the saved activations are counted.
SHAPE = 2, 256


def gradient_of(model: torch.nn.Module, ids: torch.Tensor) -> torch.Tensor:
    model(input_ids=ids, labels=ids).loss.backward()
    return torch.cat([each.grad.flatten() for each in model.parameters() if each.grad is not None])


def saved_activations() -> Iterator[dict[str, Any]]:
    """Count the bytes that SmolLM2-135M saves without its head, per token, layer and hidden unit."""
    ids = small_model.text_tokens()[2000 : 2000 + math.prod(SHAPE)].view(SHAPE)
    models = {backend: small_model.load(torch.bfloat16) for backend in ("peft", "tsugi")}
    use_backend(models["tsugi"], "tsugi")

    exact = gradient_of(small_model.load(torch.float32), ids)
    limit = 1.25 * measure.relative_error(gradient_of(models["peft"], ids), exact) + 0.015  # int8 adds up to 0.013
    measure.check("tsugi", {"gradient": gradient_of(models["tsugi"], ids)}, {"gradient": exact}, limit)

    for backend, model in models.items():
        weights = {p.untyped_storage().data_ptr() for p in model.parameters()}
        sizes = {}

        def pack(tensor: torch.Tensor) -> torch.Tensor:
            sizes[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
            return tensor.detach()

        with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
            hidden = model.get_base_model().model(ids).last_hidden_state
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
