"""Convert a LoRA adapter of PEFT to the names and the order of GGUF, and write it for ``llama-server --lora``."""

import math
from pathlib import Path
from typing import NamedTuple

import gguf
import torch
from peft import LoraConfig, load_peft_weights
from peft.utils.other import get_pattern_key
from torch import Tensor

from ....comm.base_record import PLAIN_STARTS
from ..errors import UnsupportedError
from ..families.decoder import Decoder
from ..families.names import OUTPUT, module_of, name_of
from .container import write_tensors, writing
from .tensors import is_ignored, plain_key

#: With any of these, an adapter does more than add the product of its factors.
_VARIANTS = ("use_dora", "use_qalora", "alora_invocation_tokens", "arrow_config", "layer_replication")


class Factors(NamedTuple):
    """The update of a weight is ``up @ down``."""

    up: Tensor
    down: Tensor


def read_factors(adapter: str, decoder: Decoder) -> dict[str, Factors]:
    """Return the float32 update of each of the file's tensors, with its scaling."""
    config, stored = LoraConfig.from_pretrained(adapter), load_peft_weights(adapter, "cpu")
    _check_config(config)
    weights = {plain_key(name): name for name in decoder.weights}

    factors = {}
    for key in sorted(stored):
        module, _, kind = key.removeprefix("base_model.model.").rpartition(".lora_")
        weight = weights.get(plain_key(f"{module}.weight"))
        if kind == "B.weight" or (weight is None and is_ignored(plain_key(f"{module}.weight"))):
            continue
        if kind != "A.weight" or weight is None:
            raise UnsupportedError(f"its tensor {key} is not a LoRA factor of a linear layer of the base model")

        down = stored[key].float()
        up = stored[key.replace("lora_A", "lora_B")].float() * _scaling(config, module, len(down))
        if (len(up), down.shape[1]) != decoder.weights[weight].shape:
            raise UnsupportedError(
                f"its update of {weight} has the shape {[len(up), down.shape[1]]}, unlike the base model"
            )
        if not (up.isfinite().all() and down.isfinite().all()):
            raise UnsupportedError(f"its update of {weight} is not finite")

        for part, rows in decoder.parts(weight, up).items():
            name = name_of(decoder, part)
            factors[name] = Factors(*decoder.rearrange_factors(module_of(name), rows, down))

    if OUTPUT in factors and decoder.config.tie_word_embeddings:
        raise UnsupportedError("it adapts lm_head, which is tied to the embedding")
    for name, parts in decoder.fused.items():
        if any(part in factors for part in parts):
            factors[name] = _stacked({part: factors.pop(part, None) for part in parts}, parts)
    return factors


def _stacked(updates: dict[str, Factors | None], rows: dict[str, int]) -> Factors:
    """Return the update of a fused tensor, whose rank is the sum of the ranks of its parts."""
    ups = [update.up if update else torch.zeros(rows[part], 0) for part, update in updates.items()]
    return Factors(torch.block_diag(*ups), torch.cat([update.down for update in updates.values() if update]))


def check_served(factors: dict[str, Factors], decoder: Decoder) -> None:
    """Refuse an update that llama.cpp takes only after it is merged."""
    for module in decoder.without_adapter:
        if name_of(decoder, f"model.{module}.weight") in factors:
            raise UnsupportedError(f"it adapts {module}, where llama.cpp ignores adapters. Merge it")


def _check_config(config: LoraConfig) -> None:
    names = [name for name in _VARIANTS if getattr(config, name, None)]
    names += [] if config.init_lora_weights in PLAIN_STARTS else ["init_lora_weights"]
    if names:
        raise UnsupportedError(f"its {names[0]} is {getattr(config, names[0])!r}, and GGUF has only plain LoRA")


def _scaling(config: LoraConfig, module: str, rank: int) -> float:
    alphas = config.alpha_pattern or {}
    alpha = alphas.get(get_pattern_key([*alphas], module), config.lora_alpha)
    return alpha / (math.sqrt(rank) if config.use_rslora else rank)


def write_adapter(path: Path, architecture: str, factors: dict[str, Factors]) -> None:
    """llama.cpp scales each update by alpha / rank, so a layer of a lower rank gets a smaller factor."""
    alpha = max(len(down) for _, down in factors.values())
    tensors: dict[str, torch.Tensor] = {}
    for name, (up, down) in factors.items():
        tensors |= {f"{name}.lora_a": down, f"{name}.lora_b": up * (len(down) / alpha)}

    with writing(path, architecture) as writer:
        writer.add_type(gguf.GGUFType.ADAPTER)
        writer.add_string(gguf.Keys.Adapter.TYPE, "lora")
        writer.add_float32(gguf.Keys.Adapter.LORA_ALPHA, alpha)
        layout = {name: (tensor.shape, gguf.GGMLQuantizationType.F32) for name, tensor in tensors.items()}
        write_tensors(writer, layout, ([tensor.contiguous().numpy()] for tensor in tensors.values()))
