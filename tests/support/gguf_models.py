"""Random blocks of GGUF's formats, tiny models in such files, and a store like Ollama's."""

import hashlib
import json
import subprocess
from pathlib import Path

import gguf
import numpy as np
import torch

from support.engines import BUILD
from support.families import save_adapter
from tsugi_kpool import FinetuneConfig
from tsugi_kpool.backend.frozen.expert_weight import ExpertWeight
from tsugi_kpool.backend.frozen.gguf_weight import GgufWeight
from tsugi_kpool.finetuning.gguf.read.file import GgufFile
from tsugi_kpool.finetuning.gguf.write import convert
from tsugi_kpool.finetuning.gguf.write.requantized import Requantized
from tsugi_kpool.finetuning.models.checkpoint import Checkpoint
from tsugi_kpool.finetuning.models.source import open_model

#: Where a block has its float16 factors, if not only at its start.
_FACTORS = {**dict.fromkeys(("Q4_1", "Q5_1", "Q4_K", "Q5_K"), (0, 2)), "Q6_K": (208,), "Q3_K": (108,)}
_FACTORS |= {"Q2_K": (80, 82), "MXFP4": (), "NF4": ()}


def random_blocks(format, rows, columns, scale=1e-4, seed=0):
    """Every code and small scale can occur. By default, many float16 factors are subnormal."""
    generator = np.random.default_rng(seed)
    values, nbytes = (64, 36) if format == "NF4" else gguf.GGML_QUANT_SIZES[gguf.GGMLQuantizationType[format]]
    blocks = generator.integers(256, size=(rows * columns // values, nbytes), dtype=np.uint8)
    if format == "MXFP4":
        blocks[:, 0] = 128 + round(np.log2(scale)) + generator.integers(-2, 2, len(blocks))
    if format == "NF4":
        blocks[:, :4] = generator.uniform(0, 16 * scale, (len(blocks), 1)).astype(np.float32).view(np.uint8)
    for start in _FACTORS.get(format, (0,)):
        blocks[:, start : start + 2] = generator.normal(0, scale, (len(blocks), 1)).astype(np.float16).view(np.uint8)
    return torch.from_numpy(blocks).view(rows, -1)


def reference_values(blocks, format):
    if format == "NF4":
        from bitsandbytes.functional import get_4bit_type

        scales, groups = blocks.reshape(-1, 36).split([4, 32], 1)
        codes = torch.cat([groups.unflatten(1, (2, 16)) >> shift & 15 for shift in (0, 4)], 2).flatten(1)
        values = get_4bit_type("nf4", device="cpu")[codes.int()] * scales.contiguous().view(torch.float32)
        return values.view(len(blocks), -1)
    return torch.from_numpy(gguf.dequantize(blocks.numpy(), gguf.GGMLQuantizationType[format]))


def dequantized(model):
    """Replace a model's blocks by the float32 values that the gguf package gives."""
    for module in model.modules():
        for name, weight in [*module._parameters.items()]:
            if isinstance(weight, GgufWeight | ExpertWeight):
                setattr(module, name, torch.nn.Parameter(_decoded(weight), requires_grad=False))
    return model.float()


def _decoded(weight):
    if isinstance(weight, ExpertWeight):
        return ExpertWeight([*map(_decoded, weight.parts)], weight.expert_layout).dequantize()
    return reference_values(weight.blocks, weight.format) if isinstance(weight, GgufWeight) else weight


def to_gguf(model, path, format="F16"):
    """Convert a checkpoint. llama.cpp quantizes it to any format but F16 and Q8_0."""
    path, source = Path(path).resolve(), open_model(FinetuneConfig(model, ""))
    convert(source, Checkpoint(model, torch.float16), format == "Q8_0").write(path, "base", lambda names, _: names)
    if format not in ("F16", "Q8_0"):
        wide = path.rename(path.with_suffix(".wide"))
        subprocess.run([BUILD / "llama.cpp/bin/llama-quantize", wide, path, format], check=True, capture_output=True)
        wide.unlink()
    return str(path)


def save_gguf(family, format="F16", **fields):
    """Write ``base``, ``adapter`` and ``base.gguf`` into the working directory."""
    save_adapter(family, **fields)
    to_gguf("base", "base.gguf", format)
    return "base.gguf"


def edit(path, changes=(), renamed=()):
    """Rewrite a file with other metadata and names of tensors. None removes either."""
    file, changes, renamed = GgufFile(Path(path)), dict(changes), dict(renamed)
    file.metadata = {key: value for key, value in file.metadata.items() if key not in changes}
    file.tensors = {new: tensor for name, tensor in file.tensors.items() if (new := renamed.get(name, name))}
    Requantized(file, {}, None).write(Path(path), {key: value for key, value in changes.items() if value is not None})


def add_to_store(store, name="registry.ollama.ai/library/tiny/latest", **layers):
    """``layers`` are the bytes of "model", "template" and so on."""
    listed = []
    Path(store, "blobs").mkdir(parents=True, exist_ok=True)
    for kind, content in layers.items():
        digest = hashlib.sha256(content).hexdigest()
        Path(store, "blobs", f"sha256-{digest}").write_bytes(content)
        listed.append({"mediaType": f"application/vnd.ollama.image.{kind}", "digest": f"sha256:{digest}"})

    manifest = Path(store, "manifests", name)
    manifest.parent.mkdir(parents=True, exist_ok=True)
    manifest.write_text(json.dumps({"layers": listed}))
    return manifest
