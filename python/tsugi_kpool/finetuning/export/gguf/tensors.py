"""Find GGUF's name for each tensor of a checkpoint, and rearrange its values as llama.cpp expects them."""

import re

from torch import Tensor

from ...models.checkpoint import Checkpoint
from .decoder import Decoder
from .families import UnsupportedError

EMBEDDING, OUTPUT = "token_embd.weight", "output.weight"
_PREFIX = re.compile(r"^(model\.|language_model\.)+")
#: A vision encoder, and a buffer that old versions of transformers saved.
_IGNORED = re.compile(r"(vision_tower|multi_modal_projector)\..*|.*rotary_emb\.inv_freq")


def name_tensors(checkpoint: Checkpoint, decoder: Decoder, is_tied: bool) -> dict[str, str]:
    """Return the checkpoint's key for each of GGUF's names."""
    known = _known_names(decoder)
    keys = {}
    for key in checkpoint.keys:
        plain = _PREFIX.sub("", key)
        if plain in known:
            keys[known[plain]] = key
        elif not _IGNORED.fullmatch(plain):
            raise UnsupportedError(f"the tensor {key} is unknown")

    for plain, name in known.items():
        if name not in keys and not name.endswith(".bias") and not (name == OUTPUT and is_tied):
            raise UnsupportedError(f"the checkpoint has no tensor {plain}")
    return {name: keys[name] for name in known.values() if name in keys}


def _known_names(decoder: Decoder) -> dict[str, str]:
    names = {"embed_tokens.weight": EMBEDDING}
    for layer in range(decoder.config.num_hidden_layers):
        for module, name in decoder.family.modules.items():
            for kind in ("weight", "bias") if name in decoder.family.biases else ("weight",):
                names[f"layers.{layer}.{module}.{kind}"] = f"blk.{layer}.{name}.{kind}"
    return names | {"norm.weight": "output_norm.weight", "lm_head.weight": OUTPUT}


def rearrange(name: str, tensor: Tensor, decoder: Decoder) -> Tensor:
    family, module = decoder.family, name.split(".")[-2]
    if module.endswith("norm"):
        tensor = tensor.float() + family.norm_offset

    if module in ("attn_q", "attn_k") and family.interleaves_rope:
        halves = tensor.unflatten(0, (-1, 2, decoder.head_dim // 2))
        tensor = halves.transpose(1, 2).flatten(0, 2)

    last_of_queries = "attn_q_norm" if "attn_q_norm" in family.modules.values() else "attn_q"
    if module == last_of_queries and decoder.query_scale != 1:
        tensor = tensor.float() * decoder.query_scale
    return tensor
