"""Translate between a decoder's config and GGUF's metadata, and arrange its weights as llama.cpp expects them."""

import copy
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor
from transformers import AutoModelForCausalLM, PretrainedConfig

from ..errors import UnsupportedError
from .rope import read_rope, stored_rope
from .settings import EMBEDDING, OUTPUT, Fields, Settings

SLIDING, FULL = "sliding_attention", "full_attention"
#: The keys after ``ARCHITECTURE.``. A list has a value for each layer.
Metadata = dict[str, int | float | str | Sequence[int]]
NeutralKeys = Mapping[str, tuple[object, ...]]
#: For each tensor that stacks others, their names and their numbers of rows.
Fused = dict[str, dict[str, int]]


class Decoder:
    """A decoder as llama.cpp computes it. Each family is a subclass, which overrides what differs."""

    #: The models, as messages and the manual name them.
    title: str
    #: The ``model_type`` of its language models in transformers. A file is read as the first.
    model_types: tuple[str, ...]
    #: llama.cpp's name of the architecture.
    architecture: str
    #: Values of the config that llama.cpp assumes.
    assumed: Mapping[str, object] = {"hidden_act": "silu"}
    #: Keys that llama.cpp reads only for this family, with the values at which they have no effect.
    neutral_keys: NeutralKeys = {}
    #: The linear layers, by their names in transformers, whose adapter llama.cpp would ignore.
    without_adapter: tuple[str, ...] = ()
    #: The layers and parameters that "all-linear" leaves out, although llama.cpp would apply their adapter.
    frozen_by_default: tuple[str, ...] = ()
    #: The attention of transformers that computes this family, if its default does not.
    attention: str | None = None
    #: The modules, by their GGUF names, whose bias llama.cpp reads.
    biases: tuple[str, ...] = ()
    rope_types: tuple[str, ...] = ("default", "linear", "yarn")
    #: Parameters of RoPE that only this family has.
    rope_parameters: tuple[str, ...] = ()
    #: Whether llama.cpp rotates neighboring channels of a head, where transformers rotates its two halves.
    interleaves_rope = False
    #: The modules whose columns ``rearrange`` moves, instead of their rows.
    rearranged_inputs: tuple[str, ...] = ()
    #: Whether the heads together may be wider or narrower than the hidden state.
    has_head_dim = True
    has_output_layer = True
    #: Whether Ollama reads the merges even of a SentencePiece vocabulary.
    needs_merges = False
    #: Whether Ollama has a chat template of its own for this family, which begins with the BOS token.
    has_bos_in_template = False
    #: What transformers adds to the weight of a norm.
    norm_offset = 0.0
    #: The name of the norms' epsilon in the config, and that of the MLP's last module in a layer.
    epsilon_name, down_projection = "rms_norm_eps", "mlp.down_proj"
    has_experts = False
    #: Whether the file has one tensor for the experts' gate and up projections. Reading sets it for each file.
    joins_experts = False
    #: Whether the outputs of those two projections alternate in transformers.
    interleaves_experts = False
    #: Whether transformers has the experts as [experts, inputs, outputs].
    transposes_experts = False

    def __init__(self, config: PretrainedConfig):
        self.config = config
        self.require({"is_causal": True, **self.assumed})
        with torch.device("meta"):
            model = AutoModelForCausalLM.from_config(copy.deepcopy(config), trust_remote_code=False)
        #: The tensors that transformers would load, without values.
        self.weights: dict[str, Tensor] = model.state_dict()

        if self.head_dim * config.num_attention_heads != config.hidden_size and not self.has_head_dim:
            raise UnsupportedError(f"head_dim is {self.head_dim}, which is not hidden_size / num_attention_heads")
        self.rope = read_rope(config, self.head_dim, self.rope_types, self.rope_parameters)

        #: What the user should know.
        self.warnings: list[str] = []
        #: Those of the file from which the decoder was read. Our writer makes none.
        self.fused: Fused = {}
        self.context: int = config.max_position_embeddings
        self.metadata = self._common_metadata() | self.own_metadata()
        if self.window and not self.has_same_windows():
            self._limit_context()
        self.metadata["context_length"] = self.context

    @classmethod
    def describes(cls, config: PretrainedConfig) -> bool:
        """Return whether a language model is of this family."""
        return config.model_type in cls.model_types

    @classmethod
    def reads(cls, settings: Settings) -> bool:
        """Return whether a file is of this family."""
        return settings.architecture == cls.architecture

    @classmethod
    def fields(cls, settings: Settings) -> Fields:
        """Return the config of a file. It is accepted only if ``metadata`` then agrees with the file's."""
        common = {
            "model_type": cls.model_types[0],
            "max_position_embeddings": settings.size("context_length"),
            "num_hidden_layers": settings.layers,
            "hidden_size": settings.size("embedding_length"),
            "intermediate_size": cls.stored_width(settings),
            "num_attention_heads": settings.size("attention.head_count"),
            "num_key_value_heads": max(settings.key_value_heads),
            "head_dim": settings.head_dim,
            cls.epsilon_name: settings.positive("attention.layer_norm_rms_epsilon"),
            "rope_parameters": cls.stored_rope(settings),
            "vocab_size": settings.shape(EMBEDDING)[0],
            "tie_word_embeddings": OUTPUT not in settings.shapes,
            **dict.fromkeys(("bos_token_id", "eos_token_id", "pad_token_id")),
        }
        return common | cls.own_fields(settings)

    @classmethod
    def own_fields(cls, settings: Settings) -> Fields:
        """Return what only this family's config has. It is the inverse of ``own_metadata``."""
        return {}

    @classmethod
    def stored_width(cls, settings: Settings) -> int:
        return settings.per_layer("feed_forward_length")[0]

    @classmethod
    def stored_rope(cls, settings: Settings) -> Fields:
        return stored_rope(settings, cls.rope_types)

    @property
    def layers(self) -> range:
        return range(self.config.num_hidden_layers)

    @property
    def head_dim(self) -> int:
        config = self.config
        return getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads

    @property
    def window(self) -> int | None:
        """The sliding window, if any layer has one that is shorter than the context."""
        window = getattr(self.config, "sliding_window", None)
        is_used = SLIDING in (getattr(self.config, "layer_types", None) or [SLIDING])
        return window if is_used and window and window < self.config.max_position_embeddings else None

    def has_same_windows(self) -> bool:
        """Return whether llama.cpp gives the same layers a sliding window."""
        return False

    def key_value_heads(self) -> int | list[int]:
        return self.config.num_key_value_heads

    def mlp_widths(self) -> list[int]:
        return [self.shape_of(layer, self.down_projection)[1] for layer in self.layers]

    def own_metadata(self) -> Metadata:
        """Return what only this family has, or raise UnsupportedError for a variant that llama.cpp lacks."""
        return {}

    def parts(self, name: str, tensor: Tensor) -> dict[str, Tensor]:
        """Rename or split one of ``weights``, if the name map of the ``gguf`` package does not know it.

        A part may also have its name in GGUF already.
        """
        return {name: tensor}

    def is_unused(self, layer: int, module: str) -> bool:
        """Return whether a file may have this module although no engine computes it."""
        return False

    def differences(self) -> list[str]:
        """Return a warning for each case in which an engine computes another model from a file than training does."""
        if not self.rope.short_context:
            return []
        return [
            f"this model has other RoPE frequencies above {self.rope.short_context:,} tokens. Training chooses them by "
            "the length of a batch, but llama.cpp and Ollama by the size of the context (-c, num_ctx), so keep both on "
            "the same side of that limit"
        ]

    def rearrange(self, module: str, tensor: Tensor) -> Tensor:
        """Return the weight or bias of a module such as ``attn_q`` as llama.cpp reads it."""
        if module.endswith("norm"):
            return tensor.float() + self.norm_offset
        if module in ("attn_q", "attn_k") and self.interleaves_rope:
            halves = tensor.unflatten(0, (-1, 2, self.head_dim // 2))
            return halves.transpose(1, 2).flatten(0, 2)
        return tensor

    def rearrange_factors(self, module: str, up: Tensor, down: Tensor) -> tuple[Tensor, Tensor]:
        """Return factors whose product is the rearranged ``up @ down``."""
        if module in self.rearranged_inputs:
            return up, self.rearrange(module, down)
        return self.rearrange(module, up), down

    def restore(self, module: str, tensor: Tensor) -> Tensor:
        """Undo ``rearrange`` for a small tensor, which has the shape that it has in transformers."""
        if module.endswith("norm"):
            return tensor - self.rearrange(module, torch.zeros_like(tensor))
        order = self.rearrange(module, torch.arange(tensor.numel()).view_as(tensor))
        return tensor.flatten()[order.flatten().argsort()].view_as(tensor)

    def shape_of(self, layer: int, module: str) -> torch.Size:
        return self.weights[f"model.layers.{layer}.{module}.weight"].shape

    def is_every_nth(self, period: int, flags: Sequence[bool]) -> bool:
        return list(flags) == [(layer + 1) % period == 0 for layer in self.layers]

    def require(self, values: Mapping[str, object]) -> None:
        for name, value in values.items():
            found = getattr(self.config, name, value)
            if found != value and (found or value):
                raise UnsupportedError(
                    f"{name} is {found!r}, and {self.config.model_type} converts only with {value!r}"
                )

    def _common_metadata(self) -> Metadata:
        config = self.config
        widths = self.mlp_widths()
        return {
            "block_count": config.num_hidden_layers,
            "embedding_length": config.hidden_size,
            "feed_forward_length": widths if len(set(widths)) > 1 else widths[0],
            "attention.head_count": config.num_attention_heads,
            "attention.head_count_kv": self.key_value_heads(),
            "attention.key_length": self.head_dim,
            "attention.value_length": self.head_dim,
            "attention.layer_norm_rms_epsilon": float(getattr(config, self.epsilon_name)),
            **{f"rope.{key}": value for key, value in self.rope.metadata.items()},
        }

    def _limit_context(self) -> None:
        self.context = self.config.sliding_window
        self.warnings.append(
            f"llama.cpp ignores this model's sliding window, so the GGUF file has a context of {self.context:,} tokens"
        )
