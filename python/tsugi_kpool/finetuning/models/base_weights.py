"""The weights of a base model, in a checkpoint or in GGUF: their files, size and samples, and how they are loaded.

The samples show whether they are those on which an adapter was trained. They come from the files, so they do not depend
on ``--dtype`` or ``--load-in-4bit``, and a merge needs no model.
"""

import contextlib
import os
import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
from transformers import BitsAndBytesConfig, PreTrainedModel

from ...backend.frozen.quantizer import fast_quantization
from ...base_record import FLOAT, LENGTH, QUANTIZED, RECORD, BaseRecord, Sample, base_difference
from ...comm.base_model import sampled_row
from ...data.rows.report import counted
from ...util.warn import warn_user
from ..config import FinetuneConfig
from ..errors import FinetuneError, loading
from ..open_file import OpenFile
from .base_location import Recorded
from .checkpoint import Checkpoint
from .files import local_folder, weight_files
from .hub_kernels import load_recurrent_kernels
from .mxfp4_experts import load_in_mxfp4, stays_in_mxfp4
from .nf4_experts import quantize_remaining_experts, quantizing_experts
from .placement import placement
from .source import ModelSource

if TYPE_CHECKING:
    from ..gguf.read.model import StoredModel

#: Bytes per weight, with its scales.
_NF4, _NF4_OF_EXPERTS, _MXFP4 = 0.516, 0.5625, 0.53125
#: A checkpoint may have thousands of experts, for which the first of each layer stands.
_OTHER_EXPERT = re.compile(r"experts\.[1-9]")
#: The models whose layers are ``Conv1D``, and the weights that those store transposed.
_WITH_CONV1D, _CONV1D = ("gpt2", "openai-gpt"), re.compile(r"\.c_(attn|fc|proj)\.weight")


@dataclass
class CheckpointWeights:
    source: ModelSource

    def files(self) -> Sequence[OpenFile]:
        """Return those that are on this machine."""
        folder = local_folder(self.source.base)
        return [OpenFile(path) for path in weight_files(str(folder))] if folder else []

    def record(self) -> BaseRecord:
        """Nothing is downloaded, so a model whose weights are absent has no samples."""
        name, folder = self.source.base_name, local_folder(self.source.base)
        if folder is None or not weight_files(str(folder)):
            return BaseRecord({}, name)
        samples = _samples(Checkpoint(str(folder), torch.float32), self.source.config.model_type in _WITH_CONV1D)
        return BaseRecord(dict(samples), name, "" if os.path.isdir(name) else folder.name)

    def nbytes(self, options: FinetuneConfig, device: torch.device, dtype: torch.dtype) -> float:
        """Estimate the memory of the loaded weights. Those that stay mapped from a file count only if they are read."""
        source, shape, settings = self.source, self.source.shape, self.source.quantization
        assert shape is not None
        if stays_in_mxfp4(source, device):
            return _MXFP4 * shape.experts + dtype.itemsize * (shape.total - shape.unread - shape.experts)

        if settings.get("load_in_8bit") or settings.get("bits") == 8 or settings.get("quant_method") == "fp8":
            size = 1.0
        else:
            size = _NF4 if settings or options.load_in_4bit else dtype.itemsize

        is_mapped = device.type == "cpu" and source.stored_dtype in (dtype, None)
        total = shape.total - shape.unread if is_mapped else shape.total
        quantized = min(shape.quantizable, total)
        if settings.get("quant_method", "bitsandbytes") != "bitsandbytes":  # which may include the experts
            quantized = shape.total - shape.unread - shape.head
        experts = shape.experts if self._quantizes_experts(options, device) else 0
        return size * quantized + _NF4_OF_EXPERTS * experts + dtype.itemsize * (total - quantized - experts)

    def load(
        self, cls: type[PreTrainedModel], options: FinetuneConfig, device: torch.device, dtype: torch.dtype
    ) -> PreTrainedModel:
        source = self.source
        with loading(source.base):
            if stays_in_mxfp4(source, device):
                model, found = load_in_mxfp4(source, dtype)
            else:
                model, found = self._from_pretrained(cls, options, device, dtype)
        check_weights(source.base, type(model).__name__, found)

        if self._quantizes_experts(options, device):
            quantize_remaining_experts(model, source.base)
        load_recurrent_kernels(model, device, options.trust_remote_code)
        return model.requires_grad_(False)  # the backend has its own kernels only for frozen weights

    def _quantizes_experts(self, options: FinetuneConfig, device: torch.device) -> bool:
        return options.load_in_4bit and device.type == "cpu" and self.source.quantizes_experts

    def _from_pretrained(
        self, cls: type[PreTrainedModel], options: FinetuneConfig, device: torch.device, dtype: torch.dtype
    ) -> tuple[PreTrainedModel, dict[str, object]]:
        source = self.source
        # Kernels from the Hub need the network, and would replace layers that the backend computes.
        arguments: dict[str, Any] = {"dtype": dtype, "use_kernels": False}
        if cls.__name__.startswith("Auto"):
            arguments["trust_remote_code"] = source.trust_remote_code
        with contextlib.ExitStack() as stack:
            arguments |= placement(source, options, device, dtype)
            if self._quantizes_experts(options, device):
                stack.enter_context(quantizing_experts())
            if options.load_in_4bit:
                stack.enter_context(fast_quantization())
                arguments["quantization_config"] = BitsAndBytesConfig(
                    load_in_4bit=True,
                    bnb_4bit_quant_type="nf4",
                    bnb_4bit_use_double_quant=True,
                    bnb_4bit_compute_dtype=dtype,
                )
            model, found = cls.from_pretrained(
                source.base, output_loading_info=True, ignore_mismatched_sizes=True, **arguments
            )
            if {"cpu", "disk"} & set(getattr(model, "hf_device_map", {}).values()) and device.type == "cuda":
                raise MemoryError  # accelerate offloads what the GPUs cannot hold
        return model, found


@dataclass
class GgufWeights:
    """Has the methods of :class:`CheckpointWeights`."""

    source: ModelSource
    stored: "StoredModel"

    def files(self) -> Sequence[OpenFile]:
        return self.stored.file.parts

    def record(self) -> BaseRecord:
        return BaseRecord(dict(self.stored.weights.samples()), self.source.base_name, self.stored.revision)

    def nbytes(self, options: FinetuneConfig, device: torch.device, dtype: torch.dtype) -> float:
        return self.stored.weights.nbytes(dtype)

    def load(
        self, cls: type[PreTrainedModel], options: FinetuneConfig, device: torch.device, dtype: torch.dtype
    ) -> PreTrainedModel:
        with loading(self.source.base):
            return self.stored.load(device, dtype)


def weights_of(source: ModelSource) -> CheckpointWeights | GgufWeights:
    return GgufWeights(source, source.gguf) if source.gguf else CheckpointWeights(source)


def check_weights(checkpoint: str, class_name: str, found: dict[str, Any]) -> None:
    """Raise if transformers had to initialize a weight, and warn about tensors that it did not load."""

    def describe(kind: str, keys: Collection[str]) -> str:
        return f"{counted(len(keys), kind + ' weight')}, such as {min(keys)}"

    missing = found["missing_keys"]
    misshapen = [key for key, *_ in found["mismatched_keys"]]
    unused = found["unexpected_keys"]

    if missing or misshapen:
        problems = {"missing": missing, "misshapen": misshapen, "unexpected": unused}
        listed = ", and ".join(describe(kind, keys) for kind, keys in problems.items() if keys)
        raise FinetuneError(
            f"the checkpoint of {checkpoint} does not fit {class_name}: it has {listed}. Save the "
            "whole model with save_pretrained, without wrappers such as torch.compile's or PEFT's"
        )
    if unused:  # for example attention masks that older versions of transformers saved, or a value head
        warn_user(f"the checkpoint has {describe('unused', unused)}, which {class_name} does not load")


def record_base(source: ModelSource) -> BaseRecord:
    """Describe the base as it is now."""
    with loading(source.base):
        return weights_of(source).record()


def _samples(checkpoint: Checkpoint, has_conv1d: bool) -> Iterator[tuple[str, Sample]]:
    for key in checkpoint.keys:
        shape = checkpoint.shape(key)
        if len(shape) < 2 or 0 in shape or _OTHER_EXPERT.search(key):
            continue

        is_quantized = checkpoint.is_quantized(key)
        is_transposed = has_conv1d and len(shape) == 2 and bool(_CONV1D.search(key))
        rows = shape[is_transposed and not is_quantized]
        values = checkpoint.start_of_row(key, sampled_row(rows), LENGTH, is_transposed)
        if values is not None:
            yield key, Sample.of(QUANTIZED if is_quantized else FLOAT, rows, values)


def _mismatch(source: ModelSource, recorded: Recorded, found: BaseRecord) -> str | None:
    with loading(str(recorded.folder)):
        difference = base_difference(recorded.record, found, recorded.folder)
    return difference and (
        f"the weights of {source.base} differ from those of the base model on which {recorded.folder} was trained: "
        f"{difference}. Pass --base with that model"
    )


def warn_of_other_base(source: ModelSource, found: BaseRecord | None = None) -> None:
    """Warn if ``source.adapter`` was trained on other weights than ``found``, which are by default those of now."""
    if source.adapter and source.recorded:
        if mismatch := _mismatch(source, source.recorded, found or record_base(source)):
            warn_user(mismatch)


def require_base_of_merge(source: ModelSource) -> None:
    if source.recorded and (mismatch := _mismatch(source, source.recorded, record_base(source))):
        raise FinetuneError(f"{mismatch}, or delete {source.recorded.folder / RECORD} to merge into these weights")


def require_base_of_run(source: ModelSource, checkpoint: Recorded | None, found: BaseRecord) -> None:
    if checkpoint and (mismatch := _mismatch(source, checkpoint, found)):
        raise FinetuneError(f"{mismatch}, or --overwrite to start again on these weights")
