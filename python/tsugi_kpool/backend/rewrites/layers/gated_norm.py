"""The RMSNorm of a recurrent layer, which is also multiplied by SiLU of a gate. It saves only its inputs.

It is composed of the CPU's kernels for RMSNorm and for the gated activation. A GPU keeps the Hub's kernel.
"""

import functools
import itertools
from typing import NamedTuple

import torch
from torch import Tensor, nn

from ....ops.autograd import below_autograd, overload
from ...core.recompute import Kernels, recomputed
from ...core.refusal import Refusal
from ..base.arguments import bind, parameters_of
from ..base.grants import verdict_of
from ..base.rewrite import NOT_NEEDED, OTHER_ARGUMENTS, TOO_SMALL, Forward, Rewrite
from ..probing.evidence import Candidate
from ..probing.probe import functions_agree, noise
from ..probing.twin import TwinBuilder
from . import norm

_SILU = 0


class Formula(NamedTuple):
    of_norm: norm.Formula
    #: Mamba-2 normalizes the product, and the delta rule only its output.
    gates_first: bool


def verify(layer: Candidate) -> Formula | None | Refusal:
    """Return the formula of a norm, None if the kernels do not have it, or a refusal."""
    if not layer.evidence.on_cpu:
        return NOT_NEEDED
    return layer.refuse_code() or layer.probe(functools.partial(_probe, layer.module))


def _probe(module: nn.Module) -> Formula | None:
    twin = TwinBuilder().twin_of(module)
    weight = norm.only_weight(twin)
    x = norm.rows_of_all_sizes(weight)[:, None]
    gate = noise(*x.shape, seed=9) * torch.tensor([1, 1, 1, 30, 1]).view(-1, 1, 1)
    twin.forward(x, gate)  # which ends the probe if it draws random numbers

    numbers = [value for value in vars(twin).values() if type(value) is float]
    for eps, add_one, gates_first in itertools.product(numbers, (False, True), (False, True)):
        formula = Formula(norm.Formula(eps, add_one), gates_first)
        if functions_agree(functools.partial(_compute, formula, twin, weight), twin.forward, [x, gate]):
            return formula
    return None


def decline(formula: Formula | None, module: nn.Module, x: Tensor, gate: Tensor) -> Refusal | None:
    if reason := norm.decline(None if formula is None else formula.of_norm, module, x):
        return reason
    is_alike = x.is_cpu and (gate.shape, gate.dtype) == (x.shape, x.dtype)
    return None if is_alike else Refusal("its input and its gate differ in dtype or shape, so it only saves memory")


def forward_of(rewrite: Rewrite, plain: type[nn.Module], inner: Forward) -> Forward:
    def forward(self: nn.Module, *args: object, **kwargs: object) -> object:
        formula = verdict_of(rewrite, plain, self)
        inputs = formula if isinstance(formula, Refusal) else _input_and_gate(plain, args, kwargs)
        reason = inputs if isinstance(inputs, Refusal) else rewrite.decline(formula, self, *inputs)
        rewrite.count(self, reason)
        if isinstance(formula, Refusal) or isinstance(inputs, Refusal) or reason == TOO_SMALL:
            return inner(self, *args, **kwargs)
        if (weight := norm.weight_of(self)) is None:
            return inner(self, *args, **kwargs)
        return _compute(None if reason else formula, self, weight, *inputs)

    return forward


def _input_and_gate(
    plain: type[nn.Module], args: tuple[object, ...], kwargs: dict[str, object]
) -> list[Tensor] | Refusal:
    names = parameters_of(plain.forward)[:2]
    bound = bind(plain.forward, (None, *args), kwargs, ("self", *names))
    inputs = [] if isinstance(bound, Refusal) else [bound[name] for name in names]
    return inputs if [*map(type, inputs)] == [Tensor, Tensor] else OTHER_ARGUMENTS


def _compute(formula: Formula | None, module: nn.Module, weight: Tensor, x: Tensor, gate: Tensor) -> Tensor:
    kernels = None if formula is None else _kernels(formula)
    return recomputed(norm.present_code(module), (x, weight, gate), kernels)


def _kernels(formula: Formula) -> Kernels:
    normalize, normalize_backward = norm.kernels_of(formula.of_norm)

    def gated(gate: Tensor, x: Tensor) -> Tensor:
        return below_autograd(overload("_gated"), gate, x, _SILU)

    def forward(x: Tensor, weight: Tensor, gate: Tensor) -> Tensor:
        return normalize(gated(gate, x), weight) if formula.gates_first else gated(gate, normalize(x, weight))

    def backward(grad: Tensor, x: Tensor, weight: Tensor, gate: Tensor) -> tuple[Tensor | None, ...]:
        if formula.gates_first:
            d_product, _ = normalize_backward(grad, gated(gate, x), weight)
            d_gate, dx = below_autograd(overload("_gated_backward"), d_product, gate, x, _SILU)
        else:
            d_gate, d_normalized = below_autograd(overload("_gated_backward"), grad, gate, normalize(x, weight), _SILU)
            dx, _ = normalize_backward(d_normalized, x, weight)
        return dx, None, d_gate

    return forward, backward
