"""Translate a model's rotary position embedding (RoPE) to GGUF's metadata and tensors."""

from dataclasses import dataclass, field

import torch
from torch import Tensor
from transformers import PretrainedConfig
from transformers.modeling_rope_utils import ROPE_INIT_FUNCTIONS

from ..errors import UnsupportedError

ORIGINAL_CONTEXT = "original_max_position_embeddings"
PARTIAL = "partial_rotary_factor"
#: Parameters that are translated, or that have no effect, for any type and for each.
_COMMON = ("rope_type", "type", "rope_theta", ORIGINAL_CONTEXT)
_PARAMETERS = {
    "default": (),
    "proportional": (),
    "linear": ("factor",),
    "yarn": ("factor",),
    "llama3": ("factor", "low_freq_factor", "high_freq_factor"),
    "longrope": ("factor", "attention_factor", "short_factor", "long_factor"),
}
#: llama.cpp's fixed values of other parameters.
_DEFAULTS = {"beta_fast": 32, "beta_slow": 1, "truncate": True, PARTIAL: 1}
#: A divisor that stops a frequency.
_UNROTATED = 1e30


@dataclass
class Rope:
    #: The keys after ``ARCHITECTURE.rope.``.
    metadata: dict[str, int | float | str] = field(default_factory=dict)
    tensors: dict[str, Tensor] = field(default_factory=dict)
    #: For LongRoPE, the longest context that has the frequencies of short sequences.
    short_context: int | None = None


def read_rope(config: PretrainedConfig, head_dim: int, types: tuple[str, ...], own_parameters: tuple[str, ...]) -> Rope:
    """The family has these ``types`` of scaling, and these parameters besides those of each type."""
    rope, parameters = Rope(), config.rope_parameters
    if "full_attention" in parameters:
        local = parameters.get("sliding_attention") or parameters["full_attention"]
        _checked_type(local, ("default",))
        rope.metadata["freq_base_swa"] = float(local["rope_theta"])
        parameters = parameters["full_attention"]
    kind = _checked_type(parameters, types, own_parameters)

    base = float(parameters["rope_theta"])
    channels = int(head_dim * (parameters.get(PARTIAL) or 1.0))
    if kind == "proportional":  # it has the frequencies of a whole head, but only the highest ones rotate
        rope.tensors["rope_freqs.weight"] = torch.where(torch.arange(head_dim // 2) < channels // 2, 1.0, _UNROTATED)
        channels = head_dim
    rope.metadata |= {"dimension_count": channels, "freq_base": base}

    if kind in ("linear", "yarn"):
        factor = parameters.get("factor") or config.max_position_embeddings / parameters[ORIGINAL_CONTEXT]
        rope.metadata |= {"scaling.type": kind, "scaling.factor": float(factor)}
    if kind in ("yarn", "longrope"):
        rope.metadata["scaling.original_context_length"] = parameters[ORIGINAL_CONTEXT]
    if kind == "llama3":
        scaled, _ = ROPE_INIT_FUNCTIONS[kind](config)
        rope.tensors["rope_freqs.weight"] = base ** -(torch.arange(0, channels, 2) / channels) / scaled
    if kind == "longrope":
        _, attention_factor = ROPE_INIT_FUNCTIONS[kind](config)
        rope.metadata["scaling.attn_factor"] = float(attention_factor)
        for length in ("short", "long"):
            rope.tensors[f"rope_factors_{length}.weight"] = torch.tensor(parameters[f"{length}_factor"]).float()
        if parameters["short_factor"] != parameters["long_factor"]:
            rope.short_context = parameters[ORIGINAL_CONTEXT]
    return rope


def _checked_type(parameters: dict[str, object], supported: tuple[str, ...], own: tuple[str, ...] = ()) -> str:
    kind = str(parameters.get("rope_type", "default"))
    if kind not in supported:
        raise UnsupportedError(f"the RoPE scaling {kind} is not supported for this architecture")
    for name, value in parameters.items():
        if name not in (*_COMMON, *_PARAMETERS[kind], *own) and value not in (None, _DEFAULTS.get(name)):
            raise UnsupportedError(f"the RoPE parameter {name}={value} is not supported")
    return kind
