"""The variance trigger's buffer: what it counts as a step, and which weights it sets."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from tsugi_kpool.sync.buffer import DriftBuffer
from tsugi_kpool.sync.buffered import local_share
from tsugi_kpool.sync.fragments import Fragment


@pytest.fixture(autouse=True)
def no_grad():
    with torch.no_grad():
        yield


def buffered(dtype=torch.float32, steps=0):
    """Return 61 weights, which have moved from 1 by 0.125 in each of ``steps``, and their buffer."""
    weights = nn.Parameter(torch.full((61,), 1 + 0.125 * steps, dtype=dtype))
    return weights, DriftBuffer([Fragment(0, [weights], torch.ones(61), steps=steps)])


def step(weights, buffer, change, share):
    weights += change
    buffer.collect()
    buffer.publish(share)


def test_weights_have_the_last_step_and_a_share_of_the_others():
    weights, buffer = buffered(steps=4)
    buffer.publish(0.25)
    assert weights.unique().tolist() == [1 + 0.25 * 0.375 + 0.125]
    step(weights, buffer, 2.0, 0.25)
    assert weights.unique().tolist() == [1 + 0.25 * 0.5 + 2]
    buffer.release()
    assert weights.unique().tolist() == [3.5]


@pytest.mark.parametrize("sign", [1, -1])
@pytest.mark.parametrize("last, extrapolated", [(0.5, 0.5), (1.5, 1.5), (9.0, 2.0), (-0.5, 0.0)])
def test_only_steady_steps_are_extrapolated(sign, last, extrapolated):
    weights, buffer = buffered()
    for change in (1.0, last):
        step(weights, buffer, sign * change, 0.5)
    assert buffer.outgoing(3.0, 2.0).tolist() == [sign * 2 * (1 + last + 3 * extrapolated)] * 61 + [0] * 3


def test_summary_covers_all_steps_since_the_last_one():
    weights, buffer = buffered()
    for change in (1.0, -3.0):
        step(weights, buffer, change, 0.5)
    sketch, norm = buffer.take_summary()
    assert sketch.unique().tolist() == [-4] and norm.item() == pytest.approx(4 * 61**0.5)
    assert not any(each.any() for each in buffer.take_summary())


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_rounding_of_the_weights_is_not_a_step(dtype):
    weights, buffer = buffered(dtype)
    ulp = torch.finfo(dtype).eps
    for change in (ulp, 0.0, 0.0) * 10:
        step(weights, buffer, change, 0.3)
    buffer.release()
    assert weights.unique().tolist() == [1 + 10 * ulp]


@pytest.mark.parametrize("workers", [2, 4, 64])
def test_masked_weights_settle_at_zero(workers):
    weights, buffer = buffered()
    for _ in range(500):
        step(weights, buffer, -weights, local_share(workers**0.5))
        assert weights.abs().max() <= 1
    assert weights.abs().max() < 1e-3


def test_clear_forgets_a_nonfinite_step():
    weights, buffer = buffered()
    for _ in range(2):
        step(weights, buffer, torch.nan, 0.5)
    weights.fill_(1.0)
    buffer.clear()
    assert not buffer.outgoing(3.0).any()
    step(weights, buffer, 1.0, 0.5)
    assert weights.unique().tolist() == [2] and all(each.isfinite().all() for each in buffer.take_summary())
