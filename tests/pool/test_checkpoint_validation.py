"""Checkpoint validation, and redistribution of buffers when the world size changes."""

from __future__ import annotations

import copy
import re
from types import SimpleNamespace

import pytest
import torch

from support.sync_worker import Toy, advance, config
from tsugi_kpool.checkpoints import checks as shared_checkpoint
from tsugi_kpool.checkpoints.checks import validate_across_ranks
from tsugi_kpool.pool import checkpoint
from tsugi_kpool.pool.stepwise import StepwiseAggregator


@pytest.fixture(scope="module")
def one():
    """An aggregator with accumulated gradients, and its state."""
    model = Toy()
    aggregator = StepwiseAggregator(model.adapters(), config())
    for step in range(3):
        advance(aggregator, model, step, 0)
    aggregator.finish()
    yield aggregator, aggregator.state_dict()
    aggregator.close()


def states_of(one, ranks, size):
    """Return states for a world of ``size``, with each rank's gradients equal to rank + 1."""
    states = []
    for rank in ranks:
        states.append({**copy.deepcopy(one[1]), "rank": rank, "world_size": size, "pending": None})
        for entry in states[-1]["adapters"]:
            entry["sum"] = torch.full((entry["numel"],), rank + 1.0)
            entry["loss"] = torch.full((2,), rank + 1.0, dtype=torch.float64)
    return states


def load(one, states, rank, size):
    kind = checkpoint.PoolKind(size, rank, (states[0]["hold_action"],), states[0]["agreement"], None)
    return checkpoint.fitting(states, kind, one[0]._adapters)


@pytest.mark.parametrize(
    ("saved", "size", "rank", "ranks", "total"),
    [
        ([0, 1], 2, 1, 2, 2.0),
        ([1], 2, 1, 2, 2.0),
        ([0, 1, 2], 3, 0, 2, 1.0 + 3.0),
        ([0, 1, 2], 3, 1, 2, 2.0),
        ([0, 1], 2, 0, 1, 1.0 + 2.0),
        ([0], 1, 0, 3, 1.0),
        ([0], 1, 2, 3, 0.0),
        ([0, 1], 2, 2, 3, 0.0),
    ],
)
def test_each_gradient_is_loaded_once(one, saved, size, rank, ranks, total):
    found = load(one, states_of(one, saved, size), rank, ranks)
    assert {entry["sum"].unique().item() for entry in found["adapters"]} == {total} and found["step"] == 2
    assert {entry["loss"].unique().item() for entry in found["adapters"]} == {total}


@pytest.mark.parametrize(("saved", "size", "rank", "ranks"), [([0], 2, 1, 2), ([0], 2, 0, 1), ([1], 2, 1, 3)])
def test_state_of_other_rank_raises(one, saved, size, rank, ranks):
    said = f"state was saved by rank {saved[0]} of {size}, but this is rank {rank} of {ranks} (got ranks {saved}"
    with pytest.raises(ValueError, match=re.escape(said)):
        load(one, states_of(one, saved, size), rank, ranks)


def test_adapter_size_mismatch_raises(one):
    with pytest.raises(ValueError, match="state has adapters of"):
        StepwiseAggregator(Toy(r=3).adapters(), config()).load_state_dict(one[1])


@pytest.mark.parametrize(("saved", "size"), [([1, 0], 2), ([0, 2], 3), ([0, 1], 3)])
def test_unordered_or_incomplete_states_raise(one, saved, size):
    with pytest.raises(ValueError, match=re.escape(f"state has ranks {saved}, expected 0 to {size - 1} in order")):
        load(one, states_of(one, saved, size), 0, 2)


def test_step_mismatch_reports_next_step(one):
    states = states_of(one, [0, 1], 2)
    states[1]["step"] = 1
    with pytest.raises(ValueError, match="rank 0 is at step 3, rank 1 is at step 2"):
        load(one, states, 0, 2)


def test_pending_record_needs_all_ranks(one, monkeypatch):
    monkeypatch.setattr(checkpoint, "_check_fit", lambda *_: None)
    states = states_of(one, [0, 1], 2)
    for state in states:
        state["pending"] = "a record"
    assert [load(one, states, 0, ranks)["pending"] for ranks in (2, 1, 3)] == ["a record", None, None]
    states[1]["pending"] = None
    assert load(one, states, 0, 2)["pending"] is None


def test_new_rank_gets_zero_residual(one):
    states = states_of(one, [0], 1)
    left = torch.ones(states[0]["adapters"][0]["numel"])
    states[0]["adapters"][0]["rest"] = (left, 2.0)
    for rank, (flat, weight) in [(0, (left, 2.0)), (1, (left * 0, 0.0))]:
        rest, other = (entry["rest"] for entry in load(one, states, rank, 3)["adapters"][:2])
        assert torch.equal(rest.flat, flat) and rest.weight == weight and other is None


def test_residuals_are_summed(one):
    states = states_of(one, [0, 1], 2)
    for state in states:
        entry = state["adapters"][0]
        entry["rest"] = (entry["sum"] * 2, state["rank"] + 1.0)
    rest = load(one, states, 0, 1)["adapters"][0]["rest"]
    assert rest.flat.unique().item() == 6.0 and rest.weight == 3.0


def compare(monkeypatch, read, *others):
    """Run ``compared`` against the replies ``others``; return what it sent, and its result or error."""
    monkeypatch.setattr(shared_checkpoint, "replicated_checksum", lambda resumed: "alike")
    told = []

    def gather_objects(what, answer):
        told.append(answer)
        return [answer, *others]

    ranks = SimpleNamespace(names=[4, 6][: 1 + len(others)], gather_objects=gather_objects)
    try:
        return told, validate_across_ranks(ranks, read)
    except ValueError as error:
        return told, str(error)


def test_inconsistent_states_raise(monkeypatch):
    def read():
        return {"step": 5, "pending": "a record"}

    mine = ("", 6, "alike", True)
    told, found = compare(monkeypatch, read, mine)
    assert told == [mine] and found["pending"] == "a record"
    assert compare(monkeypatch, read, ("", 6, "alike", False))[1]["pending"] is None
    for other, said in [
        (("", 4, "alike", True), "the ranks' states differ in step: rank 4 is at step 6, rank 6 is at step 4."),
        (("", 6, "other", True), "the ranks' states are all at step 6 but inconsistent:"),
        (("damaged", None, None, False), "rank 6 rejected its state, so no rank loaded one: damaged"),
    ]:
        assert compare(monkeypatch, read, other)[1].startswith(said)


def test_rejected_state_is_reported_to_peers(monkeypatch):
    def read():
        raise ValueError("damaged")

    assert compare(monkeypatch, read) == ([("damaged", None, None, False)], "damaged")
