"""GradScaler synchronization, with mocked peers."""

from __future__ import annotations

import math
from types import SimpleNamespace

import pytest
import torch

from support.sync_worker import Toy, config
from tsugi_kpool.comm.errors import SyncError
from tsugi_kpool.comm.records import StepInfo
from tsugi_kpool.pool.nonfinite import _FINITE, _NO_DATA, _NO_TENSOR, _OVERFLOW, ScaledStep, Scalers
from tsugi_kpool.pool.stepwise import StepwiseAggregator

NAN = math.nan


def scalers(*others, used=None):
    """Return Scalers for rank 3, whose peers (ranks 5 and up) report ``others`` in every step."""
    asked = []

    def gather(number, what):
        asked.append(what)
        return torch.stack([number, *(torch.full_like(number, float(said)) for said in others)]), None

    def refuse(wrong):
        raise SyncError(wrong)

    size = 1 + len(others)
    names = [3, *range(5, 4 + size)]
    mine = Scalers(SimpleNamespace(size=size, names=names, gather=gather, wait=lambda _: None, refuse=refuse))
    mine._used = used
    return mine, asked


def moment(scaled):
    return StepInfo(epoch=0, step=7, active=(0,), router=0, drift_ms=NAN, scaled=scaled)


@pytest.mark.parametrize(
    ("found", "other", "step", "result"),
    [
        (0.0, _FINITE, ScaledStep([], [0, 1]), 0.0),
        (2.0, _FINITE, ScaledStep([0], [1]), 1.0),
        (0.0, _OVERFLOW, ScaledStep([1], [0]), 1.0),
        (1.0, _OVERFLOW, ScaledStep([0, 1], []), 1.0),
        (0.0, _NO_DATA, ScaledStep([], [0]), 0.0),
    ],
)
def test_overflow_propagates_to_all_ranks(found, other, step, result):
    mine, asked = scalers(other)
    for _ in range(2):  # in every step
        tensor = torch.tensor([found, 0.0])
        assert mine.agree(moment(1.0), tensor) == step and tensor.tolist() == [result, result]
    assert mine._used and len(asked) == 2


@pytest.mark.parametrize("own", [False, True])
def test_no_scaler_needs_one_collective(own):
    mine, asked = scalers(_NO_TENSOR)
    for _ in range(3):
        assert mine.agree(moment(0.0), own) == ScaledStep(left_out_here=own)
    assert len(asked) == 1


def test_rank_without_data_follows_peers():
    mine, asked = scalers(_NO_DATA)
    assert mine.agree(moment(NAN), False) == ScaledStep() == mine.agree(moment(NAN), False)
    assert mine._used is None and len(asked) == 2
    mine, _ = scalers(_FINITE)
    assert mine.agree(moment(NAN), False) == ScaledStep([], [1]) and mine._used


@pytest.mark.parametrize(
    ("found", "scaled", "others", "used", "without"),
    [
        (False, 0.0, [_FINITE, _NO_DATA], None, "rank 3"),
        (torch.zeros(1), 1.0, [_NO_TENSOR, _NO_DATA], None, "rank 5"),
        (torch.zeros(1), 1.0, [_NO_TENSOR, _NO_TENSOR], None, "ranks 5, 6"),
        (False, 0.0, [_NO_TENSOR, _NO_DATA], True, "ranks 3, 5"),
    ],
)
def test_missing_found_inf_names_ranks(found, scaled, others, used, without):
    with pytest.raises(SyncError, match=f"^step 7: {without} passed no found_inf tensor"):
        scalers(*others, used=used)[0].agree(moment(scaled), found)


def test_single_rank_scaler():
    mine, _ = scalers()
    assert mine.agree(moment(0.0), True) == ScaledStep(left_out_here=True)
    tensor = torch.ones(1)
    assert mine.agree(moment(1.0), tensor) == ScaledStep([0], []) and tensor.item() == 1.0


def test_step_metadata():
    aggregator = StepwiseAggregator(
        Toy().adapters(), config(), router_digest=lambda step: 100 + step, drift_ms=lambda: 4.5
    )
    said = aggregator._step_info(3, (0, 1), 0.5, torch.zeros(1))
    assert (said.scaled, said.router, said.drift_ms) == (1.0, 103, 4.5)
    assert aggregator._step_info(0, (0,), 0.5).router == 100
    assert [aggregator._step_info(0, (0,), weight).scaled for weight in (0.5, 2.0)] == [0.0, 0.0]
    before = aggregator._step_info(-1, ())  # before the first step: no routing and no data
    assert math.isnan(before.scaled) and before.router == 0
    aggregator.close()
