"""What all mixtures of experts have in common: their metadata, and the names and the order of their tensors."""

import re
from collections.abc import Mapping

from torch import Tensor

from ..errors import UnsupportedError
from .decoder import Decoder, Metadata, NeutralKeys
from .settings import Fields, Settings

#: The modules, by their GGUF names, that weight the experts. llama.cpp never quantizes them.
ROUTERS = ("ffn_gate_inp", "ffn_gate_inp_shexp")
#: The first layer's gate and up projections, in a file that has one tensor for both.
JOINED = "blk.0.ffn_gate_up_exps.weight"
#: Keys that describe another routing, with the values at which they do not.
NEUTRAL_ROUTING: NeutralKeys = {
    **dict.fromkeys(("expert_weights_scale", "expert_gating_func"), (0, 1)),
    **dict.fromkeys(("expert_group_count", "expert_group_used_count"), (0, 1)),
    **dict.fromkeys(("expert_weights_norm", "norm_top_k_prob"), (True,)),
    **dict.fromkeys(("expert_shared_feed_forward_length", "leading_dense_block_count"), (0,)),
}
_EXPERTS = re.compile(r"model\.layers\.(\d+)\.(?:\w+\.)?experts\.(gate_up|down)_proj(_bias)?")
_IN_LAYER = re.compile(r"model\.layers\.(\d+)\.(.+)")


def is_of_experts(weight: str) -> bool:
    """Return whether this parameter of transformers has a matrix or a bias for each expert."""
    return _EXPERTS.fullmatch(weight) is not None


class Mixture(Decoder):
    """A decoder with routed experts in every layer. A family lists this class before the dense family that it extends.

    transformers has one parameter for the gate and up projections of all experts. Most files have two tensors, each
    of [experts, outputs, inputs].
    """

    has_experts = True
    frozen_by_default = (
        "experts.gate_up_proj",
        "experts.down_proj",
        "gate.weight",
        "router.proj",
        "shared_expert_gate",
    )
    #: The config's names of the number of experts, of the number for each token, and of an expert's width.
    count_name, used_name, width_name = "num_local_experts", "num_experts_per_tok", "intermediate_size"
    #: GGUF's names of the weights of a layer that the name map of the ``gguf`` package does not know.
    layer_names: Mapping[str, str] = {}

    @classmethod
    def stored_width(cls, settings: Settings) -> int:
        return _expert_width(settings)

    @classmethod
    def own_fields(cls, settings: Settings) -> Fields:
        count = settings.size("expert_count")
        used = settings.size("expert_used_count")
        if used > count:
            raise settings.unexpected("expert_used_count", f"at most its {count} experts")
        own = {cls.count_name: count, cls.used_name: used, cls.width_name: _expert_width(settings)}
        return super().own_fields(settings) | own

    def mlp_widths(self) -> list[int]:
        return [getattr(self.config, self.width_name)]

    def own_metadata(self) -> Metadata:
        return super().own_metadata() | {
            "expert_count": getattr(self.config, self.count_name),
            "expert_used_count": getattr(self.config, self.used_name),
            "expert_feed_forward_length": getattr(self.config, self.width_name),
        }

    def parts(self, name: str, tensor: Tensor) -> dict[str, Tensor]:
        if match := _EXPERTS.fullmatch(name):
            layer, projection, is_bias = match.groups()
            outputs_first = tensor.mT if self.transposes_experts and not is_bias else tensor
            suffix = "bias" if is_bias else "weight"
            projections = self._projections(projection, outputs_first)
            return {f"blk.{layer}.ffn_{each}_exps.{suffix}": values for each, values in projections.items()}

        match = _IN_LAYER.fullmatch(name)
        if match and match[2] in self.layer_names:
            return {f"blk.{match[1]}.{self.layer_names[match[2]]}": tensor}
        return super().parts(name, tensor)

    def rearrange(self, module: str, tensor: Tensor) -> Tensor:
        return tensor if module.endswith("_exps") else super().rearrange(module, tensor)

    def _projections(self, projection: str, tensor: Tensor) -> dict[str, Tensor]:
        if projection == "down" or self.joins_experts:
            return {projection: tensor}
        if self.interleaves_experts:
            return {"gate": tensor[:, 0::2], "up": tensor[:, 1::2]}
        return dict(zip(("gate", "up"), tensor.chunk(2, dim=1)))


def _expert_width(settings: Settings) -> int:
    """The converters state it under different keys, or not at all."""
    if "blk.0.ffn_down.0.weight" in settings.shapes:
        raise UnsupportedError(
            "it has a tensor for each expert, such as blk.0.ffn_down.0.weight, which llama.cpp no longer reads either. "
            "Download a newer conversion"
        )
    return settings.shape("blk.0.ffn_down_exps.weight")[-1]
