"""A rank of local SGD that stalls does not stall the others.

No test measures a time. A rank stalls until another has reached a later step, so a wait for it would never end.
"""

import json
import logging
import math
import os
import time
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from peft import LoraConfig, get_peft_model
from torch import nn

from support.stalls import has_reached, reach, stall_until
from support.sync_worker import together
from tsugi_kpool import BalancedBatchSampler, SyncConfig, SyncError, attach
from tsugi_kpool.__main__ import main
from tsugi_kpool.comm import wire
from tsugi_kpool.comm.ranks import Ranks
from tsugi_kpool.sync import lead
from tsugi_kpool.sync.pacing import Pacing

pytestmark = pytest.mark.long("starts ranks")

RANKS, RATE = 3, 1e-3
LAST = RANKS - 1
#: The trigger, and the largest number of ranks that the variance trigger serves with one collective.
KINDS = {"round-robin": ("round_robin", 4), "variance": ("variance", 4), "relayed variance": ("variance", 1)}


class Run:
    """Gradients that do not depend on the weights, so that the result of every schedule is known."""

    def __init__(self, kind="round-robin", **fields):
        trigger, wire.FEW_RANKS = KINDS[kind]
        torch.manual_seed(0)
        self.model = get_peft_model(nn.Sequential(nn.Linear(256, 256)), LoraConfig(target_modules=["0"]))
        self.parameters = [p for p in self.model.parameters() if p.requires_grad]
        self.optimizer = torch.optim.SGD(self.parameters, lr=RATE)
        config = SyncConfig(**{"trigger": trigger, "fragments_per_sync": 1, "sync_timeout_s": 120.0, **fields})
        self.sync = attach(self.model, optimizer=self.optimizer, config=config)
        self._start = self.weights()

    def weights(self):
        return nn.utils.parameters_to_vector(self.parameters).detach().clone()

    def moved(self):
        return (self.weights() - self._start) / RATE

    def train(self, steps, gradient=-1.0):
        for _ in range(steps):
            with self.sync.step():
                for p in self.parameters:
                    p.grad = torch.full_like(p, gradient)
            self.optimizer.step()


def all_equal(tensors):
    return all(torch.equal(tensor, tensors[0]) for tensor in tensors)


# ---- Scenarios, which run on every rank ------------------------------------------------------------------------------


def stalled(rank, kind, folder):
    """The last rank stalls until the others have ended. They then answer its syncs."""
    run = Run(kind, diagnostics_dir=folder)
    run.train(10)
    if rank == LAST:
        stall_until(folder, range(LAST), 100, and_s=0.3)
    run.train(90)
    reach(folder, rank, 100)
    run.sync.finish()
    shared = torch.cat([f.global_params for f in run.sync.engine._fragments])
    run.sync.close()
    return shared, run.weights(), run.sync.summary()


def answered(rank, kind, folder):
    """The last rank stalls until the others' global weights have moved far, which takes syncs with all ranks."""
    run = Run(kind)
    engine = run.sync.engine
    start = torch.cat([f.global_params for f in engine._fragments])
    run.train(10)
    if rank == LAST:
        before = run.weights()
        stall_until(folder, range(LAST), 0)
        assert torch.equal(run.weights(), before), "the weights must not change during a step"
        run.train(1)
    while rank != LAST and (torch.cat([f.global_params for f in engine._fragments]) - start).mean() < 60 * RATE:
        run.train(1)
        time.sleep(0.005)
    reach(folder, rank, 0)
    moved = run.moved().mean().item()
    run.sync.close()
    return moved, run.weights()


def weighted(rank):
    """Rank 0 takes 1 step up, and the others 3 steps down, before any sync is due."""
    run = Run(wire_dtype="float32", num_fragments=1, compression=1e4)
    run.train(1, 0.0)
    run.sync.flush()
    run.sync.engine._pacing.spend(1, 100, 100)
    run.train(*((1, -1.0) if rank == 0 else (3, 1.0)))
    run.sync.close()
    return run.moved()


def bounded(rank, folder):
    """The last rank stalls until the others wait. Return how far they had come, and what they said."""

    def notice(*arguments):
        if f"rank {LAST} on" in arguments[-1]:
            reach(folder, rank, 1000)

    log = logging.getLogger("tsugi_kpool.sync.ahead")
    with (
        mock.patch.object(lead, "MAX_LEAD_STEPS", 20),
        mock.patch.object(Pacing, "link", math.inf),  # a slow link adds to the lead, and so would a busy machine
        mock.patch.object(log, "warning", side_effect=notice) as said,
    ):
        run, furthest = Run(), None
        for step in range(200):
            has_full_lead = not math.isnan(run.sync.engine._pacing.speeds.longest_step_s)
            if rank == LAST and step >= 5 and has_full_lead and furthest is None:
                stall_until(folder, range(LAST), 1000)
                furthest = max(at for at in range(200) if has_reached(folder, 0, at) or not at)
            run.train(1)
            reach(folder, rank, step)
        run.sync.close()
    return furthest, [call.args[0] % call.args[1:] for call in said.call_args_list], run.weights()


def unequal(rank, kind):
    """Rank 0 ends right after a flush, and rank 1 between two of the last rank's."""
    run, moved = Run(kind), {}
    for step in range(1, (10, 15, 45)[rank] + 1):
        run.train(1)
        if step % 10 == 0:
            run.sync.flush()
            moved[step] = run.moved()
    run.sync.close()
    return run.weights(), run.moved() - moved.get(20, 0), run.sync.current_step


def saved_at_unequal_steps(rank, folder):
    run = Run()
    run.train(4 + 3 * rank)
    run.sync.save(folder)
    weights = run.weights()
    run.train(5 + rank)  # syncs are pending when the state is loaded

    nn.utils.vector_to_parameters(weights.clone(), run.parameters)
    run.sync.load(folder)
    loaded = run.sync.current_step, torch.equal(run.weights(), weights)
    run.train(5)
    run.sync.close()
    return loaded, run.weights()


def with_own_collectives(rank, kind):
    """The program has a barrier now and then, and each rank in turn is slow. The lead is short, so ranks reach it."""
    with mock.patch.object(lead, "MAX_LEAD_STEPS", 4):
        run = Run(kind)
        for step in range(90):
            time.sleep(0.02 * (step // 10 % RANKS == rank))
            run.train(1)
            if step % 13 == 0:
                dist.barrier()
            if step % 17 == 0:
                assert run.sync.gather(step) == [step] * RANKS
        run.sync.close()
    return run.weights()


def with_nan(rank, kind, folder):
    """Rank 0 has one bad step while the last rank stalls. Return whether it has recovered by itself."""
    run = Run(kind, nonfinite_limit=20)
    run.train(5)
    if rank == LAST:
        stall_until(folder, [0], 100)
    run.train(10)
    with mock.patch("warnings.warn_explicit"):
        run.train(1, math.nan if rank == 0 else -1.0)
        run.train(84)
    is_finite = bool(run.weights().isfinite().all())
    reach(folder, rank, 100)
    run.sync.close()
    return is_finite, run.sync.engine.rollbacks, run.weights()


def closing_after_the_same_error(rank, folder):
    run = Run()
    run.train(2)  # a longer lead needs the time of a step
    if rank == LAST:
        stall_until(folder, [0], 20, and_s=0.2)
    try:
        run.train(18)
        reach(folder, rank, 20)
        raise StopIteration
    except StopIteration:
        run.sync.close()
    return run.weights()


def without_a_flush(rank, folder):
    """The others have left by the time that the last rank takes most of its steps. It then tries one more."""
    run = Run()
    run.train(2)
    if rank == LAST:
        stall_until(folder, range(LAST), 20)
    with mock.patch("warnings.warn_explicit") as warn:
        run.train(18)
    if rank == LAST:
        with pytest.raises(SyncError, match="rank [01] closed its pool"):
            run.train(100)
    run.sync.close(flush=False)
    reach(folder, rank, 20)
    return [call.args[0] for call in warn.call_args_list]


def order_of_collectives(rank, folder):
    """Return the collectives on each group, with the backend that the job would use for a GPU."""
    launches = {}

    def launch(self, what, collective, *tensors, plain=Ranks._launch, **options):
        group = "data" if options["group"] is self._data else "control"
        launches.setdefault(group, []).append((collective.__name__, tensors[-1].numel()))
        return plain(self, what, collective, *tensors, **options)

    with (
        mock.patch.object(Ranks, "_launch", launch),
        mock.patch("tsugi_kpool.comm.ranks._backend_of", lambda group, on: "gloo" if group is None else "nccl"),
    ):
        stalled(rank, "round-robin", folder)
    return launches


def with_a_sampler(rank, global_batch, folder):
    """The ranks exchange their speeds every 10 steps. Return the rows of this rank."""
    run, rows = Run(), []
    size = 2 * RANKS if global_batch else 2
    sampler = BalancedBatchSampler(range(2 * RANKS * 70), size, run.sync, global_batch=global_batch)
    with mock.patch("tsugi_kpool.sync.batch_sizer.StepTimer.stop", lambda _, samples, tokens: [(samples, 0, 0.01)]):
        for step, batch in enumerate(sampler):
            if (rank, step) == (LAST, 15):
                stall_until(folder, [0], 69)
            with sampler.step(len(batch)):
                rows += batch
            reach(folder, rank, step)
    run.sync.close()
    return rows


def closing_after_an_error(rank):
    run = Run()
    try:
        run.train(5 if rank == 0 else 100_000)
        raise KeyError("of rank 0")
    except KeyError:
        with pytest.raises(SyncError):
            run.sync.close()
    except SyncError as error:
        run.sync.close(flush=False)
        return error.first, str(error)


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    return {kind: tmp_path_factory.mktemp("diagnostics") for kind in KINDS}


@pytest.fixture(scope="module")
def results(tmp_path_factory, folders):
    def new():
        return tmp_path_factory.mktemp("marks")

    calls = {}
    for kind in KINDS:
        calls["stalled", kind] = stalled, kind, folders[kind]
        calls["answered", kind] = answered, kind, new()
        calls["unequal", kind] = unequal, kind
        calls["own collectives", kind] = with_own_collectives, kind
        calls["nan", kind] = with_nan, kind, new()
    calls |= {("sampler", is_global): (with_a_sampler, is_global, new()) for is_global in (False, True)}
    calls |= {
        "weighted": (weighted,),
        "bounded": (bounded, new()),
        "saved": (saved_at_unequal_steps, new()),
        "same error": (closing_after_the_same_error, new()),
        "no flush": (without_a_flush, new()),
        "order": (order_of_collectives, new()),
        "error": (closing_after_an_error,),
    }
    return together(RANKS, calls, timeout=500.0)


@pytest.mark.parametrize("kind", KINDS)
def test_others_train_on_and_all_end_equal(results, kind):
    shared, weights, _ = zip(*results["stalled", kind])
    assert all_equal(shared) and all_equal(weights)


@pytest.mark.parametrize("kind", KINDS)
def test_syncs_go_on_during_a_stall_and_the_rank_gets_them_afterwards(results, kind):
    moved, weights = zip(*results["answered", kind])
    assert moved[LAST] > 50 and all_equal(weights)


def test_each_delta_is_weighted_by_its_steps(results):
    assert all_equal(results["weighted"])
    assert results["weighted"][0].mean().item() == pytest.approx((1 * 1 - 2 * 3 * 3) / 7, rel=1e-3)


def test_a_rank_waits_beyond_its_lead_and_says_for_whom(results):
    furthest, said, weights = zip(*results["bounded"])
    assert 20 <= furthest[LAST] < 100 and all_equal(weights)
    for rank in range(LAST):
        assert len(said[rank]) <= 4, "one for the network, and one for each set of other ranks"
        assert all(message.startswith(f"rank {rank} is ") for message in said[rank])
        assert any(f"rank {LAST} on {os.uname().nodename}" in message for message in said[rank])


@pytest.mark.parametrize("kind", KINDS)
def test_ranks_may_take_unequal_numbers_of_steps(results, kind):
    weights, moved, steps = zip(*results["unequal", kind])
    assert all_equal(weights) and steps == (45, 45, 45)
    assert moved[LAST].mean().item() == pytest.approx(25, rel=1e-3), "the steps that it took alone count in full"


def test_a_checkpoint_of_unequal_steps_loads_while_syncs_are_pending(results):
    loaded, weights = zip(*results["saved"])
    assert loaded == ((4, True),) * RANKS and all_equal(weights)


@pytest.mark.parametrize("kind", KINDS)
def test_collectives_of_the_program_do_not_deadlock(results, kind):
    assert all_equal(results["own collectives", kind])


@pytest.mark.parametrize("kind", KINDS)
def test_a_rank_that_is_ahead_recovers_from_nan_without_the_late_sync(results, kind):
    is_finite, rollbacks, weights = zip(*results["nan", kind])
    assert all(is_finite) and rollbacks == (1, 0, 0)
    assert all_equal(weights) and weights[0].isfinite().all()


def test_ranks_may_close_in_the_handler_of_an_error_that_all_have(results):
    assert all_equal(results["same error"])


def test_a_rank_that_is_behind_completes_the_steps_of_those_that_end_without_a_flush(results):
    (warning,) = results["no flush"][LAST]
    assert warning.startswith("ranks 0, 1 ended without a flush")


def test_an_error_of_one_rank_stops_the_others(results):
    for first, message in results["error"][1:]:
        assert first == 0 and "KeyError: 'of rank 0'" in message


def test_each_group_gets_its_collectives_in_one_order_and_nccl_gets_no_sync(results):
    first, *others = results["order"]  # creating a group of NCCL would have failed
    assert len(first["data"]) > 10 and all(other == first for other in others)


@pytest.mark.parametrize("is_global", [False, True])
def test_the_sampler_lets_a_rank_run_ahead_and_hands_out_each_row_once(results, is_global):
    assert sorted(row for rows in results["sampler", is_global] for row in rows) == [*range(2 * RANKS * 70)]


def test_summary_and_report_name_the_host(results, folders):
    late, folder = f"rank {LAST} on {os.uname().nodename}", folders["round-robin"]
    assert f"waited for   {late}: " in results["stalled", "round-robin"][0][2]

    rows = [json.loads(line) for line in Path(folder, "steps-rank0.jsonl").read_text().splitlines()]
    assert rows[-1]["waited_for"][late] > 0.2
    assert main(["report", str(folder), "--out", str(folder / "report.html")]) == 0
    assert f"<td>{late}: " in (folder / "report.html").read_text()
