"""Place a model on one device, or across the GPUs of this machine if it needs several."""

import os

import torch

from ..config import FinetuneConfig
from .checkpoint import Checkpoint
from .source import ModelSource

#: The share of a GPU's free memory that weights may take. Training needs the rest.
_WEIGHTS_SHARE = 0.8
#: The size of an NF4 model relative to 16 bits. Its embeddings are not quantized.
_NF4_SHARE = 0.35


def free_bytes_on(device: torch.device) -> int:
    """Return what this process can still allocate on a GPU."""
    backend = torch.get_device_module(device)
    (free, total), used = backend.mem_get_info(device), backend.memory_allocated(device)
    has_share = device.type == "cuda" and torch.cuda.is_initialized()  # setting a share initializes CUDA
    share = torch.cuda.get_per_process_memory_fraction(device) if has_share else 1.0
    return int(min(free + backend.memory_reserved(device), share * total)) - used


def devices_of(model: torch.nn.Module) -> list[torch.device]:
    return sorted({parameter.device for parameter in model.parameters()}, key=str)


def visible_gpus(device: torch.device) -> int:
    """Return the GPUs that this process may use. Under ``torchrun``, each has one."""
    if device.type != "cuda":
        return 0
    return 1 if int(os.environ.get("WORLD_SIZE", 1)) > 1 else torch.cuda.device_count()


def usable_gpus(source: ModelSource, device: torch.device) -> list[torch.device]:
    """Return the GPUs across which this model can be placed. An encoder and a GGUF model are never split."""
    if (gpus := visible_gpus(device)) > 1 and not (source.gguf or source.is_encoder):
        return [torch.device("cuda", index) for index in range(gpus)]
    return [torch.device(device.type, torch.get_device_module(device).current_device())]


def placement(
    source: ModelSource, options: FinetuneConfig, device: torch.device, dtype: torch.dtype
) -> dict[str, object]:
    """Return the arguments of ``from_pretrained`` that place the model."""
    gpus = visible_gpus(device)
    if gpus < 2 or _weight_bytes(source, options, dtype) <= _WEIGHTS_SHARE * free_bytes_on(device):
        return {"device_map": {"": device}}

    free = {index: free_bytes_on(torch.device("cuda", index)) for index in range(gpus)}
    return {"device_map": "balanced", "max_memory": free}


def _weight_bytes(source: ModelSource, options: FinetuneConfig, dtype: torch.dtype) -> float:
    checkpoint = Checkpoint(source.base, dtype)
    if hasattr(source.config, "quantization_config"):
        return checkpoint.file_bytes
    return _NF4_SHARE * checkpoint.nbytes(torch.float16) if options.load_in_4bit else checkpoint.nbytes(dtype)
