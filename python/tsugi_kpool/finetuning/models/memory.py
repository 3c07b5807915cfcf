"""Choose the tokens per forward pass and gradient checkpointing from the device's free memory."""

import inspect
import os
import weakref
from typing import Any, NamedTuple

import psutil
import torch
from peft import PeftModel
from torch import Tensor

from ...backend.frozen import read_ahead
from ...backend.frozen.stored_weight import is_stored
from ...backend.rewrites.head.chunks import chunk_rows
from ...comm.base_model import was_decoded
from ...util import system
from ..config import FinetuneConfig
from . import passes
from .batches import Collator
from .limits import free_host_memory, total_host_memory
from .placement import devices_of, free_bytes_on
from .shape import sparsity_of

#: Bytes per trained parameter for its gradient, Adam's moments, two earlier weights and the buffers of a sync.
_PER_PARAMETER = 28
#: The share of the free memory that is planned. The rest is for temporary tensors and fragmentation.
_PLANNED = 0.85


def max_pass_tokens(device: torch.device, sparsity: float) -> int:
    return passes.most_tokens(sparsity) if device.type == "cpu" else passes.MAX_TOKENS


def reserved_bytes(trained: int, vocabulary: int, longest: int, device: torch.device) -> int:
    """Return what the optimizer of so many trained parameters and the loss take, whatever the size of a pass."""
    return _PER_PARAMETER * trained + 14 * vocabulary * min(chunk_rows(vocabulary, device), longest * 8)


def free_bytes_for(planned: float) -> float:
    """Return the free memory in which :class:`MemoryPlan` finds room for these bytes."""
    return planned / _PLANNED


class MemoryPlan:
    """Sets the size of a collator's passes and the model's checkpointing, and reduces them if they do not fit after all."""

    def __init__(self, collator: Collator, config: FinetuneConfig, longest: int, step_tokens: float):
        model, self._collator, self._config, self._longest = collator.model, collator, config, longest
        device, sparsity = model.device, collator.sparsity
        needed = max(longest, config.micro_batch_tokens or 0)
        capacity = _capacity(model, longest, needed)
        self.free, saved, fitting = capacity.free, capacity.saved_per_token, capacity.plain
        self._most = max(capacity.checkpointed, capacity.offloaded)
        self.is_checkpointed = self.is_offloaded = False

        is_cpu = device.type == "cpu"
        may_gain = is_cpu and not config.micro_batch_tokens
        gains = may_gain and passes.gains_by_checkpointing(step_tokens, fitting, capacity.checkpointed, sparsity)
        if (config.gradient_checkpointing or fitting < needed or gains) and self._checkpoint():
            fitting = max(capacity.checkpointed, passes.least_tokens(sparsity) if is_cpu else 0)
        if fitting < needed and self._offload():
            fitting = capacity.offloaded
        tokens = min(passes.rounded_down(fitting), max_pass_tokens(device, sparsity))
        collator.max_tokens = config.micro_batch_tokens or tokens
        usual = longest if sparsity == 1 else max(longest, min(step_tokens, collator.max_tokens))
        if is_cpu and saved * usual > 2**30:
            system.map_large_allocations()

    def __str__(self) -> str:
        checkpointing = ", with --gradient-checkpointing" * self.is_checkpointed
        offloading = ", offloaded to the CPU" * self.is_offloaded
        return f"{self._collator.max_tokens:,} tokens per pass{checkpointing}{offloading}"

    def _checkpoint(self) -> bool:
        """Turn checkpointing on, and return whether that has changed anything."""
        model, before = self._collator.model, self.is_checkpointed
        if model.supports_gradient_checkpointing and not before:
            model.gradient_checkpointing_enable({"use_reentrant": False})
            self.is_checkpointed = True
        return self.is_checkpointed != before

    def _offload(self) -> bool:
        """Keep the checkpointed inputs of the layers in the host's memory, and return whether that has changed anything."""
        model = self._collator.model
        if self.is_offloaded or not self.is_checkpointed or _offloadable_tokens(model) < self._longest:
            return False
        model.gradient_checkpointing_enable({"use_reentrant": False}, offload=True)
        self.is_offloaded = True
        return True

    def reduce(self, lengths: list[int]) -> bool:
        """After examples of these lengths have run out of memory, plan smaller passes. Return False if there are none."""
        tokens = min(self._collator.max_tokens, sum(lengths))
        if tokens > max(lengths):
            self._collator.max_tokens = max(tokens // 2, max(lengths))
            return True
        self._longest = max(lengths)
        return self._checkpoint() or self._offload()

    def remedy(self) -> str:
        """Say what would fit."""
        length = min(self._most, self._longest * 3 // 4) // 64 * 64
        model = self._collator.model
        is_quantized = self._config.load_in_4bit or any(map(is_stored, model.parameters())) or was_decoded(model)
        fixes = [f"--max-length {length}"] * bool(length) + ["--load-in-4bit"] * (not is_quantized)
        even = ", even with --gradient-checkpointing" * self.is_checkpointed
        return (
            f"An example of {self._longest:,} tokens does not fit{even}. Try {' or '.join([*fixes, 'a smaller model'])}"
        )


class _Capacity(NamedTuple):
    free: int
    saved_per_token: float
    #: The tokens that fit in a pass without gradient checkpointing, with it, and with its checkpoints on the host.
    plain: int
    checkpointed: int
    offloaded: int


def _capacity(model: Any, longest: int, needed: int) -> _Capacity:
    text, free = model.config.get_text_config(), free_memory(model)
    trained = sum(p.numel() for p in model.parameters() if p.requires_grad)
    fixed = reserved_bytes(trained, text.vocab_size, longest, model.device)
    head = getattr(model.get_output_embeddings(), "weight", None)
    if is_stored(head) and not head.is_cpu:  # which is decoded for the loss
        fixed += head.numel() * head.itemsize
    saved = saved_per_token(model, longest)

    # A checkpointed model keeps each layer's input, and one layer's activations with their gradients.
    inputs, layer = _input_bytes(model), 2 * saved / text.num_hidden_layers
    planned: float = free
    if evicting := _free_by_evicting(model):
        tokens = passes.evicting_tokens(sparsity_of(model.get_base_model()), needed, fits=free > 0)
        planned = max(free, min(evicting, free_bytes_for(fixed + (tokens + 1) * (saved + layer))))
        free = evicting if planned > free else free

    room = max(_PLANNED * planned - fixed, 0)
    offloaded = min(int(room / (inputs / text.num_hidden_layers + layer)), _offloadable_tokens(model))
    return _Capacity(free, saved, int(room / (saved + layer)), int(room / (inputs + layer)), offloaded)


def _free_by_evicting(model: PeftModel) -> int:
    """Return the free memory if only a few layers of a mapped file stay in it, or 0 if no file is mapped."""
    mapped = read_ahead.mapped_bytes(model)
    evictable = int(read_ahead.evictable_bytes(mapped, model.config.get_text_config().num_hidden_layers))
    if not evictable:
        return 0
    unmapped = sum(p.nbytes for p in model.parameters()) - mapped
    return max(_free_host_memory(unmapped) - (mapped - evictable), 0)


def _input_bytes(model: Any) -> int:
    """Return the bytes per token of all layers' inputs."""
    text = model.config.get_text_config()
    return text.num_hidden_layers * text.hidden_size * model.get_input_embeddings().weight.element_size()


def _offloadable_tokens(model: Any) -> int:
    """Return the tokens whose checkpoints fit in the host's memory, or 0 if they cannot be moved there."""
    enable = getattr(model, "activation_checkpointing_enable", model.gradient_checkpointing_enable)
    if model.device.type != "cuda" or "offload" not in inspect.signature(enable).parameters:
        return 0
    # torch rounds each pinned allocation up to a power of two.
    fitting = int(_PLANNED * _free_host_memory(0) / _input_bytes(model))
    return 2 ** (fitting.bit_length() - 1) if fitting > 0 else 0


def longest_example(model: Any) -> int:
    """Return the tokens of the longest example that can be trained in the free memory."""
    capacity = _capacity(model, passes.MAX_TOKENS, passes.MAX_TOKENS)
    return max(capacity.checkpointed, capacity.offloaded) if model.supports_gradient_checkpointing else capacity.plain


def free_memory(model: Any) -> int:
    """Return the bytes that this process can still allocate on the model's device."""
    device = model.device
    if device.type == "mps":
        unused = torch.mps.driver_allocated_memory() - torch.mps.current_allocated_memory()
        available = psutil.virtual_memory().available + unused  # the GPU shares it with other programs
        return min(torch.mps.recommended_max_memory() - torch.mps.current_allocated_memory(), available)
    if device.type != "cpu":
        devices = devices_of(model)  # which have similar parts of a model that is split
        return len(devices) * min(map(free_bytes_on, devices))
    return _free_host_memory(sum(p.nbytes for p in model.parameters()))


def _free_host_memory(weight_bytes: int) -> int:
    processes = int(os.environ.get("LOCAL_WORLD_SIZE", 1))
    # Weights that are mapped from their file count as available, and torch itself takes about 1 GiB.
    return max(min(free_host_memory() // processes, total_host_memory() // processes - weight_bytes - 2**30), 0)


def saved_per_token(model: Any, longest: int) -> float:
    """Measure the bytes per token that the decoder saves for the backward pass. The probe keeps none of them."""
    # On a GPU, only long passes drop the products of their MLPs.
    tokens, sizes = 64 if model.device.type == "cpu" else min(max(longest, 1024), passes.MAX_TOKENS), []
    text = model.config.get_text_config()
    positions = getattr(text, "max_position_embeddings", None) or 0
    tokens = min(tokens, positions - 2) if positions > 2 else tokens  # RoBERTa's positions start at 2
    weights = [*model.parameters(), *model.buffers()]
    weights += [stored for each in weights for stored in read_ahead.stored_tensors(each)]
    seen = weakref.WeakSet(each.untyped_storage() for each in weights)

    def count(tensor: Tensor) -> None:
        if (storage := tensor.untyped_storage()) not in seen:
            seen.add(storage)
            sizes.append(storage.nbytes())

    with torch.enable_grad(), torch.autograd.graph.saved_tensors_hooks(count, lambda _: torch.empty(0)):
        ids = torch.arange(tokens, device=model.device)[None] % min(text.vocab_size, 64)
        model.eval().get_base_model().base_model(input_ids=ids, use_cache=False)
    return max(sum(sizes), 1) / tokens
