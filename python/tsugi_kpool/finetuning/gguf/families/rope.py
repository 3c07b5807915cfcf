"""Translate a model's rotary position embedding (RoPE) to GGUF's metadata and tensors, and back."""

import math
from dataclasses import dataclass, field

import torch
from torch import Tensor
from transformers import PretrainedConfig
from transformers.modeling_rope_utils import ROPE_INIT_FUNCTIONS

from ..errors import UnsupportedError
from .settings import Fields, Settings

ORIGINAL_CONTEXT = "original_max_position_embeddings"
PARTIAL = "partial_rotary_factor"
#: The tensor with a divisor for each frequency, and those of LongRoPE by their parameter.
DIVISORS = "rope_freqs.weight"
_LONGROPE = {"short_factor": "rope_factors_short.weight", "long_factor": "rope_factors_long.weight"}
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
        rope.tensors[DIVISORS] = torch.where(torch.arange(head_dim // 2) < channels // 2, 1.0, _UNROTATED)
        channels = head_dim
    rope.metadata |= {"dimension_count": channels, "freq_base": base}

    if kind in ("linear", "yarn"):
        factor = parameters.get("factor") or config.max_position_embeddings / parameters[ORIGINAL_CONTEXT]
        rope.metadata |= {"scaling.type": kind, "scaling.factor": float(factor)}
    if kind in ("yarn", "longrope"):
        rope.metadata["scaling.original_context_length"] = parameters[ORIGINAL_CONTEXT]
    if kind == "llama3":
        scaled, _ = ROPE_INIT_FUNCTIONS[kind](config)
        rope.tensors[DIVISORS] = base ** -(torch.arange(0, channels, 2) / channels) / scaled
    if kind == "longrope":
        _, attention_factor = ROPE_INIT_FUNCTIONS[kind](config)
        rope.metadata["scaling.attn_factor"] = float(attention_factor)
        for parameter, name in _LONGROPE.items():
            rope.tensors[name] = torch.tensor(parameters[parameter]).float()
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


def stored_rope(settings: Settings, types: tuple[str, ...]) -> Fields:
    """Return the ``rope_parameters`` of a file, whose family has these ``types`` of scaling."""
    theta = settings.positive("rope.freq_base", 1e4)
    if "proportional" in types:
        scaling = _proportional_scaling(settings.vector(DIVISORS))
    elif DIVISORS in settings.shapes:
        scaling = _llama3_scaling(settings.vector(DIVISORS), theta)
    elif _LONGROPE["short_factor"] in settings.shapes:
        scaling = _longrope_scaling(settings)
    else:
        scaling = _named_scaling(settings)

    _checked_type({"rope_type": scaling["rope_type"]}, types)
    return {"rope_theta": theta, **scaling}


def _named_scaling(settings: Settings) -> Fields:
    kind = settings.get("rope.scaling.type", str, "linear")
    key = "rope.scaling.factor" if "rope.scaling.factor" in settings.values else "rope.scale_linear"  # its old name
    factor = settings.get(key, float, 0.0)
    if kind == "none" or not factor or (kind == "linear" and factor == 1):
        return {"rope_type": "default"}

    scaling: Fields = {"rope_type": kind, "factor": settings.positive(key)}
    if kind == "yarn":
        scaling[ORIGINAL_CONTEXT] = _original_context(settings)
    return scaling


def _original_context(settings: Settings) -> int:
    return settings.size("rope.scaling.original_context_length", settings.size("context_length"))


def _proportional_scaling(divisors: Tensor) -> Fields:
    rotated = int((divisors == 1).sum())
    return {"rope_type": "proportional", PARTIAL: rotated / len(divisors)}


def _longrope_scaling(settings: Settings) -> Fields:
    factors = {parameter: settings.vector(name).tolist() for parameter, name in _LONGROPE.items()}
    pairs = settings.size("rope.dimension_count", settings.head_dim) // 2
    for parameter, name in _LONGROPE.items():
        if len(factors[parameter]) != pairs:
            raise UnsupportedError(f"its {name} has {len(factors[parameter])} values, expected {pairs}")

    original = _original_context(settings)
    return factors | {
        "rope_type": "longrope",
        "factor": settings.size("context_length") / original,
        "attention_factor": settings.positive("rope.scaling.attn_factor", 1.0),
        ORIGINAL_CONTEXT: original,
    }


def _llama3_scaling(divisors: Tensor, theta: float) -> Fields:
    """Recover the parameters from their result. Between its two limits, it is linear in the frequency."""
    factor, context, high = round(float(divisors.max()), 4), 8192, 4.0
    frequencies = theta ** -(torch.arange(len(divisors)).double() / len(divisors)) / math.tau
    between = ((divisors > 1.001) & (divisors < factor / 1.001)).nonzero()[:, 0]
    if len(between) > 1:
        first, last = frequencies[between[[0, -1]]].tolist()
        of_first, of_last = ((factor / divisors[between[[0, -1]]].double() - 1) / (factor - 1)).tolist()
        span = (first - last) / (of_first - of_last)
        context = round(1 / (last - of_last * span))
        high = round(1 + span * context, 3)

    limits = {"low_freq_factor": 1.0, "high_freq_factor": high, ORIGINAL_CONTEXT: context}
    return {"rope_type": "llama3", "factor": factor, **limits}
