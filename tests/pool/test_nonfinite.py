"""Non-finite gradients are skipped, counted and reported, and raise an error if they persist."""

from __future__ import annotations

import warnings

import pytest
import torch

from support.sync_worker import Toy, batch, config, launch, make_optimizer, round_robin
from tsugi_kpool.comm.errors import NonFiniteError, SyncError
from tsugi_kpool.pool.stepwise import StepwiseAggregator

# name -> (fields, whether the optimizer is passed)
MODES = {
    "synchronous": ({"aggregation_mode": "synchronous"}, True),
    "synchronous, caller steps": ({"aggregation_mode": "synchronous"}, False),
    "planned": ({"trigger": "noise_scale", "buffer_capacity": 3}, True),
    "planned, caller steps": ({"trigger": "noise_scale", "buffer_capacity": 3, "lr_scaling": "none"}, False),
    "stepwise": ({"buffer_capacity": 3}, True),
    "local": ({"trigger": "noise_scale", "hold_action": "local", "buffer_capacity": 3}, True),
    "discard": ({"trigger": "noise_scale", "hold_action": "discard", "buffer_capacity": 3}, False),
    "amp": ({"trigger": "noise_scale"}, True),
}
BAD = {"nan": float("nan"), "inf": float("inf"), "overflow": 3e38}


class Log:
    def __init__(self):
        self.rows = []

    def write(self, row):
        self.rows.append(row)

    def close(self):
        pass


def run(rank: int, mode: str, steps: int, bad_at, *, bad="nan", adapters=None, limit=None, no_data=False) -> dict:
    """Train a Toy with non-finite gradients wherever ``bad_at(rank, step)``, and return this rank's results."""
    fields, handed_over = MODES[mode]
    model = Toy()
    opt = make_optimizer(model.trained(), "sgd" if fields.get("hold_action") == "discard" else "adamw")
    log = Log()
    aggregator = StepwiseAggregator(
        model.adapters(),
        config(**{"nonfinite_limit": limit, **fields}),
        optimizer=opt if handed_over else None,
        diagnostics=log,
    )
    result = {"decisions": [], "error": None}
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            for step in range(steps):
                active = round_robin(step)
                model.active = list(active)
                aggregator.before_step(step, active)
                weight = 0.0 if no_data and rank == 1 and step % 2 == 0 else 1.0
                if weight:
                    x, y = batch(0, rank, step)
                    (model(x) - y).square().mean().backward()
                found_inf = False
                if bad_at(rank, step) and weight:
                    for i in active if adapters is None else set(active) & set(adapters):
                        model.adapters()[i][0].grad.fill_(BAD[bad])
                if mode == "amp" and weight:
                    found_inf = torch.tensor([float(bad_at(rank, step))])
                out = aggregator.after_backward(step, active, weight=weight, found_inf=found_inf)
                result["decisions"].append([(d.adapter_idx, d.reason) for d in out])
                if mode == "amp" and weight:
                    result.setdefault("found_inf", []).append(found_inf.item())
                opt.step()
                opt.zero_grad()
            aggregator.flush()
            opt.step()
        except (NonFiniteError, SyncError) as error:
            if isinstance(error, NonFiniteError):
                aggregator.state_dict()  # a checkpoint can still be saved
            result |= {"error": f"{type(error).__name__}: {error}", "step": step}
    result["finite"] = all(bool(torch.isfinite(p).all()) for p in model.trained())
    result["params"] = torch.cat([p.detach().flatten() for p in model.trained()])
    result["warned"] = [str(w.message) for w in caught if "NaN or infinite" in str(w.message)]
    result["rows"] = log.rows
    result["held"] = aggregator.held
    aggregator.close()
    return result


def everywhere(rank, step):
    return step >= 4


def on_rank_1(rank, step):
    return rank == 1 and step >= 4


def nowhere(rank, step):
    return False


pytestmark = [pytest.mark.long("starts ranks"), pytest.mark.filterwarnings("ignore:lr_scaling is")]


@pytest.mark.parametrize(("mode", "bad"), zip(MODES, ["nan", "inf"] * len(MODES)))
def test_single_rank_skips_nonfinite(mode, bad):
    result = run(0, mode, 24, everywhere, bad=bad)
    check_nothing_came(mode, [result], (0,))


def check_nothing_came(mode, results, ranks):
    for result in results:
        assert result["finite"] and result["error"] is None
        late = {reason for step in result["decisions"][18:] for _, reason in step}
        # An overlapped FIRE returns before its outcome is known, unless the previous one was skipped.
        assert late <= {"hold_nonfinite", "hold_variance"} and "hold_nonfinite" in late, late
        assert result["decisions"] == results[0]["decisions"]
        rows = [row for row in result["rows"] if row["step"] >= 4]
        applied = [row for row in rows if row["decision"] == "FIRE" and row["step"] - row["m"] * 2 >= 4]
        assert mode == "amp" or not applied, applied
        assert sum(row["nonfinite"] for row in rows) >= 10
        if mode == "amp":  # overflows are expected while a scaler adapts
            assert result["warned"] == []
        else:
            (warned,) = result["warned"]
            for rank in ranks:
                assert str(rank) in warned.split(":", 1)[1]
            assert "adapter" in warned and "step" in warned


@pytest.mark.parametrize("mode", MODES)
def test_persistent_nan_raises(mode):
    result = run(0, mode, 60, everywhere, limit=4)
    assert result["error"].startswith("NonFiniteError: adapter") and "nonfinite_limit is 4" in result["error"]
    assert result["step"] < 30 and result["finite"]


@pytest.mark.parametrize("mode", MODES)
def test_occasional_nan_does_not_raise(mode):
    result = run(0, mode, 20, lambda rank, step: step % 4 < 2, limit=3)
    assert result["error"] is None and result["finite"]
    clean = run(0, mode, 8, nowhere, limit=1)
    assert clean["error"] is None and clean["warned"] == []
    assert all(row["nonfinite"] == 0 for row in clean["rows"])


def test_other_adapters_are_unaffected():
    result = run(0, "planned, caller steps", 30, everywhere, adapters=(0,))
    late = {pair for step in result["decisions"][18:] for pair in step}
    assert (0, "hold_nonfinite") in late and (0, "fire") not in late and (1, "fire") in late
    assert "adapter 0" in result["warned"][0]


def test_late_unscale_detects_overflow():
    """In single-rank synchronous mode, the caller owns the gradients, scaled or not."""
    model, scaler = Toy(), torch.amp.GradScaler("cpu", init_scale=4.0)
    opt = make_optimizer(model.trained())
    aggregator = StepwiseAggregator(model.adapters(), config(aggregation_mode="synchronous"), optimizer=opt)
    for step in range(4):
        active = round_robin(step)
        model.active = list(active)
        aggregator.before_step(step, active)
        x, y = batch(0, 0, step)
        scaler.scale((model(x) - y).square().mean()).backward()
        if step == 1:
            model.adapters()[active[0]][0].grad[0, 0] = float("inf")
        aggregator.after_backward(step, active)
        scaler.step(opt)
        scaler.update()
        opt.zero_grad()
    assert scaler.get_scale() == 2.0 and all(bool(torch.isfinite(p).all()) for p in model.trained())
    # Without a scaler, the optimizer does not see the gradient either.
    start = [p.detach().clone() for p in model.adapters()[0]]
    aggregator.before_step(4, (0,))
    for p in model.adapters()[0]:
        p.grad = torch.full_like(p, float("nan"))
    aggregator.after_backward(4, (0,))
    opt.step()
    assert all(torch.equal(p, s) for p, s in zip(model.adapters()[0], start))


# ---- Two ranks -------------------------------------------------------------------------------------------------------

#: One mode of each kind; the single-rank tests cover all modes.
KINDS = ("synchronous", "planned", "stepwise", "local")


def several(rank: int) -> dict:
    results = {(mode, "on_rank_1"): run(rank, mode, 24, on_rank_1) for mode in MODES}
    for mode in KINDS:
        results[mode, "everywhere"] = run(rank, mode, 24, everywhere)
        results[mode, "limit"] = run(rank, mode, 60, on_rank_1, limit=4)
    results["overflow"] = run(rank, "synchronous", 12, everywhere, bad="overflow")
    results["no data"] = run(rank, "amp", 12, lambda rank, step: rank == 0 and step == 5, no_data=True)
    results["one scaler"] = {"error": one_scaler(rank, first=0)}
    results["one scaler later"] = {"error": one_scaler(rank, first=3)}
    return results


def one_scaler(rank: int, first: int) -> str:
    """Rank 0 passes found_inf from step ``first`` on; rank 1 never does."""
    model = Toy()
    aggregator = StepwiseAggregator(
        model.adapters(), config(trigger="noise_scale", lr_scaling="none", sync_timeout_s=60.0)
    )
    try:
        for step in range(12):
            active = round_robin(step)
            aggregator.before_step(step, active)
            for p in model.trained():
                p.grad = torch.ones_like(p)
            aggregator.after_backward(step, active, found_inf=torch.zeros(1) if rank == 0 and step >= first else False)
    except SyncError as error:
        return str(error)
    finally:
        aggregator.close()
    return "no error"


@pytest.fixture(scope="module")
def two_ranks():
    return launch(2, several, timeout=280)


@pytest.mark.parametrize("mode", KINDS)
def test_all_ranks_skip_nonfinite(two_ranks, mode):
    results = [rank[mode, "everywhere"] for rank in two_ranks]
    check_nothing_came(mode, results, (0, 1))
    assert torch.equal(results[0]["params"], results[1]["params"])


@pytest.mark.parametrize("mode", MODES)
def test_warning_names_nonfinite_rank(two_ranks, mode):
    results = [rank[mode, "on_rank_1"] for rank in two_ranks]
    assert torch.equal(results[0]["params"], results[1]["params"])
    for result in results:
        assert result["finite"] and result["error"] is None
        if mode != "amp":
            (warned,) = result["warned"]
            assert "rank 1 had" in warned


@pytest.mark.parametrize("mode", KINDS)
def test_persistent_nan_raises_on_all_ranks(two_ranks, mode):
    limits = [rank[mode, "limit"] for rank in two_ranks]
    assert limits[0]["error"] == limits[1]["error"] and limits[0]["step"] == limits[1]["step"] < 30
    assert limits[0]["error"].startswith("NonFiniteError: adapter") and "rank 1 had no finite" in limits[0]["error"]


def test_overflowing_sum_is_skipped(two_ranks):
    for result in (rank["overflow"] for rank in two_ranks):
        assert result["finite"] and "hold_nonfinite" in {row["reason"] for row in result["rows"]}


def test_rank_without_data_joins_found_inf_reduce(two_ranks):
    first, second = (rank["no data"] for rank in two_ranks)
    assert first["error"] is None and torch.equal(first["params"], second["params"])
    assert first["found_inf"] == [float(step == 5) for step in range(12)]
    assert second["found_inf"] == [float(step == 5) for step in range(1, 12, 2)]


def test_scaler_on_one_rank_raises(two_ranks):
    for key in ("one scaler", "one scaler later"):
        first, second = (rank[key]["error"] for rank in two_ranks)
        assert first == second and "found_inf" in first and "on every rank that has data" in first
    assert "rank 1 passed no found_inf tensor" in two_ranks[0]["one scaler"]["error"]
