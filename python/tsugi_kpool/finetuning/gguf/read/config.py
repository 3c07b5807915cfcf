"""Build a model's config from GGUF's metadata, and check that no other key changes what llama.cpp computes.

transformers' own reader drops the scaling of RoPE, as Llama 3.2 and Gemma 3 have it, so it is not used.
"""

import math
import re

import torch
from torch import Tensor
from transformers import AutoConfig

from ....util.warn import warn_user
from ..errors import UnsupportedError
from ..families import family_of
from ..families.decoder import Decoder, NeutralKeys
from ..families.experts import JOINED, NEUTRAL_ROUTING
from ..families.settings import Settings
from .file import GgufFile
from .fused import find_fused
from .values import values_of

#: Keys that the config has in another form, or that the shapes of the tensors confirm.
_TRANSLATED = re.compile(
    r"block_count|nextn_predict_layers|feed_forward_length|full_attention_interval"
    r"|attention\.(head_count_kv|sliding_window(_pattern)?)"
    r"|rope\.(dimension_sections|scale_linear|scaling\.(type|original_context_length))"
)
#: Keys that are known to change the computation, with the values at which they do not. Most use 0 for "absent".
_NEUTRAL: NeutralKeys = {
    "attention.causal": (True,),
    "rope.scaling.attn_factor": (1,),
    "rope.scaling.factor": (0, 1),
    "rope.scaling.extrapolation_factor": (0, 1),
    **dict.fromkeys(("embedding_scale", "residual_scale", "logit_scale"), (0, 1)),
    **dict.fromkeys(("attn_logit_softcapping", "final_logit_softcapping", "pooling_type"), (0,)),
    **dict.fromkeys(("attention.scale", "attention.clamp_kqv", "attention.max_alibi_bias"), (0,)),
    **dict.fromkeys(("attention.temperature_scale", "rope.scaling_beta", "rope.scaling.yarn_log_multiplier"), (0,)),
    **dict.fromkeys(("rope.scaling.mscale", "rope.scaling.mscale_all_dim"), (0,)),
}
#: Keys that converters write, and that have no effect on the text of a family that does not read them.
_HARMLESS = re.compile(
    r"(vision|audio|mm|ssm)\..*|expert_.*|.*_token_(id|index)|.*(mrope_sections?|mrope_interleaved|merge_size)"
    r"|vocab_size|use_parallel_residual|tensor_data_layout|deepstack_mapping"
    r"|attention\.(head_dim|layer_norm_epsilon|recurrent_layers|temperature_length)"
    r"|rope\.((local|global)\.freq_base|freq_base_swa)"
    r"|rope\.scaling\.(finetuned|(yarn_)?beta_(fast|slow)|yarn_(attn|ext)_factor)"
)
#: A file with this key has rotated weights, whose inputs the engine rotates too.
_ROTATED = "prism.hadamard.version"


def read_decoder(file: GgufFile) -> Decoder:
    settings = _settings_of(file)
    family = family_of(settings)
    if _ROTATED in file.metadata:
        raise UnsupportedError(f"it has {_ROTATED}, so its weights are rotated. Pass its original checkpoint")

    decoder = family(AutoConfig.for_model(**family.fields(settings)))
    _compare_keys(settings, decoder)
    _compare_rope(settings, decoder)
    decoder.joins_experts = JOINED in file.tensors
    decoder.fused = find_fused(file, decoder)
    return decoder


def _settings_of(file: GgufFile) -> Settings:
    def vector(name: str) -> Tensor:
        if name not in file.tensors:
            raise UnsupportedError(f"it has no tensor {name}")
        return values_of(file.tensors[name], file.tensors[name].read()).float().flatten()

    prefix = f"{file.architecture}."
    values = {key.removeprefix(prefix): each.value for key, each in file.metadata.items() if key.startswith(prefix)}
    return Settings(file.architecture, values, {name: each.shape for name, each in file.tensors.items()}, vector)


def _compare_keys(settings: Settings, decoder: Decoder) -> None:
    """Refuse a known key whose value the config lacks, and warn of the unknown keys."""
    written = {key: (value,) for key, value in decoder.metadata.items() if not _TRANSLATED.fullmatch(key)}
    routing = NEUTRAL_ROUTING if decoder.has_experts else {}
    allowed = {**_NEUTRAL, **routing, **decoder.neutral_keys, **written}

    unknown = []
    for key, found in settings.values.items():
        name = f"{settings.architecture}.{key}"
        if key in allowed and not any(_agree(found, value) for value in allowed[key]):
            raise UnsupportedError(
                f"its {name} is {found!r:.60}, which changes the model in a way that is not supported. "
                "Pass its original checkpoint"
            )
        if not (key in allowed or _TRANSLATED.fullmatch(key) or _HARMLESS.fullmatch(key)):
            unknown.append(f"{name} = {found!r:.40}")

    if unknown:
        warn_user(
            f"the GGUF file has unknown metadata, which is ignored: {', '.join(unknown)}. If an engine reads it, its "
            "answers may differ; check them with `tsugi-kpool evaluate --against`"
        )


def _agree(found: object, expected: object) -> bool:
    if isinstance(found, float) and isinstance(expected, float):
        return math.isclose(found, expected, rel_tol=1e-5)
    return found == expected


def _compare_rope(settings: Settings, decoder: Decoder) -> None:
    for name, expected in decoder.rope.tensors.items():
        found = settings.vector(name)
        if expected.shape != found.shape or not torch.allclose(expected, found, rtol=1e-3):
            raise UnsupportedError(f"its {name} is not a scaling of RoPE that transformers has")
