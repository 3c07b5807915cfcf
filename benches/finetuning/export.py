"""Measure the peak memory of ``tsugi-kpool export`` on a checkpoint in the shape of Llama-3.1-8B.

The base model is a sparse file of zeros, and the adapter is random. The result takes 32 GB in FOLDER, or 25 GB with
Q8_0, and is deleted. Resident memory includes the pages of mapped files, which a system under pressure would drop.
"""

import argparse
import json
import os
import resource
import struct
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import gguf
import torch
from peft import LoraConfig
from safetensors.torch import save_file
from torch import Tensor, nn
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM

TOKENIZER = "HuggingFaceTB/SmolLM2-135M-Instruct"
SHAPE = {"vocab_size": 128256, "hidden_size": 4096, "intermediate_size": 14336, "num_key_value_heads": 8}
RANK = 16


def write_base(model: LlamaForCausalLM, folder: Path) -> None:
    model.config.save_pretrained(folder)
    AutoTokenizer.from_pretrained(TOKENIZER).save_pretrained(folder)

    entries, size = {}, 0
    for name, tensor in model.state_dict().items():
        entries[name] = {"dtype": "BF16", "shape": tensor.shape, "data_offsets": [size, size + 2 * tensor.numel()]}
        size += 2 * tensor.numel()
    header = json.dumps(entries).encode()
    header += b" " * (-len(header) % 8)
    with (folder / "model.safetensors").open("wb") as file:
        file.write(struct.pack("<Q", len(header)) + header)
        file.seek(size - 2, os.SEEK_CUR)
        file.write(b"\x80\x3f")  # a one, so that the output layer is not a copy of the embedding


def write_adapter(model: LlamaForCausalLM, base: Path, folder: Path) -> Tensor:
    """Return the update of the last layer's ``down_proj``."""
    config = LoraConfig(r=RANK, lora_alpha=RANK, target_modules="all-linear", base_model_name_or_path=str(base))
    config.save_pretrained(str(folder))

    tensors: dict[str, Tensor] = {}
    for name, layer in model.model.named_modules(prefix="base_model.model.model"):
        if isinstance(layer, nn.Linear):
            a, b = torch.randn(RANK, layer.in_features), torch.randn(layer.out_features, RANK)
            tensors |= {f"{name}.lora_A.weight": a, f"{name}.lora_B.weight": b}
    save_file(tensors, folder / "adapter_model.safetensors")
    return b @ a


def check(file: Path, expected: Tensor, layers: int) -> None:
    (tensor,) = (each for each in gguf.GGUFReader(file).tensors if each.name == f"blk.{layers - 1}.ffn_down.weight")
    found = torch.tensor(gguf.dequantize(tensor.data, tensor.tensor_type))
    assert (found - expected).norm() < 0.01 * expected.norm(), "the GGUF file does not hold the merged weight"


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches export", description=__doc__)
    parser.add_argument("folder", nargs="?", type=Path, default=Path(), metavar="FOLDER")
    parser.add_argument("--gguf", choices=("16bit", "q8_0"), default="16bit")
    parser.add_argument("--layers", type=int, default=32)
    options = parser.parse_args(arguments)

    with torch.device("meta"):
        model = LlamaForCausalLM(LlamaConfig(num_hidden_layers=options.layers, dtype="bfloat16", **SHAPE))
    with tempfile.TemporaryDirectory(dir=options.folder.resolve()) as temporary:
        base, adapter, merged = (Path(temporary, name) for name in ("base", "adapter", "merged"))
        write_base(model, base)
        expected = write_adapter(model, base, adapter)

        command = ["export", str(adapter), str(merged), "--mode", "merged", "--gguf", options.gguf]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
        start = time.perf_counter()
        subprocess.run([sys.executable, "-m", "tsugi_kpool", *command], env=environment, check=True)
        seconds = time.perf_counter() - start

        check(merged / "model.gguf", expected, options.layers)
        size = (merged / "model.gguf").stat().st_size

    peak = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
    print(f"{size / 1e9:.1f} GB of GGUF in {seconds:.0f} s, with at most {peak / 1e9:.1f} GB of resident memory")
