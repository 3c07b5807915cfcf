"""Estimate the memory and the disk space of a run without its weights. ``benches needs`` checks them."""

from typing import NamedTuple

import torch

from ... import ops
from ...backend.frozen import read_ahead
from ..folder import stored_settings
from ..models import passes
from ..models.base_weights import weights_of
from ..models.checkpoint import bytes_to_download
from ..models.memory import free_bytes_for, max_pass_tokens, reserved_bytes
from ..models.model import dtype_for
from ..models.shape import Matrix, Shape
from .plan import Plan
from .steps import step_tokens

_CPU = torch.device("cpu")
#: Python with its libraries and the kernels' buffers, and what it takes without a model.
_PROCESS, _LEAST_PROCESS = 1.0e9, 0.4e9
#: What the driver and cuBLAS take of a GPU.
_CONTEXT = 0.4e9
#: A GGUF model is decoded only if a pass of so many tokens still fits.
_ROOMY_TOKENS = 2048
#: Bytes per weight, with its scales.
_Q8_0 = 1.0625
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


class Passes(NamedTuple):
    """How a step is expected to run on the CPU in the memory that is free."""

    tokens: float
    is_checkpointed: bool
    #: The bytes of a mapped file that a forward and backward pass reads from the disk.
    read: float


class Disk(NamedTuple):
    download: float
    adapter: float
    merged: float


def memory_of(plan: Plan, shape: Shape, device: torch.device) -> Memory:
    config, dtype = plan.config, dtype_for(plan.source, plan.config, device)
    weights = weights_of(plan.source).nbytes(config, device, dtype)
    fixed = weights + _TRAINED * _trained_parameters(plan, shape)
    plain, checkpointed, offloaded = _bytes_per_token(plan, shape, device)

    most = config.micro_batch_tokens or max_pass_tokens(device, shape.sparsity)
    tokens = _pass_tokens(plan, most)
    usual = _PROCESS + fixed + tokens * (checkpointed if config.gradient_checkpointing else plain)

    longest = min(plan.data.longest, plan.given.max_length)  # a default length shrinks to fit
    if device.type == "cpu":
        least = fixed - _evictable_bytes(plan, shape, dtype) + _LEAST_PROCESS + longest * checkpointed
        return Memory(usual, least, least)

    activations = longest * (offloaded if device.type == "cuda" else checkpointed)
    decoded_head = shape.head * dtype.itemsize if plan.source.gguf else 0
    planned = weights + _beside_weights(plan, shape, device, activations + decoded_head)
    context = 0 if stored_settings(config) else _CONTEXT  # which must not stop a run that has fitted before
    return Memory(usual, fixed + context, planned)


def passes_of(plan: Plan, shape: Shape, free: float) -> Passes:
    """Foresee the choice of ``MemoryPlan``."""
    config, dtype, sparsity = plan.config, dtype_for(plan.source, plan.config, _CPU), shape.sparsity
    plain, checkpointed, _ = _bytes_per_token(plan, shape, _CPU)
    evictable, needed = _evictable_bytes(plan, shape, dtype), max(plan.data.longest, config.micro_batch_tokens or 0)
    beside = free - _PROCESS - weights_of(plan.source).nbytes(plan.config, _CPU, dtype)

    wanted = _beside_weights(plan, shape, _CPU, (passes.evicting_tokens(sparsity, needed, beside > 0) + 1) * plain)
    planned = max(beside, min(beside + evictable, wanted))
    room = (planned - _beside_weights(plan, shape, _CPU, 0)) / free_bytes_for(1)
    fitting, step = room / plain, step_tokens(config, plan.data)

    gains = not config.micro_batch_tokens and passes.gains_by_checkpointing(
        step, fitting, room / checkpointed, sparsity
    )
    is_checkpointed = config.gradient_checkpointing or fitting < needed or gains
    if is_checkpointed:
        fitting = max(room / checkpointed, passes.least_tokens(sparsity))
    most = config.micro_batch_tokens or min(passes.rounded_down(fitting), passes.most_tokens(sparsity))
    tokens = _pass_tokens(plan, most)

    # The forward pass reads what was missing at its start, and the backward pass also what activations have evicted.
    missing = _TRAINED * _trained_parameters(plan, shape) - beside
    activations = tokens * (checkpointed if is_checkpointed else plain)
    read = sum(min(max(each, 0), evictable) for each in (missing, missing + activations))
    return Passes(tokens, is_checkpointed, read)


def _pass_tokens(plan: Plan, most: int) -> float:
    return max(min(step_tokens(plan.config, plan.data), most), plan.data.longest)


def _evictable_bytes(plan: Plan, shape: Shape, dtype: torch.dtype) -> float:
    """Return the weights that may leave the memory, because a GGUF file has them as they are used."""
    if not plan.source.gguf:
        return 0
    from ..gguf.read.values import FLOATS  # which may need the gguf package

    def is_mapped(name: str, format: str) -> bool:
        if format in FLOATS:
            return "_exps." in name and FLOATS[format] is dtype
        return ".attn_q." not in name and ".attn_k." not in name  # whose rows some families reorder

    tensors = plan.source.gguf.file.tensors.items()
    mapped = sum(each.nbytes for name, each in tensors if is_mapped(name, each.format))
    return read_ahead.evictable_bytes(mapped, shape.layers)


def room_for_training(plan: Plan, shape: Shape, device: torch.device) -> float:
    """Return what must stay free beside weights that could also be smaller. The activations count twice, to be safe."""
    _, checkpointed, _ = _bytes_per_token(plan, shape, device)
    tokens = max(plan.data.longest, plan.config.micro_batch_tokens or _ROOMY_TOKENS)
    return _beside_weights(plan, shape, device, 2 * tokens * checkpointed)


def _bytes_per_token(plan: Plan, shape: Shape, device: torch.device) -> tuple[float, float, float]:
    """Return the activations without gradient checkpointing, with it, and with its checkpoints on the host."""
    dtype = dtype_for(plan.source, plan.config, device)
    has_operator = ops.available() and device.type == "cpu"
    kept = _KEPT if ops.available() else _KEPT_BY_PYTHON
    plain = 0.0
    for each in shape.matrices:
        factor = kept
        if each.is_of_experts:  # their operator keeps only the results of the gate and up projections
            factor = float(not each.name.endswith("down_proj")) if has_operator else _KEPT_BY_PYTHON
        plain += factor * each.outputs * each.active * dtype.itemsize
    layer, checkpoint = 2 * plain / shape.layers, plan.source.width * dtype.itemsize
    return plain, layer + shape.layers * checkpoint, layer + checkpoint


def _beside_weights(plan: Plan, shape: Shape, device: torch.device, of_a_pass: float) -> float:
    trained, vocabulary = _trained_parameters(plan, shape), plan.source.config.get_text_config().vocab_size
    reserved = reserved_bytes(trained, vocabulary, plan.data.longest, device)
    return torch.float32.itemsize * trained + free_bytes_for(reserved + of_a_pass)


def disk_of(plan: Plan, shape: Shape) -> Disk:
    config = plan.config
    itemsize = (plan.source.stored_dtype or torch.bfloat16).itemsize
    adapter = _SAVED * _trained_parameters(plan, shape)
    if stored := plan.source.gguf:
        sizes = {"q8_0": _Q8_0 * shape.total, "16bit": 2.0 * shape.total}
        return Disk(0, adapter, config.merge * sizes.get(config.gguf or "", stored.file.size))

    gguf = {"none": 0.0, "q8_0": _Q8_0}.get("none" if plan.source.is_encoder else config.gguf or "", 2.0)
    merged = shape.total * (itemsize + gguf) if config.merge else 0.0
    return Disk(bytes_to_download(plan.source.base), adapter, merged)


def _trained_parameters(plan: Plan, shape: Shape) -> int:
    names = tuple(",".join(plan.config.lora_target_modules).split(","))
    adapted = [each for each in shape.matrices if _is_adapted(plan, shape, each, names)]
    return sum(_rank(plan, shape, each) * (each.inputs + each.outputs) * each.stored for each in adapted)


def _is_adapted(plan: Plan, shape: Shape, matrix: Matrix, names: tuple[str, ...]) -> bool:
    if not matrix.is_of_experts:
        return "all-linear" in names or matrix.name.endswith(names)
    if plan.config.lora_dropout or plan.config.use_dora:
        return False

    is_usual = "all-linear" in names and shape.adapts_experts and not plan.source.gguf
    spellings = (matrix.name.replace("gate_up", each) for each in ("gate_up", "gate", "up"))
    return is_usual or "experts" in names or any(each.endswith(names) for each in spellings)


def _rank(plan: Plan, shape: Shape, matrix: Matrix) -> int:
    is_doubled = matrix.is_of_experts and shape.adapts_experts and matrix.name.endswith("gate_up_proj")
    return plan.config.lora_r * (2 if is_doubled else 1)
