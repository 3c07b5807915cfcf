"""Write a model with random weights in the shape of Llama-3.1-8B, on which ``benches needs`` can train.

A name that ends in .gguf gets a file of 4.9 GB with the types of Q4_K_M. Any other gets a folder of 16 GB in bfloat16.
Tensors of one shape have the same values, and the tokenizer is that of SmolLM2.
"""

import argparse
import functools
import json
import tempfile
from pathlib import Path

import gguf
import torch
import transformers
from safetensors.torch import save_file
from torch import Tensor

from benches.steps.trainer import MODEL
from support.gguf_models import random_blocks, to_gguf
from tsugi_kpool.finetuning.gguf.families import decoder_of
from tsugi_kpool.finetuning.gguf.families.names import OUTPUT, module_of, name_of
from tsugi_kpool.finetuning.gguf.read.file import GgufFile
from tsugi_kpool.finetuning.gguf.write.container import write_tensors, writing


def config_of(layers: int, width: int) -> transformers.LlamaConfig:
    sizes = {"hidden_size": width, "intermediate_size": width * 7 // 2, "num_hidden_layers": layers}
    return transformers.LlamaConfig(**sizes, vocab_size=128256, num_key_value_heads=8, dtype=torch.bfloat16)


@functools.cache
def values(shape: torch.Size) -> Tensor:
    if len(shape) == 1:
        return torch.ones(shape, dtype=torch.bfloat16)
    return torch.empty(shape, dtype=torch.bfloat16).uniform_(-0.02, 0.02)


def write_checkpoint(folder: Path, config: transformers.LlamaConfig) -> None:
    config.save_pretrained(folder)
    transformers.AutoTokenizer.from_pretrained(MODEL).save_pretrained(folder)

    files: dict[str, str] = {}
    for name, empty in decoder_of(config).weights.items():
        files[name] = f"model-{len(files)}.safetensors"
        save_file({name: values(empty.shape)}, folder / files[name], {"format": "pt"})
    (folder / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": files}))


def type_of(name: str, shape: torch.Size) -> gguf.GGMLQuantizationType:
    is_finer = name == OUTPUT or (module_of(name) in ("attn_v", "ffn_down") and int(name.split(".")[1]) % 2 == 0)
    return gguf.GGMLQuantizationType["F32" if len(shape) == 1 else "Q6_K" if is_finer else "Q4_K"]


@functools.cache
def blocks(shape: torch.Size, kind: gguf.GGMLQuantizationType) -> Tensor:
    return values(shape).float() if len(shape) == 1 else random_blocks(kind.name, shape[0], shape[1], scale=2e-5)


def write_gguf(path: Path, config: transformers.LlamaConfig) -> None:
    """The metadata of the tokenizer comes from a narrow model."""
    with tempfile.TemporaryDirectory() as folder:
        write_checkpoint(Path(folder), config_of(1, 64))
        file = GgufFile(Path(to_gguf(folder, Path(folder, "narrow.gguf"))))
    decoder = decoder_of(config)
    for key, value in decoder.metadata.items():
        file.set(f"llama.{key}", value)

    shapes = {name_of(decoder, name): empty.shape for name, empty in decoder.weights.items()}
    layout = {name: (shape, type_of(name, shape)) for name, shape in shapes.items()}
    with writing(path, file.metadata.pop("general.architecture").value) as writer:
        for key, each in file.metadata.items():
            writer.add_key_value(key, each.value, each.type, each.sub_type)
        write_tensors(writer, layout, ([blocks(*each).numpy()] for each in layout.values()))


def main(arguments: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches large", description=__doc__)
    parser.add_argument("path", type=Path, help="the file or folder to write")
    parser.add_argument("--layers", type=int, default=32, help="default: %(default)s")
    parser.add_argument("--width", type=int, default=4096, help="a multiple of 512 (default: %(default)s)")
    options = parser.parse_args(arguments)

    write = write_gguf if options.path.suffix == ".gguf" else write_checkpoint
    write(options.path, config_of(options.layers, options.width))
