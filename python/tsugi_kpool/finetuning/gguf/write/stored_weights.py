"""Find a decoder's weight in a checkpoint, which may have older names for it, a tensor for each expert, or MXFP4."""

from typing import NamedTuple

import torch
from torch import Tensor

from ....ops.gguf_blocks import mxfp4_blocks
from ..errors import UnsupportedError
from .inputs import Checkpoint

#: Parts of transformers' names, and what the checkpoints of Granite and Mixtral have in their place.
_OLDER_NAMES = {
    "block_sparse_moe.experts.gate_up_proj": "block_sparse_moe.input_linear.weight",
    "block_sparse_moe.experts.down_proj": "block_sparse_moe.output_linear.weight",
    "block_sparse_moe.router.weight": "block_sparse_moe.router.layer.weight",
    "mlp.gate.weight": "block_sparse_moe.gate.weight",
    "mlp.experts.gate_up_proj": "block_sparse_moe.experts.gate_up_proj",
    "mlp.experts.down_proj": "block_sparse_moe.experts.down_proj",
}
#: The modules of a single expert that make up each parameter, in Qwen and in Mixtral.
_PROJECTIONS = {"gate_up_proj": (("gate_proj", "up_proj"), ("w1", "w3")), "down_proj": (("down_proj",), ("w2",))}
_MXFP4_VALUES = 32


class StoredWeight(NamedTuple):
    """``keys`` are those of the whole weight, of each projection of each expert, or of MXFP4's codes and scales."""

    keys: list[str]
    is_mxfp4: bool = False

    def read(self, checkpoint: Checkpoint, shape: torch.Size) -> Tensor:
        """Return the weight, which must have this shape. For MXFP4, GGUF's blocks take the place of its inputs."""
        first = checkpoint[self.keys[0]]
        if self.is_mxfp4:
            experts, inputs, outputs = shape
            scales = checkpoint[self.keys[1]]
            _check_shape(self.keys[1], scales, (experts, outputs, inputs // _MXFP4_VALUES))
            _check_shape(self.keys[0], first, (*scales.shape, _MXFP4_VALUES // 2))
            return torch.stack([*map(mxfp4_blocks, first, scales)]).mT
        if len(self.keys) == 1:
            _check_shape(self.keys[0], first, shape)
            return first

        whole = first.new_empty(shape)
        for key, target in zip(self.keys, whole.view(len(self.keys), -1, shape[-1])):
            matrix = checkpoint[key]
            _check_shape(key, matrix, target.shape)
            target.copy_(matrix)
        return whole


def take_weight(name: str, shape: torch.Size, unused: dict[str, str]) -> StoredWeight | None:
    """Remove a weight's keys from ``unused``, which has the checkpoint's keys by their plain names."""
    names = [name, *(name.replace(new, old) for new, old in _OLDER_NAMES.items() if name.endswith(new))]
    candidates = [StoredWeight([each]) for each in names]
    if len(shape) == 3:
        candidates.append(StoredWeight([f"{name}_blocks", f"{name}_scales"], is_mxfp4=True))
        candidates += [StoredWeight(keys) for each in names for keys in _keys_of_experts(each, shape[0])]

    for candidate in candidates:
        if all(key in unused for key in candidate.keys):
            return candidate._replace(keys=[unused.pop(key) for key in candidate.keys])
    return None


def _keys_of_experts(name: str, experts: int) -> list[list[str]]:
    module, _, parameter = name.rpartition(".")
    return [
        [f"{module}.{expert}.{projection}.weight" for expert in range(experts) for projection in projections]
        for projections in _PROJECTIONS.get(parameter, ())
    ]


def _check_shape(key: str, tensor: Tensor, expected: tuple[int, ...]) -> None:
    if tensor.shape != expected:
        raise UnsupportedError(f"{key} has the shape {[*tensor.shape]}, but the config implies {[*expected]}")
