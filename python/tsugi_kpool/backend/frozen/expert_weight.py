"""The frozen matrices of a layer's experts, which stay quantized or in a mapped file, and look like one tensor.

transformers keeps the gate and up projections in one parameter, and a file keeps them apart. They are never joined
here. A grouped matmul decodes them for each pass. Any other code that reads the tensor gets decoded values.
"""

import functools
import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

import torch
import torch.nn.functional as F
from torch import Tensor

from ...ops.experts import GroupedWeight
from ..core.plan import FLOATS
from .stored_weight import Storage, StoredWeight, is_stored, storages_of

_aten = torch.ops.aten
#: The mean rows of an expert from which nearly all experts are used.
_LEAST_ROWS = 2


@dataclass(frozen=True)
class ExpertLayout:
    experts: int
    #: Whether the outputs of the parts alternate, as in gpt-oss. Otherwise those of the first part come first.
    is_interleaved: bool = False
    #: Whether the tensor is [experts, inputs, outputs]. Otherwise it is [experts, outputs, inputs].
    is_transposed: bool = False


class ExpertWeight(StoredWeight):
    """Each of the one or two ``parts`` is a :class:`GgufWeight` or a plain matrix, of [experts * rows, inputs]."""

    FROZEN = (
        "quantized experts cannot be trained or changed. Train a LoRA adapter on them with target_parameters, "
        "and merge it with `tsugi-kpool export ADAPTER FOLDER --mode merged`"
    )
    parts: tuple[Tensor, ...]
    expert_layout: ExpertLayout

    @staticmethod
    def __new__(cls: type["ExpertWeight"], parts: Sequence[Tensor], layout: ExpertLayout) -> "ExpertWeight":
        first = parts[0]
        matrix = len(parts) * len(first) // layout.experts, first.shape[1]
        shape = layout.experts, *(matrix[::-1] if layout.is_transposed else matrix)
        # A view of an ordinary tensor must not be an inference tensor.
        with torch.inference_mode(False):
            return Tensor._make_wrapper_subclass(cls, shape, dtype=first.dtype, device=first.device)

    def __init__(self, parts: Sequence[Tensor], layout: ExpertLayout):
        self.parts, self.expert_layout = tuple(parts), layout

    def __repr__(self) -> str:  # type: ignore[override]
        return f"ExpertWeight({self.format}, size={tuple(self.shape)}, dtype={self.dtype}, device={self.device})"

    @property
    def format(self) -> str:  # type: ignore[override]
        first = self.storages()[0]
        return first.format or str(first.tensor.dtype).removeprefix("torch.")

    def storages(self) -> list[Storage]:
        return [each for part in self.parts for each in storages_of(part)]

    def parts_of(self, expert: int) -> list[Tensor]:
        """Return one expert's rows of each part, without decoding them."""
        rows = len(self.parts[0]) // self.expert_layout.experts
        # Assigning to ``.data`` changes the dtype of the tensor alone.
        return [part[expert * rows : (expert + 1) * rows].to(self.dtype) for part in self.parts]

    def decode_expert(self, expert: int) -> Tensor:
        matrix = self._joined(self.parts_of(expert), dim=0)  # which decodes them
        return matrix.T.contiguous() if self.expert_layout.is_transposed else matrix

    def dequantize(self, dtype: torch.dtype | None = None) -> Tensor:
        return self.decode_experts(range(len(self))).to(dtype or self.dtype)

    def decode_experts(self, experts: Sequence[int]) -> Tensor:
        values = torch.empty(len(experts), *self.shape[1:], dtype=self.dtype, device=self.device)
        for target, expert in zip(values, experts):
            target.copy_(self.decode_expert(expert))
        return values

    def project(self, x: Tensor, expert: int) -> Tensor:
        """Return an expert's outputs for the inputs x. No decoded weight is kept for the backward pass."""
        return self._joined([F.linear(x, part) for part in self.parts_of(expert)], dim=1)

    def project_groups(self, x: Tensor, ends: Tensor) -> Tensor:
        """Like :meth:`project`, for the rows of all experts. Each pass decodes one whole part at a time."""

        def read(part: Tensor) -> Tensor:
            values = part.dequantize(x.dtype) if is_stored(part) else part.to(x.dtype)
            return values.unflatten(0, (len(self), -1)).mT

        weights = (GroupedWeight(functools.partial(read, part), ends) for part in self.parts)
        return self._joined([weight.forward(x) for weight in weights], dim=1)

    def _joined(self, parts: list[Tensor], dim: int) -> Tensor:
        if self.expert_layout.is_interleaved:
            return torch.stack(parts, dim + 1).flatten(dim, dim + 1)
        return torch.cat(parts, dim)

    def __tensor_flatten__(self) -> tuple[list[str], ExpertLayout]:
        return ["first_part", "last_part"][: len(self.parts)], self.expert_layout

    @staticmethod
    def __tensor_unflatten__(
        inner: Mapping[str, Tensor], layout: ExpertLayout, size: Sequence[int], stride: Sequence[int]
    ) -> "ExpertWeight":
        return ExpertWeight([*inner.values()], layout)

    @property
    def first_part(self) -> Tensor:
        return self.parts[0]

    @property
    def last_part(self) -> Tensor:
        return self.parts[-1]

    @classmethod
    def __torch_function__(
        cls, function: Callable[..., object], types: object, args: tuple = (), kwargs: dict | None = None
    ) -> object:
        # The parts must get their own F.linear, because torch's would save their decoded values.
        if function is torch._grouped_mm or is_grouped_fallback(function):
            result = _grouped_matmul(function, *args, **kwargs or {})
            if result is not None:
                return result
        with torch._C.DisableTorchFunctionSubclass():
            return function(*args, **kwargs or {})

    def _on_storage(self, function: torch._ops.OpOverload, given: dict) -> object:
        """Copy or transpose the tensor, or select experts."""
        parts, layout = self.parts, self.expert_layout
        if function.overloadpacket in (_aten.detach, _aten.alias, _aten.clone):
            return ExpertWeight(parts, layout)
        if function is _aten._to_copy.default and given.get("dtype") in (None, *FLOATS):
            return ExpertWeight([part.to(given.get("device"), given.get("dtype")) for part in parts], layout)
        if function is _aten.transpose.int and {given["dim0"] % 3, given["dim1"] % 3} == {1, 2}:
            return ExpertWeight(parts, replace(layout, is_transposed=not layout.is_transposed))

        experts = range(layout.experts)
        if function is _aten.select.int and given["dim"] in (0, -3):
            return self.decode_expert(experts[given["index"]])
        if function is _aten.index.Tensor and len(given["indices"]) == 1 and given["indices"][0].dtype is torch.int64:
            (indices,) = given["indices"]
            chosen = self.decode_experts([experts[index] for index in indices.flatten().tolist()])
            return chosen.view(*indices.shape, *self.shape[1:])
        return None


def is_grouped_fallback(function: object) -> bool:
    """Return whether this is transformers' replacement for ``grouped_mm`` on devices that lack it."""
    return getattr(function, "_qualified_op_name", None) == "transformers::grouped_mm_fallback"


def _grouped_matmul(
    function: object, x: Tensor, weight: Tensor, offs: Tensor | None = None, *others: object, **named: object
) -> Tensor | None:
    """Multiply the rows from ``offs[e - 1]`` to ``offs[e]`` by expert e. Return None for any other use."""
    has_options = any(value is not None for value in (*others, *named.values()))
    if has_options or offs is None or is_stored(x) or x.ndim != 2:
        return None
    if not (isinstance(weight, ExpertWeight) and weight.expert_layout.is_transposed):
        return None
    if weight.requires_grad and torch.is_grad_enabled():
        raise RuntimeError(weight.FROZEN)

    # Reading the offsets would wait for a GPU. That pays only for a few rows, which leave most experts undecoded.
    if function is torch._grouped_mm and x.is_cuda and len(x) >= _LEAST_ROWS * len(weight):
        return weight.project_groups(x, offs)

    bounds = [0, *offs.tolist(), len(x)]
    *groups, rest = x.split([end - start for start, end in itertools.pairwise(bounds)])
    with torch.autocast(x.device.type, enabled=False):
        products = [weight.project(rows, expert) for expert, rows in enumerate(groups) if len(rows)]
    return torch.cat([*products, rest.new_zeros(len(rest), weight.shape[2])])
