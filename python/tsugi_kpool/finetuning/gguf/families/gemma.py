"""The Gemma families, which mix layers of sliding and of full attention."""

import math
from collections.abc import Mapping

from torch import Tensor

from ..errors import UnsupportedError
from .decoder import FULL, SLIDING, Decoder, Metadata
from .rope import PARTIAL

_SOFT_CAPS = ("attn_logit_softcapping", "final_logit_softcapping")
_GELU = {"hidden_activation": "gelu_pytorch_tanh"}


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
    architecture = "gemma2"
    rope_types = ("default",)
    has_output_layer = False
    period = 2
    layers_of_27b = 46
    last_of_queries = "attn_q"

    def own_metadata(self) -> Metadata:
        for name in _SOFT_CAPS:
            if getattr(self.config, name) is None:
                raise UnsupportedError(f"{name} is None, and llama.cpp always caps the logits of Gemma 2")
        return super().own_metadata()


class Gemma3(_PeriodicGemma):
    architecture = "gemma3"
    assumed: Mapping[str, object] = {**_PeriodicGemma.assumed, "attn_logit_softcapping": None}
    rope_types = ("default", "linear")
    period = 6
    layers_of_27b = 62
    last_of_queries = "attn_q_norm"

    def own_metadata(self) -> Metadata:
        if not self.has_same_windows():  # the layers would also get each other's frequencies
            raise UnsupportedError(f"layer_types does not have full attention in every {self.period}th layer")
        return super().own_metadata()


class Gemma4(_Gemma):
    """Its two kinds of layer have heads of different sizes, and its last layers reuse earlier keys and values."""

    architecture = "gemma4"
    assumed: Mapping[str, object] = {**_GELU, "enable_moe_block": False}
    rope_types = ("proportional",)
    rope_parameters = (PARTIAL,)
    needs_merges = True
    has_bos_in_template = True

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
