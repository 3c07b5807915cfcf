"""Computes the int8 kernels by torch on the host, so that a pretrained model can train on the stand-in.

The executor would take hours for one step. tests/gpu/test_gpu_int8.py shows that both have the same results.
"""

import contextlib
from collections.abc import Iterator, Sequence
from unittest import mock

import torch
from torch import Tensor

from support.stand_in.values import on_host
from tsugi_kpool.ops import int8_matmul, selftest, selftest_int8
from tsugi_kpool.ops.frozen import FrozenWeight
from tsugi_kpool.ops.int8 import OnGpu
from tsugi_kpool.ops.int8_matmul import Projection
from tsugi_kpool.ops.selftest_families import CASES

#: As in kernels/int8_operand.cu.
_SIGNS, _LEAST = 0x9E3779B97F4A7C15, 2.0**-100
_ROTATION = torch.tensor(
    [[(-1) ** ((row & column).bit_count() + (_SIGNS >> row & 1)) / 8 for column in range(64)] for row in range(64)]
)


def operand(matrix: Tensor) -> tuple[Tensor, Tensor]:
    """Return the codes and the largest magnitude of each row of a float32 matrix on the CPU."""
    rotated = (matrix.reshape(-1, 64) @ _ROTATION).view(matrix.shape)
    largest = rotated.abs().amax(1).clamp_min(_LEAST)
    return rotated.mul_(127 / largest[:, None]).round_().to(torch.int8), largest


class Formulas:
    """Has the matmuls of ``int8_matmul``. It keeps the operands of weights, which must not change."""

    def __init__(self) -> None:
        self._weights: dict[object, tuple[Tensor, Tensor]] = {}

    def project(self, x: Tensor, projections: Sequence[Projection], how: OnGpu) -> list[Tensor]:
        rows, scales = x.flatten(0, -2), on_host(how.column_scales).float()
        codes, largest = operand(on_host(rows).float() / scales)
        largest[on_host(how.exact_rows)] = 0

        results = [x.new_empty(*x.shape[:-1], each.outputs) for each in projections]
        for y, (weight, _, bias, term) in zip(results, projections):
            total = self._product(codes, largest, weight, scales)
            if term is not None:
                total.addmm_(
                    on_host(term.h).to(x.dtype).float(), (term.scaling * on_host(term.B)).to(x.dtype).float().T
                )
            on_host(y).copy_(total.add_(0 if bias is None else on_host(bias)).view(y.shape))
            y.flatten(0, -2).index_add_(0, how.exact_rows, weight.multiply_few(rows[how.exact_rows]))
        return results

    def input_gradient(self, grad: Tensor, weight: FrozenWeight, how: OnGpu, dx: Tensor | None) -> Tensor:
        total = self._product(*operand(on_host(grad).flatten(0, -2).float()), weight, None)
        dx = grad.new_zeros(*grad.shape[:-1], total.shape[1]) if dx is None else dx
        on_host(dx).copy_(total.view(dx.shape).add_(on_host(dx)))
        return dx

    def _product(self, codes: Tensor, largest: Tensor, weight: FrozenWeight, scales: Tensor | None) -> Tensor:
        """Without scales, this is the backward pass."""
        key = weight.stored().tensors[0].data_ptr(), None if scales is None else float(scales.sum())
        if key not in self._weights:
            values = on_host(dense := weight.dense()).float()
            self._weights[key] = operand(values.T if scales is None else values * scales)
            del dense

        w_codes, w_largest = self._weights[key]
        return (codes.float() @ w_codes.float().T).mul_(w_largest).mul_(largest[:, None] / 127**2)


@contextlib.contextmanager
def instead_of_kernels() -> Iterator[None]:
    """Use the formulas for int8, and torch's operators for all other kernels of this package."""
    device, formulas = torch.device("cuda", 0), Formulas()
    others = [(device, family) for family in CASES if family not in (selftest_int8.INT8, "attention")]
    with (
        mock.patch.multiple(int8_matmul, project=formulas.project, input_gradient=formulas.input_gradient),
        mock.patch.dict(selftest._faults, dict.fromkeys([device, *others], "the executor is too slow")),
    ):
        yield
