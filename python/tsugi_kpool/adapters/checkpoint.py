"""Load a LoRA checkpoint without its base model.

Target matching, rank and alpha patterns and version conversions are delegated to PEFT. Every config field and every tensor
must be known to be safe for merging; anything else is rejected by name.
"""

import contextlib
import math
import re
import warnings
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import peft
import torch
from huggingface_hub import hf_hub_download
from peft import LoraConfig
from peft.tuners.tuners_utils import check_target_module_exists
from peft.utils.constants import EMBEDDING_LAYER_NAMES
from peft.utils.other import get_pattern_key
from safetensors import SafetensorError
from torch import Tensor, nn

from ..base_record import RECORD, BaseRecord
from ..util.texts import first_line
from .config import read_config
from .export_config import check_fields, check_initialization
from .exported import base_name
from .factors import Factors

#: Modules that PEFT saves because of the task type. Older versions did not list them in ``modules_to_save``.
_CLASSIFIERS = ["classifier", "score"]
_TASK_HEADS = {"SEQ_CLS": _CLASSIFIERS, "TOKEN_CLS": _CLASSIFIERS, "QUESTION_ANS": ["qa_outputs"]}
#: Input and output embeddings, which ``save_embedding_layers`` stores although they are frozen.
_EMBEDDING = re.compile(r"(emb|wte|shared|head|decoder|output|proj_out|projector)[^.]*(\.token_adapter)?$")
_LORA_KEY = re.compile(r"(.+)\.lora_(?:[AB]\.weight|(embedding)_[AB])")
#: The parameters of fused MoE experts, in the order in which PEFT wraps them.
FUSED_EXPERTS = ("gate_up_proj", "down_proj")
#: The pattern with which PEFT doubles r and alpha when it fuses the gate and up projections.
FUSED_PATTERN = r".*\.gate_up_proj"
#: The path of a single expert's projection, as transformers 4 has it.
SINGLE_EXPERT = re.compile(r"\.experts\.\d+\.(gate_proj|up_proj|down_proj|w1|w2|w3)$")


class Layer(NamedTuple):
    """What a pair of LoRA matrices adapts: a module, or one of its parameters."""

    module: str
    #: The parameter's name. Several names if only the base model can tell which of them is meant.
    parameters: tuple[str, ...] = ()
    #: The order of the wrappers around the module, innermost first.
    position: int = 0


@dataclass
class Adapter:
    """A LoRA checkpoint. The names of full tensors are those in the base model."""

    name: str
    config: LoraConfig
    layers: dict[Layer, Factors] = field(default_factory=dict)
    #: Full tensors that were trained: ``modules_to_save``, biases and tokens.
    trained: dict[str, Tensor] = field(default_factory=dict)
    #: Copies of the base model's embeddings.
    frozen: dict[str, Tensor] = field(default_factory=dict)
    #: Modules whose LoRA matrices ``ensure_weight_tying`` ties to the embedding's.
    tied: set[str] = field(default_factory=set)
    #: The record of its base model, if it has one, and the local folder of both.
    base_record: BaseRecord | None = None
    folder: Path | None = None

    @property
    def touches_embeddings(self) -> bool:
        modules = [layer.module for layer in self.layers]
        modules += [key.rpartition(".")[0] for key in (*self.trained, *self.frozen)]
        named = any({*EMBEDDING_LAYER_NAMES, "token_adapter"} & {*name.split(".")} for name in modules)
        return named or any(factors.embedding for factors in self.layers.values())


def is_targeted(config: LoraConfig, module: str) -> bool | None:
    """Return whether PEFT adapts this module, or None if that depends on the base model."""
    if config.target_modules is None or str(config.target_modules).lower() == "all-linear":
        return None
    return bool(check_target_module_exists(config, module.partition(".base_layer.")[0]))


def fuses_experts(config: LoraConfig) -> bool:
    """Return whether PEFT sets ``FUSED_PATTERN`` when it loads this config for a model with fused experts."""
    targets = config.target_modules
    return isinstance(targets, set) and ({"gate_proj", "up_proj"} <= targets or {"w1", "w3"} <= targets)


def load_adapter(name: str) -> Adapter:
    """Load a folder or Hub repository, and raise ValueError unless it is plain LoRA on an unmodified base model."""
    adapter = Adapter(name, _load_config(name))
    try:
        stored = peft.load_peft_weights(name, device="cpu")
    except (OSError, ValueError, RuntimeError, SafetensorError) as error:
        raise ValueError(f"merge: the tensors of {name} could not be read: {first_line(error)}") from error
    tensors: dict[str, Tensor] = {}
    for key, tensor in stored.items():
        if not isinstance(tensor, Tensor) or tensor.is_floating_point() and tensor.float().isnan().any():
            raise ValueError(f"merge: {key} in {name} is not a tensor of numbers; the checkpoint is damaged")
        if not torch.equal(tensors.setdefault(base_name(key), tensor), tensor):
            raise ValueError(f"merge: {name} has two different tensors for {base_name(key)}; remove one")
    _add_layers(adapter, tensors)
    for key, tensor in tensors.items():
        if not _LORA_KEY.fullmatch(key):
            _add_full_tensor(adapter, key, tensor)
    if not adapter.layers:
        raise ValueError(f"merge: {name} contains no LoRA matrices")
    if file := _record_file(name):
        adapter.base_record, adapter.folder = BaseRecord.read(file), file.parent
    return adapter


def _record_file(name: str) -> Path | None:
    if Path(name).is_dir():
        return file if (file := Path(name, RECORD)).is_file() else None
    with contextlib.suppress(Exception):  # it has none, and the HTTP clients have no common base class
        return Path(hf_hub_download(name, RECORD))
    return None


def _load_config(name: str) -> LoraConfig:
    file = f"{name}/adapter_config.json"
    try:
        config = read_config(name, strict=True)
    except (OSError, ValueError, TypeError, KeyError, ImportError) as error:
        raise ValueError(f"merge: {file} could not be read: {first_line(error)}") from error
    method = getattr(config.peft_type, "value", config.peft_type)
    if method == "KPOOL":
        raise ValueError(f"merge: {name} is a pool; convert it to LoRA first with `tsugi-kpool export {name} FOLDER`")
    if method != "LORA" or not isinstance(config, LoraConfig):
        raise ValueError(f"merge: {file}: peft_type is {method}, expected LORA")
    check_fields(config, f"merge: {file}")
    check_initialization(config, f"merge: {file}")
    # PEFT ties layers only if the config refers to an embedding by one of its usual names.
    targets = config.target_modules or ()
    named = [*(config.modules_to_save or ()), *([] if isinstance(targets, str) else targets)]
    config.ensure_weight_tying &= any(
        name in (each.rpartition(".")[2] for each in named) or isinstance(targets, str) and re.fullmatch(targets, name)
        for name in EMBEDDING_LAYER_NAMES
    )
    if FUSED_PATTERN in config.rank_pattern and fuses_experts(config):
        config.rank_pattern[FUSED_PATTERN], config.alpha_pattern[FUSED_PATTERN] = 2 * config.r, 2 * config.lora_alpha
    return config


def _add_layers(adapter: Adapter, tensors: dict[str, Tensor]) -> None:
    config, name = adapter.config, adapter.name
    pairs: dict[str, tuple[Tensor, Tensor, bool]] = {}
    for match in filter(None, map(_LORA_KEY.fullmatch, tensors)):
        path, embedding = match[1], bool(match[2])
        keys = [f"{path}.lora_embedding_{part}" if embedding else f"{path}.lora_{part}.weight" for part in "AB"]
        for key in keys:
            if key not in tensors:
                raise ValueError(f"merge: {key} is missing from {name}")
            tensor = tensors[key]
            if tensor.dim() < 2 or not tensor.numel() or not tensor.is_floating_point() or tensor.float().isinf().any():
                raise ValueError(
                    f"merge: {key} in {name} ({tensor.dtype}, shape {list(tensor.shape)}) is not a finite floating-point "
                    "matrix. With FSDP or ZeRO-3, gather the parameters before saving"
                )
        pairs[path] = tensors[keys[0]], tensors[keys[1]], embedding

    if config.ensure_weight_tying:
        shapes = {(A.shape, B.shape) for A, B, embedding in pairs.values() if embedding}
        for path, (A, B, embedding) in pairs.items():
            as_embedding = (A.shape, B.shape) if embedding else (B.shape[::-1], A.shape[::-1])
            if not is_targeted(config, path) and as_embedding in shapes:
                adapter.tied.add(path)
    modules = {path: re.sub(r"(\.base_layer)+$", "", path) for path in pairs}
    wrappers = Counter(modules.values())
    out_proj_factor = _out_proj_factor(config) if any(".base_layer.out_proj" in path for path in pairs) else 1.0
    for path, (A, B, embedding) in pairs.items():
        module = modules[path]
        names = [] if path in adapter.tied else _parameter_names(config, module, wrappers[module])
        layer = Layer(module, tuple(names), wrappers[module] - 1 - path.removeprefix(module).count("."))
        if layer.position < 0 or wrappers[module] > max(len(names), 1):
            raise ValueError(
                f"merge: {path} in {name} matches no entry of target_parameters, {config.target_parameters}"
            )
        if {*names} <= {*FUSED_EXPERTS} and len(names) == wrappers[module]:
            index = FUSED_EXPERTS.index(names[0]) if len(names) == 1 else layer.position
            # gate_up_proj has twice as many outputs as down_proj has inputs. Other models may order them differently.
            if len(names) == 1 or pairs[f"{module}.base_layer"][1].shape[0] == 2 * pairs[module][0].shape[1]:
                layer = Layer(module, (FUSED_EXPERTS[index],), index)
        r, scaling = _rank_and_scaling(adapter, layer)
        experts, groups = (A.shape[0] // r if names else 1), (A.shape[0] // B.shape[1] if A.dim() > 2 else 1)
        if A.dim() != B.dim() or not A.shape[0] == r * experts == B.shape[1] * groups:
            raise ValueError(
                f"merge: lora_A and lora_B of {path} have shapes {list(A.shape)} and {list(B.shape)}, but r or rank_pattern "
                f"in {name}/adapter_config.json gives rank {r}"
            )
        if path.endswith(".base_layer.out_proj"):
            scaling *= out_proj_factor
        adapter.layers[layer] = Factors(A, B, scaling, experts, groups, embedding)


def _parameter_names(config: LoraConfig, module: str, count: int) -> list[str]:
    """Return the candidates for the ``count`` adapted parameters of a module; none if the module itself is adapted."""
    entries = [entry.rpartition(".") for entry in config.target_parameters or ()]
    names = {leaf for parent, _, leaf in entries if parent and f".{module}".endswith(f".{parent}")}
    if len(names) < count and (names or module.endswith("experts") or not is_targeted(config, module)):
        names |= {leaf for parent, _, leaf in entries if not parent}
    return sorted(names)


def _rank_and_scaling(adapter: Adapter, layer: Layer) -> tuple[int, float]:
    config, module = adapter.config, layer.module.partition(".base_layer.")[0]
    (r, alpha), *others = {
        (
            config.rank_pattern.get(get_pattern_key(config.rank_pattern, key), config.r),
            config.alpha_pattern.get(get_pattern_key(config.alpha_pattern, key), config.lora_alpha),
        )
        for key in [f"{module}.{name}" for name in layer.parameters] or [module]
    }
    where = f"merge: {adapter.name}/adapter_config.json"
    if others or not r:
        raise ValueError(
            f"{where}: rank_pattern and alpha_pattern do not give one positive rank and one alpha for {module}, whose "
            f"parameters {list(layer.parameters)} only the base model can tell apart; use merge_and_unload() instead"
        )
    if SINGLE_EXPERT.search(module) and (config.use_rslora or (r, alpha) != (config.r, config.lora_alpha)):
        raise ValueError(
            f"{where}: use_rslora, rank_pattern or alpha_pattern applies to {module}, which transformers 4 and 5 scale "
            "differently. Load the adapter with PeftModel.from_pretrained, save it again and merge that copy"
        )
    return r, alpha / (math.sqrt(r) if config.use_rslora else r)


def _out_proj_factor(config: LoraConfig) -> float:
    """Ask PEFT by how much it multiplies ``MultiheadAttention.out_proj`` of a checkpoint with this ``peft_version``."""
    probe = LoraConfig(r=1, target_modules=["attn"], peft_version=config.peft_version)
    vars(probe)["_peft_version_missing"] = vars(config).get("_peft_version_missing", False)
    key = "attn.base_layer.out_proj.lora_B.weight"
    with torch.random.fork_rng(devices=[]), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        model = peft.inject_adapter_in_model(probe, nn.ModuleDict({"attn": nn.MultiheadAttention(1, 1)}))
        peft.set_peft_model_state_dict(model, {key: torch.ones(1, 1)})
    return float(peft.get_peft_model_state_dict(model)[key])


def _add_full_tensor(adapter: Adapter, stored_key: str, tensor: Tensor) -> None:
    config = adapter.config
    key = re.sub(r"(?<!token_adapter)\.base_layer(?=\.)", "", stored_key)
    module, _, leaf = key.rpartition(".")
    saved = [*(config.modules_to_save or ()), *_TASK_HEADS.get(config.task_type, ())]
    if config.ensure_weight_tying and any(map(_EMBEDDING.search, saved)) and _EMBEDDING.search(module):
        saved.append(module)
    known = ".lora_" not in key
    is_embedding = _EMBEDDING.search(module) or getattr(adapter.layers.get(Layer(module)), "embedding", False)
    if known and (
        # Older PEFT matched any suffix: "classifier", "pre_classifier".
        any(f"{name}." in f"{module}." for name in saved)
        or (leaf == "bias" and config.bias != "none")
        or (leaf == "trainable_tokens_delta" and config.trainable_token_indices)
    ):
        adapter.trained[key] = tensor
    elif known and leaf in ("weight", "bias") and is_embedding and tensor.dim() == (2 if leaf == "weight" else 1):
        adapter.frozen[key] = tensor
    else:
        raise ValueError(
            f"merge: {adapter.name} contains {stored_key}, which is neither a LoRA matrix nor covered by modules_to_save, "
            "bias or trainable_token_indices. Remove the tensor, or list its module in modules_to_save if it was trained"
        )
