"""The families with experts. All but gpt-oss extend a dense family."""

from collections.abc import Mapping

from torch import Tensor
from transformers import PretrainedConfig

from ..errors import UnsupportedError
from .decoder import FULL, SLIDING, Decoder, Metadata, NeutralKeys
from .dense import Granite, Mistral, Qwen3
from .experts import Mixture
from .gemma import Gemma4
from .hybrids import Granite4, Qwen35
from .settings import Fields, Settings

#: Ollama's name of gpt-oss's architecture.
OLLAMA_GPT_OSS = "gptoss"
_SHARED_WIDTH = "expert_shared_feed_forward_length"
_GRANITE_ROUTER = {"block_sparse_moe.router.weight": "ffn_gate_inp.weight"}


class Mixtral(Mixture, Mistral):
    title = "Mixtral"
    model_types = ("mixtral",)

    @classmethod
    def reads(cls, settings: Settings) -> bool:
        return settings.architecture == cls.architecture


class Qwen3Moe(Mixture, Qwen3):
    title = "Qwen 3 MoE"
    model_types = ("qwen3_moe",)
    architecture = "qwen3moe"
    assumed: Mapping[str, object] = {
        "hidden_act": "silu",
        "norm_topk_prob": True,
        "decoder_sparse_step": 1,
        "mlp_only_layers": [],
    }
    width_name = "moe_intermediate_size"

    @classmethod
    def own_fields(cls, settings: Settings) -> Fields:
        return super().own_fields(settings) | {"norm_topk_prob": True}


class Qwen35Moe(Mixture, Qwen35):
    title = "Qwen3.5 and 3.6 MoE"
    model_types = ("qwen3_5_moe_text",)
    architecture = "qwen35moe"
    count_name, width_name = "num_experts", "moe_intermediate_size"

    @classmethod
    def own_fields(cls, settings: Settings) -> Fields:
        shared = settings.shape("blk.0.ffn_down_shexp.weight")[-1]
        return super().own_fields(settings) | {"shared_expert_intermediate_size": shared}

    def own_metadata(self) -> Metadata:
        return super().own_metadata() | {_SHARED_WIDTH: self.config.shared_expert_intermediate_size}


class Gemma4Moe(Mixture, Gemma4):
    """Each layer keeps its dense MLP beside the experts."""

    title = "Gemma 4 MoE"
    model_types = ("gemma4_text",)
    assumed: Mapping[str, object] = {**Gemma4.assumed, "enable_moe_block": True}
    count_name, used_name, width_name = "num_experts", "top_k_experts", "moe_intermediate_size"
    layer_names = {"router.scale": "ffn_gate_inp.scale", "router.per_expert_scale": "ffn_down_exps.scale"}
    joins_experts = True

    @classmethod
    def describes(cls, config: PretrainedConfig) -> bool:
        return super().describes(config) and config.enable_moe_block

    @classmethod
    def stored_width(cls, settings: Settings) -> int:
        return Gemma4.stored_width(settings)

    @classmethod
    def own_fields(cls, settings: Settings) -> Fields:
        return super().own_fields(settings) | {"enable_moe_block": True}

    def mlp_widths(self) -> list[int]:
        return Decoder.mlp_widths(self)


class GraniteMoe(Mixture, Granite):
    title = "Granite 3 MoE"
    model_types = ("granitemoe",)
    architecture = "granitemoe"
    neutral_keys: NeutralKeys = {Granite.rope_switch: (True,)}
    layer_names = _GRANITE_ROUTER

    @classmethod
    def reads(cls, settings: Settings) -> bool:
        return settings.architecture == cls.architecture and not settings.get(_SHARED_WIDTH, int, 0)


class Granite4Moe(Mixture, Granite4):
    """The MLP of the dense family is its shared expert."""

    title = "Granite 4 MoE"
    assumed: Mapping[str, object] = {"hidden_act": "silu", "attention_bias": False}
    layer_names = _GRANITE_ROUTER
    attention_architecture = GraniteMoe.architecture

    @classmethod
    def describes(cls, config: PretrainedConfig) -> bool:
        return super().describes(config) and config.num_local_experts > 0

    @classmethod
    def reads(cls, settings: Settings) -> bool:
        return settings.architecture in ("granitemoe", "granitehybrid") and not GraniteMoe.reads(settings)

    @classmethod
    def own_fields(cls, settings: Settings) -> Fields:
        return super().own_fields(settings) | {"shared_intermediate_size": settings.size(_SHARED_WIDTH)}

    def own_metadata(self) -> Metadata:
        return super().own_metadata() | {_SHARED_WIDTH: self.config.shared_intermediate_size}

    def parts(self, name: str, tensor: Tensor) -> dict[str, Tensor]:
        parts = super().parts(name, tensor)
        return {part.replace(".mlp.", ".mlp.shared_expert."): values for part, values in parts.items()}


class GptOss(Mixture):
    """Its attention has sinks, and a sliding window in every other layer. Its routers and experts have biases."""

    title = "gpt-oss"
    model_types = ("gpt_oss",)
    architecture = "gpt-oss"
    assumed: Mapping[str, object] = {
        "swiglu_alpha": 1.702,
        "swiglu_limit": 7.0,
        "attention_bias": True,
        "tie_word_embeddings": False,
    }
    biases = ("attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate_inp")
    rope_types = ("default", "yarn")
    rope_parameters = ("truncate",)
    layer_names = {"self_attn.sinks": "attn_sinks.weight"}
    interleaves_experts = True
    transposes_experts = True

    def __init__(self, config: PretrainedConfig):
        super().__init__(config)
        self.neutral_keys = {"rope.freq_base_swa": (float(config.rope_parameters["rope_theta"]),)}
        if not config.rope_parameters.get("truncate", True):
            self.warnings.append(
                "llama.cpp and Ollama round the limits of YaRN's ramp, and this model does not, so their "
                "probabilities differ slightly. Check the server with `tsugi-kpool evaluate --against`"
            )

    @classmethod
    def reads(cls, settings: Settings) -> bool:
        return settings.architecture in (cls.architecture, OLLAMA_GPT_OSS)

    @classmethod
    def own_fields(cls, settings: Settings) -> Fields:
        is_sliding = [layer % 2 == 0 for layer in range(settings.layers)]
        if settings.get("attention.sliding_window_pattern", object, 2) not in (is_sliding, 2):
            raise settings.unexpected("attention.sliding_window_pattern", "a period of 2 layers")
        return super().own_fields(settings) | {
            "layer_types": [SLIDING if each else FULL for each in is_sliding],
            "sliding_window": settings.size("attention.sliding_window"),
        }

    def has_same_windows(self) -> bool:
        return True

    def own_metadata(self) -> Metadata:
        if not self.is_every_nth(2, [kind == FULL for kind in self.config.layer_types]):
            raise UnsupportedError("layer_types does not have full attention in every 2nd layer")
        return super().own_metadata() | {"attention.sliding_window": self.window or self.context}
