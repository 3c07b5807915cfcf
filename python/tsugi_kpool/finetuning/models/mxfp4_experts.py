"""Load a checkpoint of gpt-oss on the CPU with its experts in MXFP4. transformers would decode them to 16 bits."""

import copy

import torch
from transformers import GptOssForCausalLM, PreTrainedModel

from ... import ops
from ...backend.frozen.expert_weight import ExpertLayout, ExpertWeight
from ...backend.frozen.gguf_weight import GgufWeight
from ...ops.gguf_blocks import mxfp4_blocks
from ..errors import FinetuneError
from .checkpoint import Checkpoint
from .source import ModelSource

#: The values in a block.
_BLOCK = 32


def stays_in_mxfp4(source: ModelSource, device: torch.device) -> bool:
    is_mxfp4 = source.config.model_type == "gpt_oss" and source.quantization.get("quant_method") == "mxfp4"
    return is_mxfp4 and device.type == "cpu" and ops.available()


def load_in_mxfp4(source: ModelSource, dtype: torch.dtype) -> tuple[PreTrainedModel, dict[str, object]]:
    """Return the model, and transformers' account of the missing and the unused weights."""
    checkpoint = Checkpoint(source.base, dtype)
    packed = [key.removesuffix("_blocks") for key in checkpoint.keys if key.endswith("_blocks")]
    packed = [name for name in packed if f"{name}_scales" in checkpoint.keys]
    of_experts = {name + ending for name in packed for ending in ("_blocks", "_scales")}

    tensors = {key: checkpoint[key] for key in checkpoint.keys if key not in of_experts}
    tensors |= {name: _experts(checkpoint, name, dtype) for name in packed}

    config = copy.deepcopy(source.config)
    del config.quantization_config
    model, found = GptOssForCausalLM.from_pretrained(
        None, config=config, state_dict=tensors, dtype=dtype, output_loading_info=True, ignore_mismatched_sizes=True
    )
    model.name_or_path = model.config.name_or_path = source.base
    model.generation_config = copy.deepcopy(source.generation)
    return model, found


def _experts(checkpoint: Checkpoint, name: str, dtype: torch.dtype) -> ExpertWeight:
    """The gate and up projections become two parts, as in a GGUF file."""
    codes, scales = checkpoint[f"{name}_blocks"], checkpoint[f"{name}_scales"]
    if scales.ndim != 3 or codes.shape != (*scales.shape, _BLOCK // 2) or {codes.dtype, scales.dtype} != {torch.uint8}:
        raise FinetuneError(
            f"{name} has blocks of {codes.dtype} {[*codes.shape]} and scales of {scales.dtype} {[*scales.shape]}, "
            "which is not MXFP4. Download the model again"
        )

    experts, rows, blocks_per_row = scales.shape
    count = 2 if name.endswith("gate_up_proj") else 1
    stored = torch.empty(count, experts, rows // count, blocks_per_row * (1 + _BLOCK // 2), dtype=torch.uint8)
    for expert in range(experts):
        blocks = mxfp4_blocks(codes[expert], scales[expert])
        for index, part in enumerate(stored):
            part[expert] = blocks[index::count]

    parts = [GgufWeight(part.flatten(0, 1), "MXFP4", blocks_per_row * _BLOCK, dtype) for part in stored]
    return ExpertWeight(parts, ExpertLayout(experts, is_interleaved=count == 2, is_transposed=True))
