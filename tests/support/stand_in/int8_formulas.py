"""Computes the int8 kernels by torch on the host, so that a pretrained model can train on the stand-in.

The executor would take hours for one step. tests/gpu/test_gpu_int8.py shows that both have the same results.
"""

import contextlib
import functools
from collections.abc import Iterator
from unittest import mock

import torch
from torch import Tensor

from support.stand_in.values import on_host
from tsugi_kpool.ops import int8_matmul, selftest, selftest_int8
from tsugi_kpool.ops.frozen import FrozenWeight
from tsugi_kpool.ops.int8 import OnGpu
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


def add_matmul(
    weights: dict[object, tuple[Tensor, Tensor]],
    out: Tensor,
    x: Tensor,
    weight: FrozenWeight,
    how: OnGpu,
    is_backward: bool,
    *_: object,
) -> None:
    """Like ``int8_matmul.add_matmul``. ``weights`` keeps the operands of weights, which must not change."""
    scales = 1 if is_backward else on_host(how.column_scales).float()
    key = weight.stored().tensors[0].data_ptr(), None if is_backward else float(scales.sum())
    if key not in weights:
        values = on_host(dense := weight.dense()).float()
        weights[key] = operand(values.T if is_backward else values * scales)
        del dense

    rows = x.flatten(0, -2)
    (x_codes, x_largest), (w_codes, w_largest) = operand(on_host(rows).float() / scales), weights[key]
    if not is_backward:
        x_largest[on_host(how.exact_rows)] = 0
    product = (x_codes.float() @ w_codes.float().T).mul_(w_largest).mul_(x_largest[:, None] / 127**2)

    total = on_host(out)
    total.copy_(product.view(out.shape).add_(total))
    if not is_backward:
        out.flatten(0, -2).index_add_(0, how.exact_rows, weight.multiply_few(rows[how.exact_rows]))


@contextlib.contextmanager
def instead_of_kernels() -> Iterator[None]:
    """Use the formulas for int8, and torch's operators for all other kernels of this package."""
    device = torch.device("cuda", 0)
    others = [(device, family) for family in CASES if family not in (selftest_int8.INT8, "attention")]
    with (
        mock.patch.object(int8_matmul, "add_matmul", functools.partial(add_matmul, {})),
        mock.patch.dict(selftest._faults, dict.fromkeys([device, *others], "the executor is too slow")),
    ):
        yield
