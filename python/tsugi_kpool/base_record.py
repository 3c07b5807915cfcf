"""The record of a base model's weights beside an adapter, and the comparison of two such records.

A record has the samples that ranks compare (``base_model.py``), but longer ones. It has no sketches, which take a pass
over all weights. Another quantization changes a weight by up to 10%, and a merged adapter by about 1%, so no
tolerance can separate the two. Three properties of rounding do:

* It changes a float by a fraction of its own size, and never reverses the order of two values in a block.
* With the same scales, it gives the same codes.
* Its errors do not correlate with the adapter's update.

The comparison has these limits:

- It misses a change of only norms, biases or a few rows.
- It can miss a very small update that was merged and then stored in a different quantization. On SmolLM2-135M-Instruct,
  an update of 1.4% of the weights (40 steps) was noticed in all 40 tested pairs of formats, and one of 0.03% (5 steps)
  in 24.
- A Q4_0 file that was requantized from Q8_0 differs from a directly quantized one as a merge would, and is reported.
"""

import base64
import json
import math
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from safetensors import safe_open
from torch import Tensor, nn

from .comm.base_model import BLOCK, BaseModel, frozen_matrices, sampled_row, samples_differ

#: The file beside ``adapter_config.json``. PEFT ignores it, but would warn about a new key of its config.
RECORD = "base_weights.json"
#: The formats of a sample, besides the names of GGUF's block formats.
FLOAT, QUANTIZED = "float", "quantized"
#: The values per matrix.
LENGTH = 512
#: The values of ``init_lora_weights`` that leave the base model as it is.
PLAIN_STARTS = (True, False, "gaussian", "eva", "orthogonal")

#: GGUF's formats that round several values together, and may therefore reverse their order.
_LATTICES = ("IQ1", "IQ2", "IQ3")
#: The standard errors by which a fitted update must differ from 0. Chance exceeds them once in 3 million comparisons.
_SIGNIFICANCE = 5.0
#: Parts of a name that differ between a checkpoint, its model classes and their wrappers.
_CONTAINERS = re.compile(r"\b(model|language_model|base_model|base_layer|module|_orig_mod|_\w+_wrapped_module)\.")
#: A model in memory may have resized or rearranged these weights, or holds them for an adapter.
_UNLIKE_CHECKPOINT = re.compile(r"emb|wte|lm_head|experts|lora_|modules_to_save")


class Sample(NamedTuple):
    """The first values of one row of a matrix, which ``sampled_row`` selects."""

    format: str
    #: The number of rows, or 0 if it is unknown.
    rows: int
    values: np.ndarray

    @classmethod
    def of(cls, format: str, rows: int, values: Tensor) -> "Sample":
        return cls(format, rows, values.detach().float().cpu().half().nan_to_num().numpy())


@dataclass(frozen=True)
class BaseRecord:
    """Identifies the weights on which an adapter was trained."""

    samples: Mapping[str, Sample]
    #: The adapter's ``base_model_name_or_path``, and the Hub's commit or Ollama's blob that this name meant.
    name: str = ""
    revision: str = ""

    @classmethod
    def of_model(cls, model: nn.Module) -> "BaseRecord":
        """Sample the frozen weights of a model in memory."""
        samples = {}
        for name, matrix, is_quantized in frozen_matrices(model, _UNLIKE_CHECKPOINT):
            values = matrix[sampled_row(len(matrix))][:LENGTH]
            samples[name] = Sample.of(QUANTIZED if is_quantized else FLOAT, len(matrix), values)
        return cls(samples)

    @classmethod
    def of_description(cls, description: BaseModel) -> "BaseRecord":
        """Convert the description by which ranks and workers compare their models."""
        samples = {}
        for format, of_format in ((FLOAT, description["base"]), (QUANTIZED, description["quantized"])):
            for name, values in of_format.items():
                if not _UNLIKE_CHECKPOINT.search(name):
                    samples[name] = Sample.of(format, 0, torch.tensor(values))
        return cls(samples)

    @classmethod
    def read(cls, file: Path) -> "BaseRecord":
        """Raise ValueError if the file is damaged."""
        try:
            stored = json.loads(file.read_bytes())
            samples = {
                name: Sample(str(format), int(rows), np.frombuffer(base64.b64decode(values), "<f2"))
                for name, (format, rows, values) in stored["samples"].items()
            }
            return cls(samples, str(stored["name"]), str(stored["revision"]))
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise ValueError(
                f"{file} is damaged ({error!r:.100}). Copy it again, or delete it to use the adapter unchecked"
            ) from error

    def to_json(self) -> str:
        samples = {
            name: [each.format, each.rows, base64.b64encode(each.values.astype("<f2").tobytes()).decode()]
            for name, each in self.samples.items()
        }
        return json.dumps({"name": self.name, "revision": self.revision, "samples": samples}) + "\n"

    def write(self, folder: Path) -> None:
        (folder / RECORD).write_text(self.to_json(), encoding="utf-8", newline="")


def base_difference(recorded: BaseRecord, found: BaseRecord, adapter: Path | None = None) -> str | None:
    """Describe how ``found`` differs from ``recorded``, or return None if it is the same model in any precision.

    Args:
        adapter: The folder of the adapter that was trained on ``recorded``, in order to recognize its update.
    """
    pairs = dict(_common_samples(recorded, found))
    if adapter is not None and _has_update(pairs, adapter):
        return "the adapter is already merged into them"
    if names := [name for name, pair in pairs.items() if _differ(*pair)]:
        return f"{len(names)} of {len(pairs)} sampled matrices differ, such as {names[0]}"
    return None


def _plain(name: str) -> str:
    return _CONTAINERS.sub("", name)


def _common_samples(first: BaseRecord, second: BaseRecord) -> Iterator[tuple[str, tuple[Sample, Sample]]]:
    """Pair the samples of the same values. The checkpoint of a backbone lacks a prefix such as ``bert.``."""
    others = {_plain(name): sample for name, sample in second.samples.items()}
    without_prefix = {name.partition(".")[2]: sample for name, sample in others.items()}
    has_same_names = any(_plain(name) in others for name in first.samples)

    for name, own in zip(map(_plain, first.samples), first.samples.values()):
        other = others.get(name) if has_same_names else without_prefix.get(name) or others.get(name.partition(".")[2])
        if other is None or (own.rows and other.rows and sampled_row(own.rows) != sampled_row(other.rows)):
            continue
        length = min(len(own.values), len(other.values))
        own, other = (each._replace(values=each.values[:length].astype(np.float64)) for each in (own, other))
        yield name, (own, other)


def _differ(first: Sample, second: Sample) -> bool:
    formats = {first.format, second.format}
    if _are_unrelated(first.values, second.values):
        return True
    if any(format.startswith(_LATTICES) for format in formats):
        return False
    if len(formats) == 1 and not formats & {FLOAT, QUANTIZED} and _has_moved_codes(first.values, second.values):
        return True
    return samples_differ(first.values, second.values, is_quantized=formats != {FLOAT})


def _are_unrelated(first: np.ndarray, second: np.ndarray) -> bool:
    """Even 1 bit per value keeps a cosine of 0.8. Only a row of nearly zeros may be rounded away."""
    is_large = max(abs(first).mean(), abs(second).mean()) > 1e-3
    return bool(is_large and first @ second <= 0.3 * np.linalg.norm(first) * np.linalg.norm(second))


def _has_moved_codes(first: np.ndarray, second: np.ndarray) -> bool:
    """A merge into GGUF's blocks keeps all their scales. Another quantization to the same format chooses new ones."""
    is_equal = (first == second).reshape(-1, BLOCK)
    keeps_scale = (is_equal.mean(1) >= 0.5) & (is_equal & (first != 0).reshape(-1, BLOCK)).any(1)
    return bool(keeps_scale.all() and not is_equal.all())


def _has_update(pairs: Mapping[str, tuple[Sample, Sample]], adapter: Path) -> bool:
    """Fit ``found - recorded = factor * update`` by weighted least squares. The factor is 1 after a merge, else 0."""
    changed = {name: pair for name, pair in pairs.items() if not np.array_equal(pair[0].values, pair[1].values)}
    agreement = information = 0.0
    for name, update in _sampled_updates(adapter, changed):
        recorded, found = changed[name]
        change = found.values - recorded.values
        variance = np.mean(change**2)
        agreement += change @ update / variance
        information += update @ update / variance
    return bool(information) and agreement > max(0.5 * information, _SIGNIFICANCE * math.sqrt(information))


def _sampled_updates(adapter: Path, pairs: Mapping[str, tuple[Sample, Sample]]) -> Iterator[tuple[str, np.ndarray]]:
    """Yield LoRA's update of the sampled values, for each of these matrices that the adapter changes."""
    file = adapter / "adapter_model.safetensors"
    if not (pairs and file.is_file()):
        return
    config = json.loads((adapter / "adapter_config.json").read_bytes())

    with safe_open(file, "pt") as tensors:
        for key in filter(lambda key: key.endswith(".lora_A.weight"), tensors.keys()):
            name = _plain(key.replace(".lora_A.", "."))
            name = name if name in pairs else name.partition(".")[2]
            if name not in pairs:
                continue

            length = len(pairs[name][0].values)
            down, up = tensors.get_tensor(key), tensors.get_tensor(key.replace(".lora_A.", ".lora_B."))
            if down.ndim == 2 and down.shape[1] >= length:
                divisor = math.sqrt(len(down)) if config.get("use_rslora") else len(down)
                update = up[sampled_row(len(up))].double() @ down[:, :length].double()
                yield name, update.numpy() * float(config["lora_alpha"]) / divisor
