"""The router's Python binding. Its properties are tested in src/pool/router.rs."""

from __future__ import annotations

import pytest
import torch  # noqa: F401  the native library finds libtorch through the process

from tsugi_kpool._native import Router

STRATEGIES = ("round_robin", "random", "loss_aware")


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_resumed_router_makes_same_choices(strategy):
    whole = Router(strategy, 7, 3, 11)
    chosen = []
    for step in range(40):
        if step == 17:
            losses, digest = whole.losses, whole.digest(step)
        chosen.append(whole.select(step))
        whole.record_loss(list(chosen[-1]), 1.0 / (1 + step))
    resumed = Router(strategy, 7, 3, 11)
    resumed.losses = losses
    assert resumed.digest(17) == digest
    for step in range(17, 40):
        assert resumed.select(step) == chosen[step]
        resumed.record_loss(list(chosen[step]), 1.0 / (1 + step))
    assert resumed.losses == whole.losses


def test_round_robin_selection():
    router = Router("round_robin", 8, 2, 0)
    assert [router.select(t) for t in range(5)] == [(0, 1), (2, 3), (4, 5), (6, 7), (0, 1)]
    assert Router("round_robin", 3, 2, 0).select(1) == (0, 2)
    assert router.select(2**64 - 1) == (6, 7)
