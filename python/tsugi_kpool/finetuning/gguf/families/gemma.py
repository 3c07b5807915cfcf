"""The Gemma families. Since the second, they mix layers of sliding and of full attention."""

import math
from collections.abc import Mapping, Sequence

from torch import Tensor

from ..errors import UnsupportedError
from .decoder import FULL, SLIDING, Decoder, Metadata
from .rope import PARTIAL
from .settings import EMBEDDING, Fields, Settings

_SOFT_CAPS = ("attn_logit_softcapping", "final_logit_softcapping")
_GELU = {"hidden_activation": "gelu_pytorch_tanh"}


def _layer_types(is_sliding: Sequence[int]) -> list[str]:
    return [SLIDING if each else FULL for each in is_sliding]


def _local_rope(settings: Settings) -> Fields:
    return {"rope_type": "default", "rope_theta": settings.positive("rope.freq_base_swa", 1e4)}


class Gemma(Decoder):
    title = "Gemma"
    model_types = ("gemma",)
    architecture = "gemma"
    assumed: Mapping[str, object] = {"hidden_act": "gelu_pytorch_tanh", "use_bidirectional_attention": False}
    rope_types = ("default",)
    has_output_layer = False
    norm_offset = 1.0


class _Gemma(Decoder):
    def own_metadata(self) -> Metadata:
        caps = {name: float(cap) for name in _SOFT_CAPS if (cap := getattr(self.config, name, None))}
        return {"attention.sliding_window": self.window or self.context, **caps}


class _PeriodicGemma(_Gemma):
    assumed: Mapping[str, object] = {**_GELU, "use_bidirectional_attention": False}
    norm_offset = 1.0
    #: llama.cpp gives every nth layer full attention.
    period: int
    #: The number of layers at which llama.cpp scales attention by hidden size / heads instead of by the head size.
    layers_of_27b: int
    #: The last module that the queries pass.
    last_of_queries: str

    @classmethod
    def own_fields(cls, settings: Settings) -> Fields:
        periodic = [(layer + 1) % cls.period > 0 for layer in range(settings.layers)]
        if settings.get("attention.sliding_window_pattern", object, periodic) not in (periodic, cls.period):
            raise settings.unexpected("attention.sliding_window_pattern", f"a period of {cls.period} layers")

        scalar = settings.head_dim
        if settings.layers == cls.layers_of_27b:
            scalar = settings.size("embedding_length") // settings.size("attention.head_count")
        return {"layer_types": _layer_types(periodic), "query_pre_attn_scalar": scalar}

    def has_same_windows(self) -> bool:
        return self.is_every_nth(self.period, [kind == FULL for kind in self.config.layer_types])

    def rearrange(self, module: str, tensor: Tensor) -> Tensor:
        """A factor for the queries turns llama.cpp's fixed scale of attention into the config's."""
        config, tensor = self.config, super().rearrange(module, tensor)
        if module != self.last_of_queries:
            return tensor

        is_27b = config.num_hidden_layers == self.layers_of_27b
        assumed = config.hidden_size // config.num_attention_heads if is_27b else self.head_dim
        return tensor.float() * math.sqrt(assumed / config.query_pre_attn_scalar)


class Gemma2(_PeriodicGemma):
    title = "Gemma 2"
    model_types = ("gemma2",)
    architecture = "gemma2"
    attention = "eager"  # SDPA has no soft cap
    rope_types = ("default",)
    has_output_layer = False
    period = 2
    layers_of_27b = 46
    last_of_queries = "attn_q"

    @classmethod
    def own_fields(cls, settings: Settings) -> Fields:
        theta = settings.positive("rope.freq_base", 1e4)
        if settings.positive("rope.freq_base_swa", theta) != theta:
            raise settings.unexpected("rope.freq_base_swa", f"the {theta} of the other layers")
        return super().own_fields(settings) | {
            "sliding_window": settings.size("attention.sliding_window", 4096),
            "attn_logit_softcapping": settings.positive("attn_logit_softcapping", 50.0),
            "final_logit_softcapping": settings.positive("final_logit_softcapping", 30.0),
        }

    def own_metadata(self) -> Metadata:
        for name in _SOFT_CAPS:
            if getattr(self.config, name) is None:
                raise UnsupportedError(f"{name} is None, and llama.cpp always caps the logits of Gemma 2")
        return super().own_metadata()


class Gemma3(_PeriodicGemma):
    title = "Gemma 3"
    model_types = ("gemma3_text",)
    architecture = "gemma3"
    assumed: Mapping[str, object] = {**_PeriodicGemma.assumed, "attn_logit_softcapping": None}
    rope_types = ("default", "linear")
    period = 6
    layers_of_27b = 62
    last_of_queries = "attn_q_norm"

    @classmethod
    def own_fields(cls, settings: Settings) -> Fields:
        return super().own_fields(settings) | {
            "sliding_window": settings.size("attention.sliding_window"),
            "rope_parameters": {SLIDING: _local_rope(settings), FULL: cls.stored_rope(settings)},
            "final_logit_softcapping": settings.get("final_logit_softcapping", float, 0.0) or None,
        }

    def own_metadata(self) -> Metadata:
        if not self.has_same_windows():  # the layers would also get each other's frequencies
            raise UnsupportedError(f"layer_types does not have full attention in every {self.period}th layer")
        return super().own_metadata()


class Gemma4(_Gemma):
    """Its two kinds of layer have heads of different sizes, and its last layers reuse earlier keys and values."""

    title = "Gemma 4"
    model_types: tuple[str, ...] = ("gemma4_text", "gemma4_unified_text")
    architecture = "gemma4"
    assumed: Mapping[str, object] = {**_GELU, "enable_moe_block": False}
    rope_types = ("proportional",)
    rope_parameters = (PARTIAL,)
    without_adapter = ("per_layer_model_projection",)
    needs_merges = True
    has_bos_in_template = True

    @classmethod
    def own_fields(cls, settings: Settings) -> Fields:
        kinds = _layer_types(settings.per_layer("attention.sliding_window_pattern"))
        if kinds[-1] != FULL:
            raise settings.unexpected("attention.sliding_window_pattern", "full attention in the last layer")
        shared = settings.get("attention.shared_kv_layers", int, 0)
        if not 0 <= shared <= len(kinds) - 2:
            raise settings.unexpected("attention.shared_kv_layers", f"a number from 0 to {len(kinds) - 2}")

        with_values = (f"blk.{kinds.index(FULL)}.{module}.weight" for module in ("attn_v", "attn_qkv"))
        heads = dict(zip(kinds, settings.key_value_heads))
        widths = settings.per_layer("feed_forward_length")
        return {
            "layer_types": kinds,
            "sliding_window": settings.size("attention.sliding_window"),
            "rope_parameters": {SLIDING: _local_rope(settings), FULL: cls.stored_rope(settings)},
            "head_dim": settings.size("attention.key_length_swa"),
            "global_head_dim": settings.head_dim,
            "num_key_value_heads": heads[SLIDING],
            "num_global_key_value_heads": heads[FULL],
            "attention_k_eq_v": settings.shapes.keys().isdisjoint(with_values),
            "num_kv_shared_layers": shared,
            "use_double_wide_mlp": widths[-1] != widths[0],
            "hidden_size_per_layer_input": settings.get("embedding_length_per_layer_input", int, 0),
            "vocab_size_per_layer_input": settings.shape(EMBEDDING)[0],
            "final_logit_softcapping": settings.get("final_logit_softcapping", float, 30.0) or None,
        }

    @property
    def head_dim(self) -> int:
        return self._rows_of("self_attn.q_norm", FULL)

    @property
    def _per_layer_width(self) -> int:
        return getattr(self.config, "hidden_size_per_layer_input", None) or 0

    def has_same_windows(self) -> bool:
        return True

    def key_value_heads(self) -> list[int]:
        kinds = self.config.layer_types
        return [self._rows_of("self_attn.k_proj", kind) // self._rows_of("self_attn.k_norm", kind) for kind in kinds]

    def own_metadata(self) -> Metadata:
        self._check_layers()
        config, local_dim = self.config, self._rows_of("self_attn.q_norm", SLIDING)
        return super().own_metadata() | {
            "attention.sliding_window_pattern": [kind == SLIDING for kind in config.layer_types],
            "attention.shared_kv_layers": config.num_kv_shared_layers,
            "attention.key_length_swa": local_dim,
            "attention.value_length_swa": local_dim,
            "rope.dimension_count_swa": local_dim,
            "embedding_length_per_layer_input": self._per_layer_width,
            "final_logit_softcapping": float(config.final_logit_softcapping or 0),  # llama.cpp's default is 30
        }

    def parts(self, name: str, tensor: Tensor) -> dict[str, Tensor]:
        return {name.replace("layer_scalar", "layer_scalar.weight"): tensor}

    def is_unused(self, layer: int, module: str) -> bool:
        is_shared = layer >= len(self.layers) - self.config.num_kv_shared_layers
        return is_shared and module in ("attn_k", "attn_k_norm", "attn_v")

    def rearrange(self, module: str, tensor: Tensor) -> Tensor:
        return tensor[: self.config.vocab_size] if module == "per_layer_token_embd" else tensor

    def _rows_of(self, module: str, kind: str) -> int:
        if kind not in self.config.layer_types:
            raise UnsupportedError(f"layer_types has no {kind}")
        return self.shape_of(self.config.layer_types.index(kind), module)[0]

    def _check_layers(self) -> None:
        config, shared = self.config, self.config.num_kv_shared_layers
        if shared and config.layer_types[-shared - 2 : -shared] != [SLIDING, FULL]:
            raise UnsupportedError(f"num_kv_shared_layers is {shared}, and llama.cpp would reuse other layers' keys")
        if self._per_layer_width and config.vocab_size_per_layer_input < config.vocab_size:
            raise UnsupportedError(f"vocab_size_per_layer_input is only {config.vocab_size_per_layer_input}")
