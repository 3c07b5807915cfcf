"""Tells whether two processes have loaded the same checkpoint, on any device and in any precision.

Hashes cannot tell, because rounding and quantization depend on the processor and on the number of threads. So each
frozen weight is described in two ways. A few of its values reveal a small change of all values, also across formats.
Its products with fixed random signs reveal a change of any part.

Relative to a weight's norm, the comparison detects a change of about 0.1% in one dtype (0.02% in float32), 1% between
dtypes, and 3% of the values in one quantized format. Between a quantized format and another, it detects only what the
few values show.
"""

import contextlib
import math
import re
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple, TypedDict

import numpy as np
import torch
from numpy.typing import ArrayLike
from torch import Tensor, nn

from .fingerprint import random_signs
from .stored_values import stored_bits, stored_parts

#: Neighboring values per weight that are compared, and how many of them share a scale in any quantization format.
_SAMPLES, BLOCK = 32, 16
_PROJECTIONS = 6
#: The values that are converted to float32 at a time.
_CHUNK = 2**20
#: The distance, relative to the norm, by which a weight may differ if both processes have it in this format. It allows
#: for weights that each has computed itself, as in PiSSA or by merging.
_TOLERANCES = {"float32": 2e-4, "float16": 1e-3, "bfloat16": 1e-3}
_ACROSS_DTYPES = 1e-2
_WHEN_QUANTIZED = 3e-2
#: The attribute of a module that has the sketches of its quantized parameters from before they were decoded.
_DECODED = "_tsugi_decoded"


class Sketch(NamedTuple):
    """Describes all values of a weight. A run log stores it as a list."""

    format: str
    norm: float
    #: The mean square of their change estimates the squared distance between two weights.
    projections: list[float]
    #: A fingerprint, for a format whose values are unknown.
    bits: str = ""


class BaseModel(TypedDict, total=False):
    """Describes the frozen weights, by their names. The run logs of earlier releases have no sketches."""

    base: dict[str, list[float]]
    quantized: dict[str, list[float]]
    sketches: dict[str, Sketch]


def describe_base(model: nn.Module, trained: Collection[int]) -> BaseModel:
    """Describe the parameters other than those with the ids ``trained``."""
    described = BaseModel(base={}, quantized={}, sketches={})
    for name, module, parameter in _frozen_parameters(model, trained):
        if sketch := _sketch_before_decoding(module, name):
            described["sketches"][name] = sketch
        elif type(parameter) is nn.Parameter and _has_values(parameter):
            rows = _as_rows(_with_outputs_first(module, parameter))
            described["base"][name] = _sample(rows)
            described["sketches"][name] = _sketch(rows, _narrowest_dtype(rows))
        elif (values := _dequantized(module, parameter)) is not None:
            rows = _as_rows(values)
            described["quantized"][name] = _sample(rows)
            described["sketches"][name] = _sketch(rows, f"{_format_of(parameter)} {values.dtype}")
        else:
            described["sketches"][name] = _sketch_of_bits(parameter)
    return described


def note_decoded(module: nn.Module, name: str) -> None:
    """Call this before a parameter's values replace its blocks, so that it still equals the blocks of other workers."""
    vars(module).setdefault(_DECODED, {})[name] = _sketch_of_bits(getattr(module, name))


def was_decoded(model: nn.Module) -> bool:
    return any(_DECODED in vars(module) for module in model.modules())


def _sketch_before_decoding(module: nn.Module, name: str) -> Sketch | None:
    sketches: dict[str, Sketch] = vars(module).get(_DECODED, {})
    return sketches.get(name.rpartition(".")[2])


def _sketch_of_bits(parameter: Tensor) -> Sketch:
    return Sketch(_format_of(parameter), 0.0, [], stored_bits(parameter))


def differing_weights(first: BaseModel, second: BaseModel) -> list[str]:
    """Return the names of the weights that both models have, and that come from different checkpoints."""
    samples = [each["base"] | each["quantized"] for each in (first, second)]
    sketches = [each.get("sketches", {}) for each in (first, second)]
    quantized = {*first["quantized"], *second["quantized"]}

    def is_in_both(name: str, entries: Collection[Mapping[str, object]]) -> bool:
        return all(name in each for each in entries)

    def differs(name: str) -> bool:
        if is_in_both(name, samples) and samples_differ(samples[0][name], samples[1][name], name in quantized):
            return True
        return is_in_both(name, sketches) and _sketches_differ(Sketch(*sketches[0][name]), Sketch(*sketches[1][name]))

    return [name for name in {**sketches[0], **samples[0]} if differs(name)]


def frozen_matrices(model: nn.Module, skipped: re.Pattern[str]) -> Iterator[tuple[str, Tensor, bool]]:
    """Yield the name and the values of each frozen matrix that can be read, and whether it is quantized."""
    trained = {id(parameter) for parameter in model.parameters() if parameter.requires_grad}
    for name, module, parameter in _frozen_parameters(model, trained):
        if parameter.ndim != 2 or skipped.search(name):
            continue
        if type(parameter) is nn.Parameter and _has_values(parameter):
            if parameter.itemsize > 1:  # FP8 has its scales elsewhere
                yield name, _with_outputs_first(module, parameter), bool(_sketch_before_decoding(module, name))
        elif hasattr(parameter, "decoded_rows"):  # GGUF's blocks, which decode a row when it is indexed
            yield name, parameter.detach(), True
        elif (values := _dequantized(module, parameter)) is not None:
            yield name, values, True


def sampled_row(rows: int) -> int:
    """Return a row near the middle that stays the same if a few rows are appended."""
    return rows // 128 * 64


def _with_outputs_first(module: nn.Module, parameter: Tensor) -> Tensor:
    return parameter.T if type(module).__name__ == "Conv1D" and parameter.ndim == 2 else parameter


def _frozen_parameters(model: nn.Module, trained: Collection[int]) -> Iterator[tuple[str, nn.Module, Tensor]]:
    for prefix, module in model.named_modules():
        if "original_module" in prefix.split("."):  # the unused copy of a module in modules_to_save
            continue
        for name, parameter in module.named_parameters(prefix, recurse=False):
            is_elsewhere = nn.parameter.is_lazy(parameter) or parameter.is_meta or hasattr(parameter, "placements")
            if id(parameter) not in trained and not is_elsewhere and parameter.numel():
                yield name.replace("_orig_mod.", ""), module, parameter


def _has_values(tensor: Tensor) -> bool:
    return tensor.is_floating_point() and tensor.layout is torch.strided and tensor.untyped_storage().nbytes() > 0


def _dequantized(module: nn.Module, parameter: Tensor) -> Tensor | None:
    from peft.utils.integrations import dequantize_module_weight

    if parameter is getattr(module, "weight", None):
        with contextlib.suppress(Exception):  # a format that PEFT cannot dequantize
            weight = dequantize_module_weight(module)
            if type(weight) in (Tensor, nn.Parameter) and _has_values(weight):
                return weight
    return None


def _format_of(parameter: Tensor) -> str:
    """The sizes of the codes and the scales tell the bits per value and the size of a block."""
    kind = getattr(parameter, "quant_type", type(parameter).__name__)
    if hasattr(parameter, "SCB"):  # bitsandbytes moves the scales of 8 bits in the first forward pass
        return kind
    if getattr(parameter, "format", None) == "NF4":  # experts, whose codes depend on the dtype that they had
        kind += f" {parameter.dtype}"
    return f"{kind} {[part.numel() * part.element_size() for part in stored_parts(parameter)]}"


def _narrowest_dtype(rows: Tensor) -> str:
    """A weight may have been rounded to 16 bits before it was cast to its present dtype."""
    for name in ("bfloat16", "float16"):
        dtype = getattr(torch, name)
        if rows.dtype is dtype or all(torch.equal(part.to(dtype).float(), part) for part in _chunks(rows)):
            return name
    return "float32"


def _as_rows(weight: Tensor) -> Tensor:
    return weight.detach().reshape(len(weight) if weight.ndim > 1 else 1, -1)


def _chunks(rows: Tensor) -> Iterator[Tensor]:
    return (part.float() for part in rows.split(max(_CHUNK // rows.shape[1], 1)))


def _rounded(values: Tensor) -> list[float]:
    return [float(f"{value:.6g}") for value in values.tolist()]


def _sample(rows: Tensor) -> list[float]:
    return _rounded(rows[sampled_row(len(rows)), :_SAMPLES])


def _sketch(rows: Tensor, format: str) -> Sketch:
    """Add up signed values into a few sums. A matmul would follow autocast and the matmul precision."""
    column_signs = random_signs(rows.shape[1], rows.device)
    if len(rows) == 1:
        sums = norms = rows[0].float()
    else:
        of_chunks = [((part * column_signs).sum(1), part.norm(dim=1)) for part in _chunks(rows)]
        sums, norms = map(torch.cat, zip(*of_chunks))

    row_signs = random_signs(len(sums) * _PROJECTIONS, rows.device).view(-1, _PROJECTIONS)
    projections = (sums[:, None] * row_signs).sum(0)
    norm, *rounded = _rounded(torch.cat([norms.norm()[None], projections]).nan_to_num())
    return Sketch(format, norm, rounded)


def samples_differ(first: ArrayLike, second: ArrayLike, is_quantized: bool) -> bool:
    """Return whether rounding cannot explain the difference between two samples from the start of a row."""
    a, b = np.array(first), np.array(second)
    if a.shape != b.shape:
        return True
    if is_quantized:  # that hides small differences, but never reverses the order of two values in a block
        a, b = (np.pad(each, (0, -len(each) % BLOCK), "edge").reshape(-1, BLOCK, 1) for each in (a, b))
        return bool(((a - a.swapaxes(1, 2)) * (b - b.swapaxes(1, 2)) < 0).any())
    return bool((abs(a - b) > 0.02 * np.maximum(abs(a), abs(b)) + 1e-6).any())


def _sketches_differ(first: Sketch, second: Sketch) -> bool:
    if first.format == second.format:
        tolerance = _TOLERANCES.get(first.format, _WHEN_QUANTIZED)
    elif first.format in _TOLERANCES and second.format in _TOLERANCES:
        tolerance = _ACROSS_DTYPES
    else:
        return False

    if first.bits or second.bits:
        return first.bits != second.bits
    distance = math.dist(first.projections, second.projections) / math.sqrt(_PROJECTIONS)
    return distance > tolerance * max(first.norm, second.norm) + 1e-5
