"""Sample the files of a base model, and check that they are those on which an adapter was trained.

The samples come from the files, so they do not depend on ``--dtype`` or ``--load-in-4bit``, and a merge needs no model.
"""

import os
import re
from collections.abc import Iterator

import torch

from ...comm.base_model import sampled_row
from ...comm.base_record import FLOAT, LENGTH, QUANTIZED, RECORD, BaseRecord, Sample, base_difference
from ...util.warn import warn_user
from ..errors import FinetuneError, loading
from .base_location import Recorded
from .checkpoint import Checkpoint
from .files import local_folder, weight_files
from .source import ModelSource

#: A checkpoint may have thousands of experts, for which the first of each layer stands.
_OTHER_EXPERT = re.compile(r"experts\.[1-9]")
#: The models whose layers are ``Conv1D``, and the weights that those store transposed.
_WITH_CONV1D, _CONV1D = ("gpt2", "openai-gpt"), re.compile(r"\.c_(attn|fc|proj)\.weight")


def record_base(source: ModelSource) -> BaseRecord:
    """Describe the base as it is now. Nothing is downloaded, so a model whose weights are absent has no samples."""
    with loading(source.base):
        if source.gguf:
            return BaseRecord(dict(source.gguf.weights.samples()), source.base_name, source.gguf.revision)

        folder = local_folder(source.base)
        if folder is None or not weight_files(str(folder)):
            return BaseRecord({}, source.base_name)
        samples = _samples(Checkpoint(str(folder), torch.float32), source.config.model_type in _WITH_CONV1D)
        return BaseRecord(dict(samples), source.base_name, "" if os.path.isdir(source.base_name) else folder.name)


def _samples(checkpoint: Checkpoint, has_conv1d: bool) -> Iterator[tuple[str, Sample]]:
    with checkpoint.rows() as reader:
        for key in checkpoint.keys:
            shape = reader.shape(key)
            if len(shape) < 2 or 0 in shape or _OTHER_EXPERT.search(key):
                continue

            is_transposed = has_conv1d and len(shape) == 2 and bool(_CONV1D.search(key))
            rows = shape[is_transposed and not reader.is_quantized(key)]
            values = reader.start_of_row(key, sampled_row(rows), LENGTH, is_transposed)
            if values is not None:
                yield key, Sample.of(QUANTIZED if reader.is_quantized(key) else FLOAT, rows, values)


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
