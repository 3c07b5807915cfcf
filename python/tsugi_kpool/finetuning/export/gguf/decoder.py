"""Translate a decoder's config to GGUF's metadata."""

import math

from transformers import PretrainedConfig

from .families import Family, UnsupportedError
from .rope import read_rope

_SLIDING, _FULL = "sliding_attention", "full_attention"


class Decoder:
    """The decoder as llama.cpp computes it."""

    def __init__(self, config: PretrainedConfig, family: Family):
        self.config, self.family = config, family
        heads = config.num_attention_heads
        self.head_dim: int = getattr(config, "head_dim", None) or config.hidden_size // heads
        if self.head_dim * heads != config.hidden_size and not family.has_head_dim:
            raise UnsupportedError(f"head_dim is {self.head_dim}, which is not hidden_size / num_attention_heads")
        self.rope = read_rope(config, family, self.head_dim)

        #: What the user should know.
        self.warnings: list[str] = []
        self.context: int = config.max_position_embeddings
        #: The keys after ``ARCHITECTURE.``.
        self.metadata: dict[str, int | float | str] = {
            "block_count": config.num_hidden_layers,
            "embedding_length": config.hidden_size,
            "feed_forward_length": config.intermediate_size,
            "attention.head_count": heads,
            "attention.head_count_kv": config.num_key_value_heads,
            "attention.key_length": self.head_dim,
            "attention.value_length": self.head_dim,
            "attention.layer_norm_rms_epsilon": float(config.rms_norm_eps),
        }
        self.metadata |= {f"rope.{key}": value for key, value in self.rope.metadata.items()}
        self._add_window()
        self._add_soft_caps()
        self.metadata["context_length"] = self.context

    @property
    def query_scale(self) -> float:
        """The factor for the queries that turns llama.cpp's fixed scale of attention into the config's."""
        config = self.config
        if self.family.layers_of_27b is None:
            return 1.0
        is_27b = config.num_hidden_layers == self.family.layers_of_27b
        assumed = config.hidden_size // config.num_attention_heads if is_27b else self.head_dim
        return math.sqrt(assumed / config.query_pre_attn_scalar)

    def _add_window(self) -> None:
        config, period = self.config, self.family.window_period
        window: int = getattr(config, "sliding_window", None) or 0
        layers = range(config.num_hidden_layers)
        types = list(getattr(config, "layer_types", None) or [_SLIDING if window else _FULL for _ in layers])
        has_window = _SLIDING in types and 0 < window < self.context

        if period:
            self.metadata["attention.sliding_window"] = window if has_window else self.context
        if period and types == [_SLIDING if (layer + 1) % period else _FULL for layer in layers]:
            return
        if "freq_base_swa" in self.rope.metadata:  # the layers would also get each other's frequencies
            raise UnsupportedError(f"layer_types does not have full attention in every {period}th layer")
        if has_window:
            self.context = window
            self.warnings.append(
                f"llama.cpp ignores this model's sliding window, so the GGUF file has a context of {window:,} tokens"
            )

    def _add_soft_caps(self) -> None:
        for name in ("attn_logit_softcapping", "final_logit_softcapping"):
            cap = getattr(self.config, name, None)
            if cap is None and self.family.architecture == "gemma2":
                raise UnsupportedError(f"{name} is None, and llama.cpp always caps the logits of Gemma 2")
            if cap is not None and self.family.architecture.startswith("gemma"):
                self.metadata[name] = float(cap)
