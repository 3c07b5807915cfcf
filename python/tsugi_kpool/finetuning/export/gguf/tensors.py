"""The tensors of a checkpoint under GGUF's names."""

import re

import gguf
import torch
from torch import Tensor

from ...models.checkpoint import Checkpoint
from .decoder import Decoder
from .errors import UnsupportedError

EMBEDDING, OUTPUT = "token_embd.weight", "output.weight"
_ARCHITECTURES = {name: architecture for architecture, name in gguf.MODEL_ARCH_NAMES.items()}
_PREFIX = re.compile(r"^(model\.|language_model\.)+")
#: What a checkpoint may have although the language model does not load it.
_IGNORED = (
    r"(vision_tower|visual|audio_tower|multi_modal_projector|embed_vision|embed_audio)\..*",
    r"mtp\..*",  # Qwen3.5's layer for speculative decoding
    r"layers\.\d+\.self_attn\.(k_proj|k_norm|v_proj)\.weight",  # in the layers of Gemma 4 that reuse keys and values
    r".*rotary_emb\.inv_freq",  # which old versions of transformers saved
)


def module_of(name: str) -> str:
    """Return ``attn_q`` for ``blk.0.attn_q.weight``."""
    return re.sub(r"^blk\.\d+\.|\.(weight|bias)$", "", name)


class Tensors:
    """Knows all names and shapes without reading a weight, and converts each tensor when it is asked for."""

    def __init__(self, checkpoint: Checkpoint, decoder: Decoder, is_tied: bool):
        self._checkpoint, self._decoder = checkpoint, decoder
        self._name_map = gguf.get_tensor_name_map(_ARCHITECTURES[decoder.architecture], len(decoder.layers))
        self._keys = _find_keys(checkpoint, decoder, is_tied)

        self.shapes = {name: tensor.shape for name, tensor in decoder.rope.tensors.items()}
        #: For each of GGUF's names, that of the weight in transformers.
        self._weights: dict[str, str] = {}
        for weight in self._keys:
            for name, empty in self._convert(weight, decoder.weights[weight]).items():
                self._weights[name] = weight
                self.shapes[name] = empty.shape

    @property
    def dtype(self) -> torch.dtype:
        return self._checkpoint.stored(self._keys[self._weights[EMBEDDING]]).dtype

    def __getitem__(self, name: str) -> Tensor:
        if name not in self._weights:
            return self._decoder.rope.tensors[name]

        weight = self._weights[name]
        tensor, expected = self._checkpoint[self._keys[weight]], self._decoder.weights[weight].shape
        if tensor.shape != expected:
            raise UnsupportedError(f"{weight} has the shape {[*tensor.shape]}, but the config implies {[*expected]}")
        return self._convert(weight, tensor)[name]

    def _convert(self, weight: str, tensor: Tensor) -> dict[str, Tensor]:
        converted = {}
        for part, values in self._decoder.parts(weight, tensor).items():
            name = OUTPUT if part == "lm_head.weight" else self._name_map.get_name(part, (".weight", ".bias"))
            if name is None or (name.endswith(".bias") and module_of(name) not in self._decoder.biases):
                raise UnsupportedError(f"the tensor {weight} is unknown")
            converted[name] = self._decoder.rearrange(module_of(name), values)
        return converted


def _find_keys(checkpoint: Checkpoint, decoder: Decoder, is_tied: bool) -> dict[str, str]:
    """Return the checkpoint's key for each of the decoder's weights."""
    unused = {_PREFIX.sub("", key): key for key in checkpoint.keys}
    keys = {}
    for weight in decoder.weights:
        if key := unused.pop(_PREFIX.sub("", weight), None):
            keys[weight] = key
        elif not (weight == "lm_head.weight" and is_tied):
            raise UnsupportedError(f"the checkpoint has no tensor {weight}")

    for plain, key in unused.items():
        if not any(re.fullmatch(pattern, plain) for pattern in _IGNORED):
            raise UnsupportedError(f"the tensor {key} is unknown")
    return keys
