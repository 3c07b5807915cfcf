"""GGUF's names of a decoder's weights."""

import functools
import re

import gguf

from ..errors import UnsupportedError
from .decoder import Decoder
from .settings import EMBEDDING, OUTPUT

__all__ = ["EMBEDDING", "OUTPUT", "module_of", "name_of"]

_ARCHITECTURES = {name: architecture for architecture, name in gguf.MODEL_ARCH_NAMES.items()}
_name_map = functools.lru_cache(maxsize=1)(gguf.get_tensor_name_map)


def name_of(decoder: Decoder, part: str) -> str:
    """Return the name of one of ``decoder.parts``."""
    if part.startswith("blk."):
        return part
    names = _name_map(_ARCHITECTURES[decoder.architecture], len(decoder.layers))
    name = OUTPUT if part == "lm_head.weight" else names.get_name(part, (".weight", ".bias"))
    if name is None or (name.endswith(".bias") and module_of(name) not in decoder.biases):
        raise UnsupportedError(f"the tensor {part} is unknown")
    return name


def module_of(name: str) -> str:
    """Return ``attn_q`` for ``blk.0.attn_q.weight``."""
    return re.sub(r"^blk\.\d+\.|\.(weight|bias)$", "", name)
