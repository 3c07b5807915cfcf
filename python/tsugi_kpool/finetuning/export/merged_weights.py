"""Add an adapter to its base model's checkpoint, one tensor at a time, under the checkpoint's own names."""

import functools
import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch
from peft import load_peft_weights
from peft.tuners.lora import Linear, LoraLayer
from safetensors.torch import save_file
from torch import Tensor, nn
from transformers.core_model_loading import revert_weight_conversion

from ..errors import FinetuneError, loading
from ..models.checkpoint import Checkpoint
from ..models.model import load_adapter, model_class
from ..models.source import ModelSource
from ..progress import advance

_SHARD_BYTES = 2**30
#: The values that are merged at once, so that they stay in the cache.
_CHUNK = 2**18
#: Old checkpoints of GPT-2 store its causal masks. transformers ignores them, but llama.cpp's converter fails on them.
_STORED_MASKS = (".attn.bias", ".attn.masked_bias")


def base_checkpoint(source: ModelSource, dtype: torch.dtype | None) -> Checkpoint:
    with loading(source.base):
        return Checkpoint(source.base, dtype or source.config.dtype or torch.bfloat16)


def _replace(value: Tensor, keys: list[str]) -> dict[str, Tensor]:
    return dict.fromkeys(keys, value)


class Merger:
    """Writes the merged weights of ``source``, in ``dtype`` or else each in the dtype that it has."""

    def __init__(self, source: ModelSource, adapter: str, dtype: torch.dtype | None):
        self._dtype, cls = dtype, model_class(source)
        with loading(source.base), torch.device("meta"):
            self.checkpoint = base_checkpoint(source, dtype)
            build = functools.partial(getattr(cls, "from_config", cls), source.config)
            self._base = build(trust_remote_code=source.trust_remote_code) if "Auto" in cls.__name__ else build()
        head, embedding = self._base.get_output_embeddings(), self._base.get_input_embeddings()
        paths = {module: name for name, module in self._base.named_modules()}
        tied = [f"{paths[module]}.weight" for module in (head, embedding) if head and head.weight is embedding.weight]
        for module in paths:  # PEFT would move the adapter to the meta device too, so stand in with a single zero
            for name, empty in list(module.named_parameters(recurse=False)):
                setattr(module, name, nn.Parameter(torch.zeros(()).expand(empty.shape), requires_grad=False))
        #: For each tensor that changes, a function from the stored tensors of its layer to their new values.
        self._updates: dict[str, Callable[[], dict[str, Tensor]]] = {}
        model, stored = load_adapter(self._base, adapter, low_cpu_mem_usage=True), load_peft_weights(adapter, "cpu")
        layers = [layer for layer in model.modules() if isinstance(layer, LoraLayer)]
        targets = {f"{paths[x.get_base_layer()]}.{getattr(x, 'parameter_name', 'weight')}": x for x in layers}
        whole = {re.sub(r"^base_model\.model\.|\.base_layer", "", k): v for k, v in stored.items() if "lora_" not in k}
        if any("trainable_tokens" in key or (".lora_B" in key and key.endswith("bias")) for key in stored):
            raise FinetuneError(f"{adapter} has trainable tokens or LoRA biases. Merge it with PEFT's merge_and_unload")
        #: Whether the output layer has to become a copy of the embedding, because the adapter changes one of them.
        self.unties = any(name in targets or name in whole for name in tied)
        if self.unties:
            shared = next(key for name in tied[::-1] for key in self._find(name, embedding.weight.shape))
            for name in tied:
                if not self._find(name, embedding.weight.shape):
                    self.checkpoint.keys[next(iter(self._stored(name, embedding.weight)))] = shared
        for name, value in whole.items():  # modules_to_save, biases and saved embeddings
            if name not in targets:
                self._add(name, value.shape, functools.partial(_replace, value))
        for name, layer in targets.items():
            shape = getattr(layer.get_base_layer(), name.rpartition(".")[2]).shape
            self._add(name, shape, functools.partial(self._merge, name, layer))
            self._check_dtypes(self._find(name, shape))
        self._errors = self._updated = 0.0

    @property
    def rounding(self) -> float:
        """The norm of the rounding error, relative to that of the adapter's update."""
        return (self._errors / self._updated) ** 0.5 if self._updated else 0.0

    def _stored(self, name: str, tensor: Tensor) -> dict[str, Tensor]:
        """Return a parameter as ``save_pretrained`` would store it: renamed, and with experts taken apart."""
        return revert_weight_conversion(self._base, {name: tensor})

    def _find(self, name: str, shape: torch.Size) -> list[str]:
        """Return the checkpoint's keys of a parameter, in the order of :meth:`_stored`."""
        if name in self.checkpoint.keys:
            return [name]

        prefix = f"{self._base.base_model_prefix}."
        for keys in ([name], [*self._stored(name, torch.empty(shape, device="meta"))]):
            for new in (prefix, "", f"{prefix}language_model."):  # as saved by a backbone or by a multimodal class
                renamed = [new + key.removeprefix(prefix) if key.startswith(prefix) else key for key in keys]
                if all(key in self.checkpoint.keys for key in renamed):
                    return renamed
        return []

    def _add(self, name: str, shape: torch.Size, update: Callable[[list[str]], dict[str, Tensor]]) -> None:
        if not (keys := self._find(name, shape)):
            raise FinetuneError(f"the checkpoint has no weight {name} to merge into. Use PEFT's merge_and_unload")
        self._updates |= dict.fromkeys(keys, lambda: update(keys))

    def _check_dtypes(self, keys: list[str]) -> None:
        for key in keys:
            dtype = self.checkpoint.stored(key).dtype
            if not dtype.is_floating_point or dtype.itemsize < 2:
                raise FinetuneError(
                    f"{key} is quantized in a format that cannot be merged. Merge into the 16-bit model"
                )

    def _is_plain(self, name: str, layer: LoraLayer, weights: list[Tensor]) -> bool:
        """Return whether this is plain LoRA, on a weight that the checkpoint stores as the model has it."""
        if type(layer) is not Linear or layer.lora_variant or layer.fan_in_fan_out or len(weights) > 1:
            return False
        empty = torch.empty(layer.out_features, layer.in_features, device="meta")
        return weights[0].shape == empty.shape and all(each is empty for each in self._stored(name, empty).values())

    @torch.no_grad()
    def _merge_plain(self, layer: Linear, weight: Tensor) -> Tensor:
        down, up = (factor["default"].weight.float() for factor in (layer.lora_A, layer.lora_B))
        merged = weight.to(self._dtype or weight.dtype)
        size = max(_CHUNK // weight.shape[1], 1)
        for out, rows, of_up in zip(merged.split(size), weight.split(size), up.split(size)):
            out.copy_(self._rounded_sum(rows, (of_up @ down).mul_(layer.scaling["default"])))
        return merged

    def _rounded_sum(self, weight: Tensor, update: Tensor) -> Tensor:
        wide = weight.to(torch.promote_types(weight.dtype, torch.float32))
        rounded = (wide + update).to(self._dtype or weight.dtype)
        self._updated += update.norm().item() ** 2
        self._errors += rounded.float().sub(wide).sub_(update).norm().item() ** 2
        return rounded

    def _merge(self, name: str, layer: Any, keys: list[str]) -> dict[str, Tensor]:
        """Let PEFT merge one layer in float32. Only DoRA needs the weight; otherwise zeros yield the update itself."""
        module, attribute = layer.get_base_layer(), name.rpartition(".")[2]
        empty, is_dora = getattr(module, attribute), any(layer.use_dora.values())
        weights = {key: self.checkpoint[key] for key in keys}
        if self._is_plain(name, layer, [*weights.values()]):
            return {keys[0]: self._merge_plain(layer, weights[keys[0]])}

        start = weights[keys[0]].to(torch.float32, copy=True) if is_dora else torch.zeros(empty.shape)
        setattr(module, attribute, nn.Parameter(start, requires_grad=False))
        layer.float().merge()
        result = getattr(module, attribute).data
        setattr(module, attribute, empty)
        parts = list(self._stored(name, result).values())
        is_as_in_memory = len(keys) == 1 and (len(parts) > 1 or parts[0].shape != weights[keys[0]].shape)
        for key, part in zip(keys, [result] if is_as_in_memory else parts, strict=True):
            weights[key] = self._rounded_sum(weights[key], part - weights[key] if is_dora else part)
        return weights

    def _tensors(self) -> Iterator[tuple[str, Tensor]]:
        is_gpt2 = self._base.config.model_type == "gpt2"
        done = {key for key in self.checkpoint.keys if is_gpt2 and key.endswith(_STORED_MASKS)}
        for key in (key for key in self.checkpoint.keys if key not in done):
            tensors = self._updates[key]() if key in self._updates else {key: self.checkpoint[key]}
            done.update(tensors)
            advance(len(tensors), "tensors")
            for name, tensor in tensors.items():
                is_cast = self._dtype and tensor.is_floating_point() and tensor.itemsize > 1
                yield name, (tensor.to(self._dtype) if is_cast else tensor).contiguous()

    def write(self, folder: Path) -> None:
        shards: list[list[str]] = []
        pending, total = dict[str, Tensor](), 0

        def flush() -> None:
            save_file(pending, folder / f"{len(shards)}", {"format": "pt"})
            shards.append(list(pending))
            pending.clear()

        for name, tensor in self._tensors():
            if pending and sum(each.nbytes for each in pending.values()) + tensor.nbytes > _SHARD_BYTES:
                flush()
            pending[name], total = tensor, total + tensor.nbytes
        flush()
        files = [f"model-{n + 1:05}-of-{len(shards):05}.safetensors" for n in range(len(shards))]
        for number, file in enumerate(files):
            (folder / f"{number}").rename(folder / (file if len(files) > 1 else "model.safetensors"))
        if len(files) > 1:
            weight_map = {key: file for file, keys in zip(files, shards) for key in keys}
            index = {"metadata": {"total_size": total}, "weight_map": weight_map}
            (folder / "model.safetensors.index.json").write_text(json.dumps(index, indent=2), encoding="utf-8")
