"""The tensors of a checkpoint under GGUF's names."""

import re

import torch
from torch import Tensor

from ..errors import UnsupportedError
from ..families.decoder import Decoder
from ..families.names import EMBEDDING, module_of, name_of
from .inputs import Checkpoint
from .stored_weights import StoredWeight, take_weight

_PREFIX = re.compile(r"^(model\.|language_model\.)+")
#: What a checkpoint may have although the language model does not load it.
_IGNORED = (
    r"(vision_tower|visual|audio_tower|multi_modal_projector|embed_vision|embed_audio)\..*",
    r"mtp\..*",  # Qwen3.5's layer for speculative decoding
    r"layers\.\d+\.self_attn\.(k_proj|k_norm|v_proj)\.weight",  # in the layers of Gemma 4 that reuse keys and values
    r".*rotary_emb\.inv_freq",  # which old versions of transformers saved
)


def plain_key(key: str) -> str:
    """Return a weight's name without what depends on the class around the language model."""
    return _PREFIX.sub("", key)


def is_ignored(plain: str) -> bool:
    return any(re.fullmatch(pattern, plain) for pattern in _IGNORED)


class Tensors:
    """Knows all names and shapes without reading a weight, and converts each tensor when it is asked for."""

    def __init__(self, checkpoint: Checkpoint, decoder: Decoder, is_tied: bool):
        self._checkpoint, self._decoder = checkpoint, decoder
        self._stored = _find_weights(checkpoint, decoder, is_tied)

        self.shapes = {name: tensor.shape for name, tensor in decoder.rope.tensors.items()}
        #: For each of GGUF's names, that of the weight in transformers.
        self._weights: dict[str, str] = {}
        for weight in self._stored:
            for name, empty in self._convert(weight, decoder.weights[weight]).items():
                self._weights[name] = weight
                self.shapes[name] = empty.shape

    @property
    def dtype(self) -> torch.dtype:
        return self._checkpoint.stored(self._stored[self._weights[EMBEDDING]].keys[0]).dtype

    def is_mxfp4(self, name: str) -> bool:
        """Return whether the checkpoint has this tensor in MXFP4. It is then converted to the bytes of its blocks."""
        return name in self._weights and self._stored[self._weights[name]].is_mxfp4

    def __getitem__(self, name: str) -> Tensor:
        if name not in self._weights:
            return self._decoder.rope.tensors[name]

        weight = self._weights[name]
        tensor = self._stored[weight].read(self._checkpoint, self._decoder.weights[weight].shape)
        return self._convert(weight, tensor)[name]

    def _convert(self, weight: str, tensor: Tensor) -> dict[str, Tensor]:
        converted = {}
        for part, values in self._decoder.parts(weight, tensor).items():
            name = name_of(self._decoder, part)
            converted[name] = self._decoder.rearrange(module_of(name), values)
        return converted


def _find_weights(checkpoint: Checkpoint, decoder: Decoder, is_tied: bool) -> dict[str, StoredWeight]:
    """Return where the checkpoint has each of the decoder's weights."""
    unused = {plain_key(key): key for key in checkpoint.keys}
    found = {}
    for weight, empty in decoder.weights.items():
        if stored := take_weight(plain_key(weight), empty.shape, unused):
            found[weight] = stored
        elif not (weight == "lm_head.weight" and is_tied):
            raise UnsupportedError(f"the checkpoint has no tensor {weight}")

    for plain, key in unused.items():
        if not is_ignored(plain):
            raise UnsupportedError(f"the tensor {key} is unknown")
    return found
