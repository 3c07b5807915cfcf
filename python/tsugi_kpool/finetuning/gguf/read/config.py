"""Build a model's config from GGUF's metadata, and accept it only if the writer would give that metadata back.

transformers' own reader drops the scaling of RoPE, as Llama 3.2 and Gemma 3 have it. So only its table is used.
"""

import math
import re
from collections.abc import Callable
from typing import TypeVar

import torch
from transformers import AutoConfig, PretrainedConfig
from transformers.integrations.ggml import GGUF_CONFIG_MAPPING

from ..errors import UnsupportedError
from ..families import decoder_of
from ..families.decoder import FULL, SLIDING, Decoder
from ..families.gemma import Gemma3
from ..families.names import EMBEDDING, OUTPUT
from ..families.rope import ORIGINAL_CONTEXT, PARTIAL
from .file import GgufFile

T = TypeVar("T")
Fields = dict[str, object]
_SIZES = ("context_length", "block_count", "embedding_length", "feed_forward_length", "attention.head_count")
_FREQUENCIES = "rope_freqs.weight"
#: Keys that have no effect on text, or that the config has in another form.
_NOT_COMPARED = re.compile(
    r"(vision|mm)\..*|.*_token_id|.*(mrope_sections?|mrope_interleaved|dimension_sections|merge_size)|vocab_size"
    r"|attention\.(head_dim|head_count_kv|sliding_window(_pattern)?)|block_count|nextn_predict_layers"
    r"|rope\.((local|global)\.freq_base|scaling\.(finetuned|original_context_length))"
)
#: What the engines assume where the writer says nothing.
_IMPLIED = {
    "attention.causal": True,
    "rope.scaling.type": "none",
    "rope.scaling.factor": 1.0,
    "rope.scaling.extrapolation_factor": 1.0,
    "rope.scaling.beta_fast": 32.0,
    "rope.scaling.beta_slow": 1.0,
    "ssm.v_head_reordered": True,
}


def read_decoder(file: GgufFile) -> Decoder:
    if file.architecture not in _FAMILIES:
        raise UnsupportedError(
            f"the architecture {file.architecture} is not supported. GGUF files of the dense Llama, Mistral, Qwen 2.5, "
            "3 and 3.5, and Gemma 3 are. For another model, pass its original checkpoint"
        )
    if experts := _own(file, "expert_count", int, 0):
        raise UnsupportedError(
            f"it has {experts} experts, and only dense models are read. Pass its original checkpoint"
        )

    fields = _common_fields(file)
    fields |= _FAMILIES[file.architecture](file)
    config: PretrainedConfig = AutoConfig.for_model(**fields)
    decoder = decoder_of(config)
    _compare(file, decoder)
    return decoder


def _own(file: GgufFile, key: str, kind: type[T], default: T | None = None) -> T:
    return file.get(f"{file.architecture}.{key}", kind, default)


def _size(file: GgufFile, key: str, default: int | None = None) -> int:
    value = _own(file, key, int, default)
    most = {"block_count": len(file.tensors), "context_length": 2**31}.get(key, 2**20)
    if not 0 < value <= most:
        raise UnsupportedError(f"its {file.architecture}.{key} is {value:,}, expected a number from 1 to {most:,}")
    return value


def _positive(file: GgufFile, key: str, default: float | None = None) -> float:
    value = _own(file, key, float, default)
    if not 0 < value < math.inf:
        raise UnsupportedError(f"its {file.architecture}.{key} is {value}, expected a positive number")
    return float(f"{value:.7g}")


def _head_dim(file: GgufFile) -> int:
    return _size(file, "attention.key_length", _size(file, "embedding_length") // _size(file, "attention.head_count"))


def _common_fields(file: GgufFile) -> Fields:
    if EMBEDDING not in file.tensors:
        raise UnsupportedError(f"it has no tensor {EMBEDDING}")

    heads = _own(file, "attention.head_count_kv", object, _size(file, "attention.head_count"))
    return {
        **{GGUF_CONFIG_MAPPING["llama"][key]: _size(file, key) for key in _SIZES},
        "num_key_value_heads": max(heads) if isinstance(heads, list) else heads,  # Ollama has 0 for a recurrent layer
        "head_dim": _head_dim(file),
        "rms_norm_eps": _positive(file, "attention.layer_norm_rms_epsilon"),
        "rope_parameters": _rope(file),
        "vocab_size": file.tensors[EMBEDDING].shape[0],
        "tie_word_embeddings": OUTPUT not in file.tensors,
        **dict.fromkeys(("bos_token_id", "eos_token_id", "pad_token_id")),
    }


def _rope(file: GgufFile) -> Fields:
    theta = _positive(file, "rope.freq_base", 1e4)
    if _FREQUENCIES in file.tensors:
        return {"rope_type": "llama3", "rope_theta": theta, **_llama3_scaling(_divisors(file), theta)}

    kind, factor = _own(file, "rope.scaling.type", str, "linear"), _own(file, "rope.scaling.factor", float, 0.0)
    if kind == "none" or not factor:
        return {"rope_type": "default", "rope_theta": theta}
    rope: Fields = {"rope_type": kind, "rope_theta": theta, "factor": _positive(file, "rope.scaling.factor")}
    if kind == "yarn":
        rope[ORIGINAL_CONTEXT] = _size(file, "rope.scaling.original_context_length", _size(file, "context_length"))
    return rope


def _divisors(file: GgufFile) -> torch.Tensor:
    return file.tensors[_FREQUENCIES].read().view(torch.float32).flatten()


def _llama3_scaling(divisors: torch.Tensor, theta: float) -> Fields:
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
    return {"factor": factor, "low_freq_factor": 1.0, "high_freq_factor": high, ORIGINAL_CONTEXT: context}


def _llama(file: GgufFile) -> Fields:
    """Mistral's files have this architecture too, and its layers have the same names."""
    in_attention, in_mlp = (f"blk.0.{module}.bias" in file.tensors for module in ("attn_q", "ffn_up"))
    return {"model_type": "llama", "attention_bias": in_attention, "mlp_bias": in_mlp}


def _mistral3(file: GgufFile) -> Fields:
    beta = _own(file, "attention.temperature_scale", float, _own(file, "rope.scaling_beta", float, 0.0))
    if not beta:
        return {"model_type": "mistral", "sliding_window": None}
    growth = {"llama_4_scaling_beta": beta, "mscale": 1.0, "mscale_all_dim": 1.0}
    return {"model_type": "ministral3", "rope_parameters": _rope(file) | growth}


def _gemma3(file: GgufFile) -> Fields:
    layers, heads = _size(file, "block_count"), _size(file, "attention.head_count")
    periodic = [(layer + 1) % Gemma3.period > 0 for layer in range(layers)]
    if _own(file, "attention.sliding_window_pattern", object, periodic) not in (periodic, Gemma3.period):
        raise UnsupportedError(f"it does not have full attention in every {Gemma3.period}th layer")

    local = {"rope_type": "default", "rope_theta": _positive(file, "rope.freq_base_swa", 1e4)}
    is_27b = layers == Gemma3.layers_of_27b
    return {
        "model_type": "gemma3_text",
        "layer_types": [SLIDING if is_sliding else FULL for is_sliding in periodic],
        "sliding_window": _size(file, "attention.sliding_window"),
        "rope_parameters": {SLIDING: local, FULL: _rope(file)},
        "query_pre_attn_scalar": _size(file, "embedding_length") // heads if is_27b else _head_dim(file),
        "final_logit_softcapping": _own(file, "final_logit_softcapping", float, 0.0) or None,
    }


def _qwen35(file: GgufFile) -> Fields:
    layers = _size(file, "block_count") - _own(file, "nextn_predict_layers", int, 0)
    attends = [f"blk.{layer}.attn_q.weight" in file.tensors for layer in range(layers)]
    rope = {
        PARTIAL: _size(file, "rope.dimension_count") / _head_dim(file),
        "mrope_section": _own(file, "rope.dimension_sections", list)[:3],
        "mrope_interleaved": True,
    }
    return {
        "model_type": "qwen3_5_text",
        "num_hidden_layers": layers,
        "layer_types": [FULL if each else "linear_attention" for each in attends],
        "rope_parameters": _rope(file) | rope,
        "linear_conv_kernel_dim": _size(file, "ssm.conv_kernel"),
        "linear_num_key_heads": _size(file, "ssm.group_count"),
        "linear_num_value_heads": _size(file, "ssm.time_step_rank"),
        **dict.fromkeys(("linear_key_head_dim", "linear_value_head_dim"), _size(file, "ssm.state_size")),
    }


#: By llama.cpp's name of the architecture.
_FAMILIES: dict[str, Callable[[GgufFile], Fields]] = {
    "gemma3": _gemma3,
    "llama": _llama,
    "mistral3": _mistral3,
    "qwen2": lambda file: {"model_type": "qwen2"},
    "qwen3": lambda file: {"model_type": "qwen3"},
    "qwen35": _qwen35,
}


def _compare(file: GgufFile, decoder: Decoder) -> None:
    for name, stored in file.metadata.items():
        family, _, key = name.partition(".")
        if family != file.architecture or _NOT_COMPARED.fullmatch(key):
            continue
        found, expected = stored.value, decoder.metadata.get(key, _IMPLIED.get(key, 0))
        is_close = (
            isinstance(found, float) and isinstance(expected, float) and math.isclose(found, expected, rel_tol=1e-5)
        )
        if found != expected and not is_close:
            raise UnsupportedError(f"its {name} is {found!r:.60}, which is not supported")

    for divisors in decoder.rope.tensors.values():
        if divisors.shape != _divisors(file).shape or not torch.allclose(divisors, _divisors(file), rtol=1e-3):
            raise UnsupportedError(f"its {_FREQUENCIES} is not a scaling of RoPE that transformers has")
