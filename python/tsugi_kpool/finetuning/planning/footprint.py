"""Estimate the memory and the disk space of a run without its weights. ``benches needs`` checks them."""

import os
from typing import NamedTuple

import numpy as np
import torch

from ... import ops
from ..folder import stored_settings
from ..models.checkpoint import bytes_to_download
from ..models.memory import free_bytes_for, max_pass_tokens, reserved_bytes
from ..models.model import dtype_for
from ..models.shape import Shape
from .plan import Plan
from .steps import batch_size

#: Python with its libraries and the kernels' buffers, and what it takes without a model.
_PROCESS, _LEAST_PROCESS = 1.0e9, 0.4e9
#: What the driver and cuBLAS take of a GPU.
_CONTEXT = 0.4e9
#: A GGUF model is decoded only if a pass of so many tokens still fits.
_ROOMY_TOKENS = 2048
#: Bytes per weight, with its scales.
_NF4, _Q8_0 = 0.516, 1.0625
#: Bytes per trained parameter: itself, its gradient, Adam's moments and two earlier values.
_TRAINED = 24
#: On the disk: itself, and with Adam's moments in two checkpoints and in the one that is being written.
_SAVED = 4 + 3 * 12
#: What the backward pass keeps, relative to the outputs of the linear layers, with and without the kernels.
_KEPT, _KEPT_BY_PYTHON = 1.5, 2.5


class Memory(NamedTuple):
    #: The peak in bytes if there is room, and the least without which the run cannot start.
    usual: float
    least: float
    #: The free memory in which ``MemoryPlan`` has its reserves, and room for the longest example.
    planned: float


class Disk(NamedTuple):
    download: float
    adapter: float
    merged: float


def memory_of(plan: Plan, shape: Shape, device: torch.device) -> Memory:
    config, dtype = plan.config, dtype_for(plan.source, plan.config, device)
    weights = _weight_bytes(plan, shape, dtype, device)
    fixed = weights + _TRAINED * _trained_parameters(plan, shape)
    plain, checkpointed, offloaded = _bytes_per_token(plan, shape, dtype)

    most = config.micro_batch_tokens or max_pass_tokens(device)
    tokens = max(min(step_tokens(plan), most), plan.data.longest)
    usual = _PROCESS + fixed + tokens * (checkpointed if config.gradient_checkpointing else plain)

    longest = min(plan.data.longest, plan.given.max_length)  # a default length shrinks to fit
    if device.type == "cpu":
        least = fixed + _LEAST_PROCESS + longest * checkpointed
        return Memory(usual, least, least)

    activations = longest * (offloaded if device.type == "cuda" else checkpointed)
    decoded_head = shape.head * dtype.itemsize if plan.source.gguf else 0
    planned = weights + _beside_weights(plan, shape, device, activations + decoded_head)
    context = 0 if stored_settings(config) else _CONTEXT  # which must not stop a run that has fitted before
    return Memory(usual, fixed + context, planned)


def room_for_training(plan: Plan, shape: Shape, device: torch.device) -> float:
    """Return what must stay free beside weights that could also be smaller. The activations count twice, to be safe."""
    _, checkpointed, _ = _bytes_per_token(plan, shape, dtype_for(plan.source, plan.config, device))
    tokens = max(plan.data.longest, plan.config.micro_batch_tokens or _ROOMY_TOKENS)
    return _beside_weights(plan, shape, device, 2 * tokens * checkpointed)


def _bytes_per_token(plan: Plan, shape: Shape, dtype: torch.dtype) -> tuple[float, float, float]:
    """Return the activations without gradient checkpointing, with it, and with its checkpoints on the host."""
    plain = (_KEPT if ops.available() else _KEPT_BY_PYTHON) * shape.outputs * dtype.itemsize
    layer, checkpoint = 2 * plain / shape.layers, plan.source.width * dtype.itemsize
    return plain, layer + shape.layers * checkpoint, layer + checkpoint


def _beside_weights(plan: Plan, shape: Shape, device: torch.device, of_a_pass: float) -> float:
    trained, vocabulary = _trained_parameters(plan, shape), plan.source.config.get_text_config().vocab_size
    reserved = reserved_bytes(trained, vocabulary, plan.data.longest, device)
    return torch.float32.itemsize * trained + free_bytes_for(reserved + of_a_pass)


def disk_of(plan: Plan, shape: Shape) -> Disk:
    config = plan.config
    itemsize = (_stored_dtype(plan) or torch.bfloat16).itemsize
    adapter = _SAVED * _trained_parameters(plan, shape)
    if stored := plan.source.gguf:
        sizes = {"q8_0": _Q8_0 * shape.total, "16bit": 2.0 * shape.total}
        return Disk(0, adapter, config.merge * sizes.get(config.gguf or "", stored.file.size))

    gguf = {"none": 0.0, "q8_0": _Q8_0}.get("none" if plan.source.is_encoder else config.gguf or "", 2.0)
    merged = shape.total * (itemsize + gguf) if config.merge else 0.0
    return Disk(bytes_to_download(plan.source.base), adapter, merged)


def step_tokens(plan: Plan) -> float:
    """Return the mean tokens of a step, counting once what all rows begin with."""
    train, config = plan.data.train, plan.config
    sample = [train[index].ids.tolist() for index in np.linspace(0, len(train) - 1, 16, dtype=int)]
    shared = min(len(os.path.commonprefix(sample)), int(train.lengths.min()))
    rows = min(batch_size(config), len(train)) * (1 + (config.replay or 0))
    return shared + rows * (float(train.lengths.mean()) - shared)


def _weight_bytes(plan: Plan, shape: Shape, dtype: torch.dtype, device: torch.device) -> float:
    """Weights that need no conversion are mapped from their file, and take memory only if they are read."""
    if plan.source.gguf:
        return plan.source.gguf.weights.nbytes(dtype)

    size = _stored_weight_size(plan) or (_NF4 if plan.config.load_in_4bit else dtype.itemsize)
    is_mapped = device.type == "cpu" and _stored_dtype(plan) in (dtype, None)
    counted = shape.total - shape.unread if is_mapped else shape.total
    quantized = min(shape.quantizable, counted)
    if plan.source.quantization.get("quant_method", "bitsandbytes") != "bitsandbytes":  # which may include the experts
        quantized = shape.total - shape.unread - shape.head
    return size * quantized + dtype.itemsize * (counted - quantized)


def _stored_dtype(plan: Plan) -> torch.dtype | None:
    """Older configs do not tell."""
    config = plan.source.config
    return config.dtype or config.get_text_config().dtype


def _stored_weight_size(plan: Plan) -> float | None:
    """Return the bytes per weight of a quantized checkpoint."""
    settings = plan.source.quantization
    if not settings:
        return None
    has_bytes = settings.get("load_in_8bit") or settings.get("bits") == 8 or settings.get("quant_method") == "fp8"
    return 1.0 if has_bytes else _NF4


def _trained_parameters(plan: Plan, shape: Shape) -> int:
    names = tuple(",".join(plan.config.lora_target_modules).split(","))
    adapted = (each for each in shape.matrices if "all-linear" in names or each.name.endswith(names))
    return plan.config.lora_r * sum(each.inputs + each.outputs for each in adapted)
