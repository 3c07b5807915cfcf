"""Writes a program for the operator ``_decode``. ``src/ops/decode/parse.rs`` reads it."""

import enum
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from ....ops.frozen import Blocks
from ...core.plan import Adapters

#: The index of a [rows, width] result.
Value = int
#: The layer's input.
X: Value = 0
_LOAD, _SCALE, _ADD, _MULTIPLY, _SLICE, _NORM, _PROJECT, _ROTATE, _ATTEND, _CONVOLVE, _DELTA_RULE = range(11)
_TIMES, _ROUND, _WEIGH, _ROUTE, _EXPERTS, _ATTEND_WITH_SINKS = range(11, 17)
#: The gates. GELU is its tanh approximation.
SILU, GELU, SIGMOID, IDENTITY = range(4)


class Input(enum.IntEnum):
    """A tensor that changes from token to token."""

    COS = enum.auto()
    SIN = enum.auto()
    KEYS = enum.auto()
    VALUES = enum.auto()
    MASK = enum.auto()
    CONVOLUTION = enum.auto()
    RECURRENCE = enum.auto()
    #: An embedding of the token for this layer.
    EMBEDDING = enum.auto()


class Linear(NamedTuple):
    weight: Tensor | Blocks
    bias: Tensor | None
    adapters: Adapters


class Layout(enum.IntEnum):
    """How the matrices of all experts are stored."""

    #: [experts * outputs, inputs]
    ROWS = 0
    #: [experts * inputs, outputs]
    COLUMNS = 1
    #: Two parts of [experts * outputs / 2, inputs]. The outputs of the first come first.
    HALVES = 2
    #: The same with outputs that alternate.
    INTERLEAVED = 3


class Stacked(NamedTuple):
    """One linear layer of every expert. The adapters have the factors of PEFT's ``ParamWrapper``."""

    layout: Layout
    parts: Sequence[Tensor | Blocks]
    bias: Tensor | None
    adapters: Adapters


class Clamped(NamedTuple):
    """The activation of gpt-oss."""

    alpha: float
    limit: float


class Program:
    """Each method adds a step, and returns its value. The last value is the layer's output.

    Attributes:
        states: The inputs whose next values the operator returns after the output.
        draws: The number of linear layers whose adapters have dropout.
    """

    def __init__(self) -> None:
        self.code: list[int] = []
        self.numbers: list[float] = []
        self.weights: list[Tensor] = []
        self.inputs: list[Input] = []
        self.states: list[Input] = []
        self.draws = 0
        self._last = X

    def _step(self, *code: int) -> Value:
        self.code += code
        self._last += 1
        return self._last

    def _optional(self, weight: Tensor | None) -> int:
        if weight is None:
            return 0
        self.weights.append(weight)
        return 1

    def _frozen(self, weight: Tensor | Blocks) -> None:
        if isinstance(weight, Blocks):
            rows, _, block_size = weight.sizes
            self.code += len(weight.tensors), rows, block_size
            self.weights += weight.tensors
        else:
            self.weights.append(weight)

    def load(self, tensor: Input, like: Value) -> Value:
        self.inputs.append(tensor)
        return self._step(_LOAD, like)

    def scale(self, x: Value, factor: Tensor) -> Value:
        self.weights.append(factor)
        return self._step(_SCALE, x)

    def times(self, x: Value, factor: float) -> Value:
        if factor == 1:
            return x
        self.numbers.append(factor)
        return self._step(_TIMES, x)

    def round(self, x: Value, dtype: torch.dtype) -> Value:
        return x if dtype.itemsize > 2 else self._step(_ROUND, x, int(dtype is torch.float16))

    def weigh(self, x: Value, logit: Value) -> Value:
        """Multiply each row by the sigmoid of its one ``logit``."""
        return self._step(_WEIGH, x, logit)

    def add(self, x: Value, y: Value) -> Value:
        return self._step(_ADD, x, y)

    def multiply(self, x: Value, y: Value, gate: int = IDENTITY) -> Value:
        """Compute ``gate(x) * y``."""
        return self._step(_MULTIPLY, x, y, gate)

    def split(self, x: Value, width: int, parts: int) -> list[Value]:
        """Deal pieces of this width to the parts in turn."""
        return [self._step(_SLICE, x, width, parts, index) for index in range(parts)]

    def norm(self, x: Value, width: int, weight: Tensor | None, add_one: bool, eps: float) -> Value:
        self.numbers.append(eps)
        return self._step(_NORM, x, width, self._optional(weight), int(add_one))

    def project(self, x: Value, layers: Sequence[Linear]) -> range:
        first = self._step(_PROJECT, x, len(layers))
        for weight, bias, (A, B, scaling, dropout_p) in layers:
            self._frozen(weight)
            self.code += self._optional(bias), len(A)
            for factors in zip(A, B):
                self.weights += factors
            self.numbers += dropout_p, *scaling
            self.draws += dropout_p > 0

        self._last += len(layers) - 1
        return range(first, self._last + 1)

    def rotate(self, x: Value, head_dim: int) -> Value:
        self.inputs += Input.COS, Input.SIN
        return self._step(_ROTATE, x, head_dim)

    def attend(self, q: Value, new: Sequence[Value], scale: float, sinks: Tensor | None = None) -> Value:
        """``new`` has the token's key and value, unless the inputs include them."""
        self.inputs += Input.KEYS, Input.VALUES, Input.MASK
        if new:
            self.states += Input.KEYS, Input.VALUES
        self.numbers.append(scale)
        return self._step(_ATTEND_WITH_SINKS if self._optional(sinks) else _ATTEND, q, int(bool(new)), *new)

    def convolve(self, x: Value, weight: Tensor, bias: Tensor | None, gate: int) -> Value:
        self.inputs.append(Input.CONVOLUTION)
        self.states.append(Input.CONVOLUTION)
        self.weights.append(weight.flatten())
        return self._step(_CONVOLVE, x, weight.shape[-1], self._optional(bias), gate)

    def delta_rule(self, qkv: Value, a: Value, b: Value, key_heads: int, a_log: Tensor, dt_bias: Tensor) -> Value:
        self.inputs.append(Input.RECURRENCE)
        self.states.append(Input.RECURRENCE)
        self.weights += a_log, dt_bias
        return self._step(_DELTA_RULE, qkv, a, b, key_heads)

    def route(self, logits: Value, count: int, normalizes: bool) -> Value:
        """Compute the softmax of the ``count`` largest logits, and zeros. If it ``normalizes``, they add up to 1."""
        return self._step(_ROUTE, logits, count, int(normalizes))

    def experts(self, x: Value, weights: Value, inner: int, gate: int | Clamped, layers: Sequence[Stacked]) -> Value:
        """``layers`` are the gate and up projections, of ``2 * inner`` outputs, and the down projections."""
        value = self._step(_EXPERTS, x, weights, inner, int(isinstance(gate, Clamped)))
        if isinstance(gate, Clamped):
            self.numbers += gate
        else:
            self.code.append(gate)

        for layer in layers:
            self._stacked(layer)
        return value

    def _stacked(self, layer: Stacked) -> None:
        self.code.append(layer.layout.value)
        for part in layer.parts:
            self._frozen(part)

        A, B, scaling, _ = layer.adapters
        self.code += self._optional(layer.bias), len(A)
        for factors in zip(A, B):
            self.weights += factors
        self.numbers += scaling
