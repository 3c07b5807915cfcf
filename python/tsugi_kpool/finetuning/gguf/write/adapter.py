"""Convert a LoRA adapter of PEFT to the names and the order of GGUF, and write it for ``llama-server --lora``."""

import math
from pathlib import Path
from typing import NamedTuple

import gguf
import torch
from peft import LoraConfig, load_peft_weights
from peft.utils.other import get_pattern_key
from torch import Tensor

from ....base_record import PLAIN_STARTS
from ..errors import UnsupportedError
from ..families.decoder import Decoder
from ..families.experts import is_of_experts
from ..families.names import OUTPUT, module_of, name_of
from .container import write_tensors, writing
from .tensors import is_ignored, plain_key

#: With any of these, an adapter does more than add the product of its factors.
_VARIANTS = ("use_dora", "use_qalora", "alora_invocation_tokens", "arrow_config", "layer_replication")
#: The parameters of a module that may have an adapter. The last two are those of its experts.
_PARAMETERS = ("weight", "gate_up_proj", "down_proj")


class Factors(NamedTuple):
    """The update of a weight is ``up @ down``. Both have a leading dimension for experts."""

    up: Tensor
    down: Tensor


def read_factors(adapter: str, decoder: Decoder) -> dict[str, Factors]:
    """Return the float32 update of each of the file's tensors, with its scaling."""
    config, stored = LoraConfig.from_pretrained(adapter), load_peft_weights(adapter, "cpu")
    _check_config(config)
    weights = {plain_key(name): name for name in decoder.weights}

    factors: dict[str, Factors] = {}
    for key in sorted(stored):
        module, _, kind = key.removeprefix("base_model.model.").rpartition(".lora_")
        module = module.replace(".base_layer", "")  # PEFT nests the adapters of one module's parameters
        paths = [path for name in _PARAMETERS if plain_key(path := f"{module}.{name}") in weights]
        if kind == "B.weight" or (not paths and is_ignored(plain_key(f"{module}.weight"))):
            continue
        if kind != "A.weight" or not paths:
            raise UnsupportedError(f"its tensor {key} is not a LoRA factor of a linear layer of the base model")

        both = Factors(stored[key.replace("lora_A", "lora_B")].float(), stored[key].float())
        path = _adapted_path(both, {path: _shape_of(decoder, weights[plain_key(path)]) for path in paths})
        weight = weights[plain_key(path)]
        if not (both.up.isfinite().all() and both.down.isfinite().all()):
            raise UnsupportedError(f"its update of {weight} is not finite")
        factors |= _converted(decoder, weight, both, config, path)

    if OUTPUT in factors and decoder.config.tie_word_embeddings:
        raise UnsupportedError("it adapts lm_head, which is tied to the embedding")
    for name, parts in decoder.fused.items():
        if any(part in factors for part in parts):
            factors[name] = _stacked({part: factors.pop(part, None) for part in parts}, parts)
    return factors


def _shape_of(decoder: Decoder, weight: str) -> torch.Size:
    """Return a weight's shape with its inputs last."""
    empty = decoder.weights[weight]
    return empty.mT.shape if empty.ndim == 3 and decoder.transposes_experts else empty.shape


def _adapted_path(factors: Factors, shapes: dict[str, torch.Size]) -> str:
    """Return which of a module's parameters has this update. PEFT's keys do not name it."""
    found = len(factors.up), factors.down.shape[1]
    for path, shape in shapes.items():
        if shape[-2:] == found and len(factors.down) % shape[:-2].numel() == 0:
            return path
    raise UnsupportedError(f"its update of {' or '.join(shapes)} has the shape {[*found]}, unlike the base model")


def _converted(decoder: Decoder, weight: str, stored: Factors, config: LoraConfig, path: str) -> dict[str, Factors]:
    """Return the scaled update of each tensor that has rows of this weight, whose name in PEFT is ``path``."""
    up, down = stored
    if is_of_experts(weight):
        experts = len(decoder.weights[weight])
        up = up.unflatten(1, (-1, experts)).permute(2, 0, 1)
        down = down.unflatten(0, (experts, -1))
    up = up * _scaling(config, path, rank=down.shape[-2])

    factors = {}
    as_weight = up.mT if is_of_experts(weight) and decoder.transposes_experts else up
    for part, rows in decoder.parts(weight, as_weight).items():
        name = name_of(decoder, part)
        factors[name] = Factors(*decoder.rearrange_factors(module_of(name), rows, down))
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


def _scaling(config: LoraConfig, path: str, rank: int) -> float:
    """A pattern matches the name of a targeted parameter, and otherwise that of the module."""
    is_parameter = any(f".{path}".endswith(f".{target}") for target in config.target_parameters or ())
    name = path if is_parameter else path.removesuffix(".weight")
    alphas = config.alpha_pattern or {}
    alpha = alphas.get(get_pattern_key([*alphas], name), config.lora_alpha)
    return alpha / (math.sqrt(rank) if config.use_rslora else rank)


def write_adapter(path: Path, architecture: str, factors: dict[str, Factors]) -> None:
    """llama.cpp scales each update by alpha / rank, so a layer of a lower rank gets a smaller factor."""
    alpha = max(down.shape[-2] for _, down in factors.values())
    tensors: dict[str, torch.Tensor] = {}
    for name, (up, down) in factors.items():
        tensors |= {f"{name}.lora_a": down, f"{name}.lora_b": up * (down.shape[-2] / alpha)}

    with writing(path, architecture) as writer:
        writer.add_type(gguf.GGUFType.ADAPTER)
        writer.add_string(gguf.Keys.Adapter.TYPE, "lora")
        writer.add_float32(gguf.Keys.Adapter.LORA_ALPHA, alpha)
        layout = {name: (tensor.shape, gguf.GGMLQuantizationType.F32) for name, tensor in tensors.items()}
        write_tensors(writer, layout, ([tensor.contiguous().numpy()] for tensor in tensors.values()))
