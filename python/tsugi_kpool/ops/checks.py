"""Argument checks for the references, which would broadcast a wrong shape or ignore the end of a list.

The native operators make the same checks themselves. The wire and sparse references have their own.
"""

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

#: The supported compute dtypes.
FLOATS = frozenset({torch.float32, torch.float64, torch.bfloat16, torch.float16})

Value = Tensor | float | Sequence[Tensor] | Sequence[float] | None

_ADAPTERS = {"A": "r I", "B": "O r", "row_weights": "... K"}
_BUFFER = {"sum": "*", "grad": "*"}
#: The sizes of each tensor. A letter has one value in a call, as has "..." for any leading sizes. The rank "r" and the
#: whole shape "*" have one value per position in the lists. K is the length of the lists, and R the sum of the ranks.
_SHAPES = {
    "lora_linear": {"x": "... I", "weight": "O I", "bias": "O", **_ADAPTERS},
    "lora_delta": {"x": "... I", "base": "... O", **_ADAPTERS},
    "lora_experts": {"x": "M I", "base": "M O", "ends": "E", "A": "E r I", "B": "E O r", "row_weights": "M K"},
    "lora_shrink": {"x": "... I", "A": "r I"},
    "lora_expand_": {"y": "... O", "B": "O r", "h": "... R"},
    "lora_backward": {"x": "... I", "grad": "... O", "weight": "O I", "A": "r I", "B": "O r", "h": "... R"},
    "sideband_accumulate_": _BUFFER,
    "sideband_drain_": _BUFFER,
    "sideband_stats": {"sum": "*"},
    "buffer_variance": {"ring": "W N"},
}
_ACTIVATIONS = ("x", "y", "base", "weight", "bias", "grad")


class _Operand(NamedTuple):
    argument: str
    #: Its position, if the argument is a list.
    position: int | None
    tensor: Tensor

    @property
    def label(self) -> str:
        return self.argument if self.position is None else f"{self.argument}[{self.position}]"


def check_arguments(op: str, values: Mapping[str, Value]) -> None:
    """Raise a RuntimeError that names the first invalid argument."""
    if op not in _SHAPES:
        return
    operands = list(_operands(_SHAPES[op], values))

    problem = _wrong_length(values) or _wrong_shape(_SHAPES[op], operands) or _wrong_number(values)
    problem = problem or _wrong_dtype(op, operands) or _wrong_state(values) or _wrong_ends(values)
    if problem:
        raise RuntimeError(f"{op}: {problem}")


def check_widths(op: str, values: Mapping[str, Value]) -> None:
    """Check only the features and ranks of a LoRA operator, for the meta device, on which no native operator runs.

    Numbers of rows are not compared, because under the compiler they may depend on the data.
    """
    if op not in _SHAPES or "A" not in values:
        return
    shapes = {name: letters for name, letters in _SHAPES[op].items() if name in ("x", "weight", "A", "B")}

    problem = _wrong_length({"A": values["A"]}) or _wrong_shape(shapes, list(_operands(shapes, values)))
    if problem:
        raise RuntimeError(f"{op}: {problem}")


def _operands(shapes: Mapping[str, str], values: Mapping[str, Value]) -> Iterator[_Operand]:
    for argument in shapes:
        value = values.get(argument)
        if isinstance(value, Tensor):
            yield _Operand(argument, None, value)
        elif isinstance(value, Sequence):
            tensors = (each for each in value if isinstance(each, Tensor))
            yield from (_Operand(argument, position, each) for position, each in enumerate(tensors))


def _wrong_length(values: Mapping[str, Value]) -> str | None:
    lists = [(name, len(value)) for name, value in values.items() if isinstance(value, Sequence)]
    for name, length in lists:
        if length == 0 and name in _ADAPTERS:
            return f"{name} is an empty list; at least one adapter (K >= 1) is needed"
        if length != lists[0][1]:
            return f"{lists[0][0]} has {lists[0][1]} entries but {name} has {length}"
    return None


def _wrong_shape(shapes: Mapping[str, str], operands: Sequence[_Operand]) -> str | None:
    """Compare each size with the first operand that has its letter."""
    first: dict[str, tuple[object, _Operand | str]] = {}
    ranks: dict[int | None, int] = {}

    for operand in operands:
        letters, shape = shapes[operand.argument].split(), operand.tensor.shape
        sizes = _sizes_by_letter(letters, shape)
        if sizes is None:
            return f"{operand.label} is {[*shape]}; it must be [{', '.join(letters)}]"

        if "r" in sizes:
            ranks[operand.position] = shape[letters.index("r")]
            first["K"] = len(ranks), f"there are {len(ranks)} adapters"
            first["R"] = sum(ranks.values()), f"the ranks of {operand.argument} are {[*ranks.values()]}"
        for letter, size in sizes.items():
            key = f"{letter}{operand.position}" if letter in ("r", "*") else letter
            expected, source = first.setdefault(key, (size, operand))
            if size != expected:
                return f"{_described(source)} but {_described(operand)}"
    return None


def _described(source: _Operand | str) -> str:
    return source if isinstance(source, str) else f"{source.label} is {[*source.tensor.shape]}"


def _sizes_by_letter(letters: Sequence[str], shape: torch.Size) -> dict[str, object] | None:
    """Return None if the shape has the wrong number of dimensions."""
    if letters == ["*"]:
        return {"*": shape}
    if letters[0] == "...":
        return {"...": shape[:-1], letters[1]: shape[-1]} if shape else None
    return dict(zip(letters, shape)) if len(shape) == len(letters) else None


def _wrong_number(values: Mapping[str, Value]) -> str | None:
    scaling = values.get("scaling")
    numbers = {f"scaling[{k}]": each for k, each in enumerate(scaling)} if isinstance(scaling, Sequence) else {}
    for name, value in {**values, **numbers}.items():
        if isinstance(value, float) and not math.isfinite(value):
            return f"{name} is {value}; it must be finite"

    dropout_p, weight, filled, ring = map(values.get, ("dropout_p", "weight", "filled", "ring"))
    if isinstance(dropout_p, float) and not 0 <= dropout_p < 1:
        return f"dropout_p is {dropout_p}; it must be in [0, 1)"
    if dropout_p and values.get("rng") is None:
        return f"dropout_p is {dropout_p} but rng is None; pass the result of draw_rng()"
    if isinstance(weight, float) and weight <= 0:
        return f"weight is {weight}; it must be above 0"
    if isinstance(ring, Tensor) and isinstance(filled, int) and not 0 <= filled <= len(ring):
        return f"filled is {filled}; it must be in [0, {len(ring)}], the window of ring"
    return None


def _wrong_dtype(op: str, operands: Sequence[_Operand]) -> str | None:
    for operand in operands:
        allowed = {"ends": {torch.int32, torch.int64}, "sum": {torch.float32}}.get(operand.argument, FLOATS)
        if operand.tensor.dtype not in allowed:
            return f"{operand.label} is {operand.tensor.dtype}; it must be {' or '.join(sorted(map(str, allowed)))}"
    if not op.startswith("lora_"):
        return None

    activations = [each for each in operands if each.argument in _ACTIVATIONS]
    adapters = [each for each in operands if each.argument in ("A", "B")]
    for first, *others in activations, adapters:
        for other in others:
            if other.tensor.dtype != first.tensor.dtype:
                return f"{other.label} is {other.tensor.dtype} but {first.label} is {first.tensor.dtype}"

    x, adapter = activations[0], adapters[0]
    promoted = torch.promote_types(x.tensor.dtype, adapter.tensor.dtype)
    if promoted not in (adapter.tensor.dtype, torch.float64):
        return f"{adapter.label} is {adapter.tensor.dtype}, which cannot hold the {x.tensor.dtype} of {x.label}"
    return None


def _wrong_state(values: Mapping[str, Value]) -> str | None:
    for name, dtype, length in ("rng", torch.int64, 2), ("stats", torch.float64, 8):
        value = values.get(name)
        if isinstance(value, Tensor) and (value.dtype != dtype or value.shape != (length,)):
            return f"{name} is {value.dtype} of {[*value.shape]}; it must be {dtype} of [{length}]"
    return None


def _wrong_ends(values: Mapping[str, Value]) -> str | None:
    """As in the native operator, they are read only on the CPU. A traced or batched tensor has no values to read."""
    ends = values.get("ends")
    x = values.get("x")
    if type(ends) is not Tensor or not isinstance(x, Tensor) or not ends.is_cpu:
        return None
    if torch._C._are_functorch_transforms_active():
        return None

    for expert, (start, end) in enumerate(itertools.pairwise([0, *ends.tolist()])):
        if not start <= end <= len(x):
            return (
                f"ends[{expert}] is {end}; it must be at least {start}, where the expert before ends, and at most the "
                f"{len(x)} rows of x"
            )
    return None
