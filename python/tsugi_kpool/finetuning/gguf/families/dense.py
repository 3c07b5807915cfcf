"""The families whose layers are all like Llama's."""

from ..errors import UnsupportedError
from .decoder import Decoder, Metadata
from .rope import ORIGINAL_CONTEXT, PARTIAL


class Mistral(Decoder):
    architecture = "llama"
    rope_types = ("default", "linear", "yarn", "llama3")
    interleaves_rope = True


class Llama(Mistral):
    biases = ("attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down")


class Qwen2(Decoder):
    architecture = "qwen2"
    biases = ("attn_q", "attn_k", "attn_v")
    has_head_dim = False


class Qwen3(Decoder):
    architecture = "qwen3"


class Phi3(Decoder):
    architecture = "phi3"
    rope_types = ("default", "longrope")
    rope_parameters = (PARTIAL,)
    has_head_dim = False


class Ministral3(Decoder):
    """Its queries grow with the position, instead of YaRN's constant factor."""

    architecture = "mistral3"
    rope_types = ("yarn",)
    rope_parameters = ("llama_4_scaling_beta", "mscale", "mscale_all_dim", "max_position_embeddings")
    interleaves_rope = True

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
    architecture = "smollm3"
    interleaves_rope = True

    def own_metadata(self) -> Metadata:
        has_rope = self.config.no_rope_layers  # in spite of its name
        if not self.is_every_nth(4, [not has_rope[layer] for layer in self.layers]):
            raise UnsupportedError(f"no_rope_layers is {has_rope}, and llama.cpp omits RoPE in every 4th layer")
        return {}


class Granite(Decoder):
    architecture = "granite"
    biases: tuple[str, ...] = Llama.biases
    rope_types = ("default",)
    interleaves_rope = True

    def own_metadata(self) -> Metadata:
        config = self.config
        return {
            "attention.scale": float(config.attention_multiplier),
            "embedding_scale": float(config.embedding_multiplier),
            "residual_scale": float(config.residual_multiplier),
            "logit_scale": float(config.logits_scaling),
        }
