"""The families in which a recurrence or a convolution replaces attention in most layers."""

import math
from collections.abc import Mapping

import torch
from torch import Tensor
from transformers import PretrainedConfig

from ..errors import UnsupportedError
from .decoder import FULL, Decoder, Metadata, NeutralKeys
from .dense import Granite
from .rope import PARTIAL
from .settings import Fields, Settings


class _Hybrid(Decoder):
    @property
    def has_attention(self) -> list[bool]:
        return [kind in (FULL, "attention") for kind in self.config.layer_types]

    def key_value_heads(self) -> int | list[int]:
        """llama.cpp recognizes a recurrent layer by its 0 heads."""
        return [self.config.num_key_value_heads if attends else 0 for attends in self.has_attention]

    def parts(self, name: str, tensor: Tensor) -> dict[str, Tensor]:
        return {name.replace(".dt_bias", ".dt_proj.bias"): tensor}

    def rearrange(self, module: str, tensor: Tensor) -> Tensor:
        if module == "ssm_a":
            return -tensor.float().exp()
        if module == "ssm_norm":  # which has no offset
            return tensor
        if tensor.ndim == 3:  # a depthwise convolution
            return tensor.squeeze(1)
        return super().rearrange(module, tensor)

    def restore(self, module: str, tensor: Tensor) -> Tensor:
        if module == "ssm_a":  # whose heads are in the order of ssm_dt
            return super().restore("ssm_dt", tensor.neg().log())
        return super().restore(module, tensor)


class Lfm2(_Hybrid):
    title = "LFM2 and 2.5"
    model_types = ("lfm2",)
    architecture = "lfm2"
    neutral_keys: NeutralKeys = {"attention.sliding_window": (0,)}
    rope_types = ("default",)
    has_head_dim = False
    epsilon_name, down_projection = "norm_eps", "feed_forward.w2"

    @classmethod
    def own_fields(cls, settings: Settings) -> Fields:
        return {
            "layer_types": [FULL if heads else "conv" for heads in settings.key_value_heads],
            "conv_L_cache": settings.size("shortconv.l_cache"),
            # Some of Ollama's files state the width from which the config derives the real one.
            "intermediate_size": settings.shape("blk.0.ffn_up.weight")[0],
            "block_auto_adjust_ff_dim": False,
        }

    def own_metadata(self) -> Metadata:
        return {"shortconv.l_cache": self.config.conv_L_cache}


class Qwen35(_Hybrid):
    title = "Qwen3.5 and 3.6"
    model_types = ("qwen3_5_text",)
    architecture = "qwen35"
    neutral_keys: NeutralKeys = {"ssm.v_head_reordered": (True,)}
    biases = ("ssm_dt",)
    rearranged_inputs = ("ssm_out",)
    rope_types = ("default",)
    rope_parameters = (PARTIAL, "mrope_section", "mrope_interleaved")
    norm_offset = 1.0

    @classmethod
    def own_fields(cls, settings: Settings) -> Fields:
        attends = [f"blk.{layer}.attn_output.weight" in settings.shapes for layer in range(settings.layers)]
        rope = {
            PARTIAL: settings.size("rope.dimension_count") / settings.head_dim,
            "mrope_section": settings.get("rope.dimension_sections", list)[:3],
            "mrope_interleaved": True,
        }
        return {
            "layer_types": [FULL if each else "linear_attention" for each in attends],
            "rope_parameters": cls.stored_rope(settings) | rope,
            "linear_conv_kernel_dim": settings.size("ssm.conv_kernel"),
            "linear_num_key_heads": settings.size("ssm.group_count"),
            "linear_num_value_heads": settings.size("ssm.time_step_rank"),
            "linear_key_head_dim": settings.size("ssm.state_size"),
            "linear_value_head_dim": settings.size("ssm.state_size"),
        }

    def key_value_heads(self) -> int:
        return self.config.num_key_value_heads

    def own_metadata(self) -> Metadata:
        config = self.config
        period = [*self.has_attention, True].index(True) + 1
        if not (self.is_every_nth(period, self.has_attention) and 1 < period <= len(self.layers)):
            raise UnsupportedError("layer_types does not have full attention at a fixed interval")
        if config.linear_key_head_dim != config.linear_value_head_dim:
            raise UnsupportedError(f"linear_value_head_dim is {config.linear_value_head_dim}, unlike that of the keys")

        # The frequencies take turns among time, height and width. A text has the same position on all three axes.
        frequencies = range(int(self.rope.metadata["dimension_count"]) // 2)
        return {
            "rope.dimension_sections": [len(frequencies[axis::3]) for axis in range(3)] + [0],
            "full_attention_interval": period,
            "ssm.conv_kernel": config.linear_conv_kernel_dim,
            "ssm.state_size": config.linear_key_head_dim,
            "ssm.group_count": config.linear_num_key_heads,
            "ssm.time_step_rank": config.linear_num_value_heads,
            "ssm.inner_size": config.linear_num_value_heads * config.linear_value_head_dim,
        }

    def rearrange(self, module: str, tensor: Tensor) -> Tensor:
        config, tensor = self.config, super().rearrange(module, tensor)
        if module in ("attn_qkv", "ssm_conv1d"):
            first_value = 2 * config.linear_num_key_heads * config.linear_key_head_dim
            return torch.cat([tensor[:first_value], self._tiled(tensor[first_value:])])
        if module in ("attn_gate", "ssm_alpha", "ssm_beta", "ssm_a", "ssm_dt"):
            return self._tiled(tensor)
        if module == "ssm_out":
            return self._tiled(tensor.T).T
        return tensor

    def _tiled(self, rows: Tensor) -> Tensor:
        """Reorder the value heads. transformers gives them the key heads 0, 0, 1, 1, and llama.cpp 0, 1, 0, 1."""
        keys, values = self.config.linear_num_key_heads, self.config.linear_num_value_heads
        return rows.unflatten(0, (keys, values // keys, -1)).transpose(0, 1).flatten(0, 2)


class Granite4(_Hybrid, Granite):
    """Some models of this family have no Mamba-2 layers, and are then like Granite 3."""

    title = "Granite 4 and 4 H"
    model_types = ("granitemoehybrid",)
    assumed: Mapping[str, object] = {"hidden_act": "silu", "num_local_experts": 0, "attention_bias": False}
    biases = ("ssm_dt", "ssm_conv1d")
    down_projection = "shared_mlp.output_linear"
    #: The architecture of a model without Mamba-2 layers.
    attention_architecture = "granite"

    def __init__(self, config: PretrainedConfig):
        super().__init__(config)
        self.architecture = self.attention_architecture if all(self.has_attention) else "granitehybrid"

    @classmethod
    def reads(cls, settings: Settings) -> bool:
        return settings.architecture in ("granite", "granitehybrid") and not Granite.reads(settings)

    @classmethod
    def own_fields(cls, settings: Settings) -> Fields:
        fields = super().own_fields(settings) | {
            "layer_types": ["attention" if heads else "mamba" for heads in settings.key_value_heads],
            "position_embedding_type": "rope" if settings.get(cls.rope_switch, bool, True) else "nope",
            "shared_intermediate_size": settings.size("feed_forward_length"),
            "num_local_experts": 0,
            "num_experts_per_tok": 0,
        }
        if all(settings.key_value_heads):
            return fields | {"mamba_n_heads": 1}  # the config checks it even without such layers
        return fields | {
            "mamba_d_conv": settings.size("ssm.conv_kernel"),
            "mamba_d_state": settings.size("ssm.state_size"),
            "mamba_n_groups": settings.size("ssm.group_count"),
            "mamba_n_heads": settings.size("ssm.time_step_rank"),
        }

    def own_metadata(self) -> Metadata:
        has_rope = self.config.position_embedding_type == "rope"
        metadata = super().own_metadata() | {self.rope_switch: has_rope}
        return metadata if all(self.has_attention) else metadata | self._mamba_metadata()

    def _mamba_metadata(self) -> Metadata:
        config = self.config
        self.require({"mamba_expand": 2, "mamba_n_groups": 1, "mamba_conv_bias": True})
        self.require({"time_step_limit": (0.0, math.inf)})
        return {
            "ssm.conv_kernel": config.mamba_d_conv,
            "ssm.state_size": config.mamba_d_state,
            "ssm.group_count": config.mamba_n_groups,
            "ssm.time_step_rank": config.mamba_n_heads,
            "ssm.inner_size": config.mamba_expand * config.hidden_size,
        }

    def parts(self, name: str, tensor: Tensor) -> dict[str, Tensor]:
        layer, _, module = name.partition(".shared_mlp.")
        if module == "input_linear.weight":
            gate, up = tensor.chunk(2)
            return {f"{layer}.mlp.gate_proj.weight": gate, f"{layer}.mlp.up_proj.weight": up}
        if module == "output_linear.weight":
            return {f"{layer}.mlp.down_proj.weight": tensor}
        return super().parts(name, tensor)

    def rearrange(self, module: str, tensor: Tensor) -> Tensor:
        tensor = super().rearrange(module, tensor)
        return tensor[:, None] if module in ("ssm_a", "ssm_d") else tensor
