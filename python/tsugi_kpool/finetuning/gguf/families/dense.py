"""The families whose layers are all like Llama's."""

from transformers import PretrainedConfig

from ..errors import UnsupportedError
from .decoder import Decoder, Metadata, NeutralKeys
from .rope import ORIGINAL_CONTEXT, PARTIAL
from .settings import Fields, Settings

#: llama.cpp reads these only for ``mistral3``, and Ollama has other names for them.
_YARN_LIMITS = {f"rope.scaling.{prefix}beta_fast": (0, 32) for prefix in ("yarn_", "")}
_YARN_LIMITS |= {f"rope.scaling.{prefix}beta_slow": (0, 1) for prefix in ("yarn_", "")}


def _query_growth(settings: Settings) -> float:
    """Return Ministral 3's parameter, under llama.cpp's name or Ollama's."""
    return settings.get("attention.temperature_scale", float, settings.get("rope.scaling_beta", float, 0.0))


class Llama(Decoder):
    title = "Llama 2 and 3, SmolLM2"
    model_types = ("llama",)
    architecture = "llama"
    biases: tuple[str, ...] = ("attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down")
    rope_types: tuple[str, ...] = ("default", "linear", "yarn", "llama3")
    interleaves_rope = True

    @classmethod
    def own_fields(cls, settings: Settings) -> Fields:
        return {
            "attention_bias": not settings.shapes.keys().isdisjoint(("blk.0.attn_q.bias", "blk.0.attn_qkv.bias")),
            "mlp_bias": "blk.0.ffn_up.bias" in settings.shapes,
        }


class Mistral(Decoder):
    """Its files are read as Llama, whose layers have the same names. Only those of Mistral Small 3.1 differ."""

    title = "Mistral, Mistral Small 3.1"
    model_types = ("mistral",)
    architecture = "llama"
    neutral_keys: NeutralKeys = _YARN_LIMITS
    rope_types = Llama.rope_types
    interleaves_rope = True

    @classmethod
    def reads(cls, settings: Settings) -> bool:
        return settings.architecture == Ministral3.architecture and not Ministral3.reads(settings)

    @classmethod
    def own_fields(cls, settings: Settings) -> Fields:
        return {"sliding_window": None}


class Qwen2(Decoder):
    title = "Qwen 1.5, 2 and 2.5"
    model_types = ("qwen2",)
    architecture = "qwen2"
    biases = ("attn_q", "attn_k", "attn_v")
    has_head_dim = False


class Qwen3(Decoder):
    title = "Qwen 3"
    model_types = ("qwen3",)
    architecture = "qwen3"

    def differences(self) -> list[str]:
        if self.rope.metadata.get("scaling.type") != "yarn":
            return []
        return [
            "Ollama before 0.30 omits YaRN's scale of attention in Qwen 3, so its answers may differ from the trained "
            "ones. Use a later version or llama-server"
        ]


class Phi3(Decoder):
    """Its queries, keys and values are one matrix in both formats, and so are the two inputs of its MLP."""

    title = "Phi-3 and 4"
    model_types = ("phi3",)
    architecture = "phi3"
    rope_types = ("default", "longrope")
    rope_parameters = (PARTIAL,)
    has_head_dim = False

    @classmethod
    def own_fields(cls, settings: Settings) -> Fields:
        """llama.cpp ignores the sliding window."""
        rope = cls.stored_rope(settings)
        rope[PARTIAL] = settings.size("rope.dimension_count", settings.head_dim) / settings.head_dim
        return {
            "rope_parameters": rope,
            ORIGINAL_CONTEXT: rope.get(ORIGINAL_CONTEXT, settings.size("context_length")),
            "sliding_window": None,
        }


class Ministral3(Decoder):
    """Its queries grow with the position, instead of YaRN's constant factor."""

    title = "Ministral 3"
    model_types = ("ministral3",)
    architecture = "mistral3"
    neutral_keys: NeutralKeys = _YARN_LIMITS
    rope_types = ("yarn",)
    rope_parameters = ("llama_4_scaling_beta", "mscale", "mscale_all_dim", "max_position_embeddings")
    interleaves_rope = True

    @classmethod
    def reads(cls, settings: Settings) -> bool:
        return super().reads(settings) and _query_growth(settings) != 0

    @classmethod
    def own_fields(cls, settings: Settings) -> Fields:
        growth = {"llama_4_scaling_beta": _query_growth(settings), "mscale": 1.0, "mscale_all_dim": 1.0}
        return {"rope_parameters": cls.stored_rope(settings) | growth}

    def own_metadata(self) -> Metadata:
        rope = self.config.rope_parameters
        for name in ("mscale", "mscale_all_dim"):
            if rope.get(name) != 1:
                raise UnsupportedError(f"the RoPE parameter {name}={rope.get(name)} is not supported")
        return {
            "attention.temperature_scale": float(rope["llama_4_scaling_beta"]),
            "attention.temperature_length": rope[ORIGINAL_CONTEXT],
            "rope.scaling.yarn_log_multiplier": 1.0,
            "rope.scaling.yarn_beta_fast": 32.0,
            "rope.scaling.yarn_beta_slow": 1.0,
            # Ollama's own engine reads these instead.
            "rope.scaling_beta": float(rope["llama_4_scaling_beta"]),
            "rope.scaling.mscale": 1.0,
            "rope.scaling.mscale_all_dim": 1.0,
        }


class SmolLM3(Decoder):
    title = "SmolLM3"
    model_types = ("smollm3",)
    architecture = "smollm3"
    interleaves_rope = True

    def __init__(self, config: PretrainedConfig):
        super().__init__(config)
        self.neutral_keys = {"attention.rope_pattern": (config.no_rope_layers,)}

    def own_metadata(self) -> Metadata:
        has_rope = self.config.no_rope_layers  # in spite of its name
        if not self.is_every_nth(4, [not has_rope[layer] for layer in self.layers]):
            raise UnsupportedError(f"no_rope_layers is {has_rope}, and llama.cpp omits RoPE in every 4th layer")
        return {}


class Granite(Llama):
    title = "Granite 3"
    model_types = ("granite",)
    architecture = "granite"
    rope_types = ("default",)
    #: llama.cpp's switch for RoPE, which only the files of Granite 4 have.
    rope_switch = "rope.scaling.finetuned"

    @classmethod
    def reads(cls, settings: Settings) -> bool:
        return super().reads(settings) and cls.rope_switch not in settings.values

    @classmethod
    def own_fields(cls, settings: Settings) -> Fields:
        return super().own_fields(settings) | {
            "attention_multiplier": settings.positive("attention.scale", settings.head_dim**-0.5),
            "embedding_multiplier": settings.positive("embedding_scale", 1.0),
            "residual_multiplier": settings.positive("residual_scale", 1.0),
            "logits_scaling": settings.positive("logit_scale", 1.0),
        }

    def own_metadata(self) -> Metadata:
        config = self.config
        return {
            "attention.scale": float(config.attention_multiplier),
            "embedding_scale": float(config.embedding_multiplier),
            "residual_scale": float(config.residual_multiplier),
            "logit_scale": float(config.logits_scaling),
        }
