"""The model families that can be converted, and everything that differs between them."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from ...models.source import ModelSource


class UnsupportedError(Exception):
    """The model has a feature that the conversion does not know. The message names it."""


@dataclass(frozen=True)
class Family:
    #: llama.cpp's name of the architecture.
    architecture: str
    #: For each module of a decoder layer, its name in GGUF.
    modules: Mapping[str, str]
    #: The modules, by their GGUF names, whose bias llama.cpp reads.
    biases: tuple[str, ...] = ()
    #: Values of the config that llama.cpp assumes.
    assumed: Mapping[str, object] = field(default_factory=lambda: {"hidden_act": "silu"})
    rope_types: tuple[str, ...] = ("default", "linear", "yarn")
    #: Whether llama.cpp rotates neighboring channels of a head, where transformers rotates its two halves.
    interleaves_rope: bool = False
    has_partial_rope: bool = False
    #: Whether the heads together may be wider or narrower than the hidden state.
    has_head_dim: bool = True
    has_output_layer: bool = True
    #: What transformers adds to the weight of a norm.
    norm_offset: float = 0.0
    #: llama.cpp gives every nth layer full attention and the others a sliding window. With 0, it has no window.
    window_period: int = 0
    #: The number of layers at which llama.cpp scales attention by hidden size / heads instead of by the head size.
    layers_of_27b: int | None = None


_BLOCK = {
    "input_layernorm": "attn_norm",
    "self_attn.o_proj": "attn_output",
    "post_attention_layernorm": "ffn_norm",
    "mlp.down_proj": "ffn_down",
}
_SEPARATE = {
    "self_attn.q_proj": "attn_q",
    "self_attn.k_proj": "attn_k",
    "self_attn.v_proj": "attn_v",
    "mlp.gate_proj": "ffn_gate",
    "mlp.up_proj": "ffn_up",
}
_FUSED = {"self_attn.qkv_proj": "attn_qkv", "mlp.gate_up_proj": "ffn_up"}
_HEAD_NORMS = {"self_attn.q_norm": "attn_q_norm", "self_attn.k_norm": "attn_k_norm"}
_GEMMA_NORMS = {
    "post_attention_layernorm": "post_attention_norm",
    "pre_feedforward_layernorm": "ffn_norm",
    "post_feedforward_layernorm": "post_ffw_norm",
}
_GEMMA = {"hidden_activation": "gelu_pytorch_tanh", "use_bidirectional_attention": False}

_LLAMA = Family(
    "llama",
    _BLOCK | _SEPARATE,
    biases=("attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down"),
    rope_types=("default", "linear", "yarn", "llama3"),
    interleaves_rope=True,
)

#: By the ``model_type`` of the language model.
FAMILIES = {
    "llama": _LLAMA,
    "mistral": replace(_LLAMA, biases=()),
    "qwen2": Family("qwen2", _BLOCK | _SEPARATE, biases=("attn_q", "attn_k", "attn_v"), has_head_dim=False),
    "qwen3": Family("qwen3", _BLOCK | _SEPARATE | _HEAD_NORMS),
    "gemma2": Family(
        "gemma2",
        _BLOCK | _SEPARATE | _GEMMA_NORMS,
        assumed=_GEMMA,
        rope_types=("default",),
        has_output_layer=False,
        norm_offset=1.0,
        window_period=2,
        layers_of_27b=46,
    ),
    "gemma3_text": Family(
        "gemma3",
        _BLOCK | _SEPARATE | _HEAD_NORMS | _GEMMA_NORMS,
        assumed=_GEMMA | {"attn_logit_softcapping": None},
        rope_types=("default", "linear"),
        norm_offset=1.0,
        window_period=6,
        layers_of_27b=62,
    ),
    "phi3": Family(
        "phi3", _BLOCK | _FUSED, rope_types=("default", "longrope"), has_partial_rope=True, has_head_dim=False
    ),
}
#: Multimodal models whose language model treats text as it would alone.
_MULTIMODAL = ("gemma3", "mistral3")


def family_of(source: ModelSource) -> Family:
    config, text = source.config, source.config.get_text_config()
    model_type = text.model_type if config.model_type in _MULTIMODAL else config.model_type
    if model_type not in FAMILIES:
        raise UnsupportedError(f"the architecture {model_type} is not supported")
    if source.trust_remote_code and "AutoModelForCausalLM" in (getattr(config, "auto_map", None) or ()):
        raise UnsupportedError("the model runs its own Python code")

    family = FAMILIES[model_type]
    for name, value in {"is_causal": True, **family.assumed}.items():
        found = getattr(text, name, value)
        if found != value and (found or value):
            raise UnsupportedError(f"{name} is {found!r}, and llama.cpp computes {model_type} with {value!r}")
    return family
