"""Tensors in which llama.cpp's converter has stacked the rows of several layers that share their input."""

from ..errors import UnsupportedError
from ..families.decoder import Decoder, Fused
from ..families.names import name_of
from .file import GgufFile, StoredTensor

#: The first two are the default for Qwen3.5, and the last comes from ``--fuse-qkv``.
_PARTS = {
    "attn_qkv_gate": ("attn_qkv", "attn_gate"),
    "ssm_beta_alpha": ("ssm_beta", "ssm_alpha"),
    "attn_qkv": ("attn_q", "attn_k", "attn_v"),
}


def find_fused(file: GgufFile, decoder: Decoder) -> Fused:
    rows = {}
    for weight, empty in decoder.weights.items():
        for part, values in decoder.parts(weight, empty).items():
            rows[name_of(decoder, part)] = len(values)

    fused = {}
    for name, tensor in file.tensors.items():
        for module, modules in _PARTS.items():
            parts = [name.replace(f".{module}.", f".{each}.") for each in modules]
            if f".{module}." not in name or not all(part in rows and part not in file.tensors for part in parts):
                continue
            fused[name] = {part: rows[part] for part in parts}
            if tensor.shape[0] != (expected := sum(fused[name].values())):
                raise UnsupportedError(f"{name} has {tensor.shape[0]} rows, but the metadata implies {expected}")
    return fused


def separated(file: GgufFile, fused: Fused) -> dict[str, StoredTensor]:
    """Return the file's tensors, with the parts of each fused one in its place."""
    tensors = {name: tensor for name, tensor in file.tensors.items() if name not in fused}
    for name, parts in fused.items():
        start = 0
        for part, rows in parts.items():
            tensors[part] = file.tensors[name].narrow(start, rows)
            start += rows
    return tensors
