"""Pool state on multiple ranks, with real processes, gloo and accelerate's save_state."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from support.pool_models import adapters
from support.sync_worker import launch
from test_state import HELD, Run, content, signed
from tsugi_kpool import attach
from tsugi_kpool.checkpoints import state as state_
from tsugi_kpool.comm.errors import SyncError

pytestmark = pytest.mark.long("multi-process runs resumed at different world sizes")

#: Launch timeout in seconds. Processes start slowly on a loaded machine.
LIMIT = 300.0

SETTINGS = {
    "synchronous": dict(),
    "planned": HELD,
    "stepwise": HELD | dict(trigger="variance", buffer_convergence_eps=1e-3),
}


def loss_of(model, step: int, rank: int) -> torch.Tensor:
    x = torch.randn(5, 12, generator=torch.Generator().manual_seed(1000 * step + rank))
    return (model(x) - x[:, :7].sin()).square().mean()


def train(run: Run, steps: int, call=None) -> Run:
    for _ in range(steps):
        with run.pool.step():
            loss_of(call or run.model, run.pool.current_step, run.pool.rank).backward()
        run.optimizer.step()
        run.optimizer.zero_grad()
    return run


def flat(model) -> torch.Tensor:
    return torch.cat([value.flatten() for value in adapters(model).values()])


def error_of(call, *arguments) -> str:
    try:
        call(*arguments)
    except (ValueError, OSError) as error:
        return f"{type(error).__name__}: {error}"
    return "no error"


# ---- per-rank files --------------------------------------------------------------------------------------------------


def save(rank, folder, settings, steps):
    """Save after ``steps`` with reductions in flight, train on, and return the saved and final state."""
    run = train(Run(**settings), steps)
    others = run.others()
    run.pool.save(folder, finish=False)
    held = [a.flat.clone() for a in run.pool._aggregator._adapters]
    run.pool.finish()
    train(run, 8).pool.flush()
    return {"others": others, "held": held, "end": flat(run.model)}


def load(rank, folder, settings, others):
    """Resume from the files of any number of ranks."""
    run = Run(**settings).restore_weights(others)
    run.pool.load(folder)
    held = [a.flat.clone() for a in run.pool._aggregator._adapters]
    train(run, 8).pool.flush()
    return {"held": held, "end": flat(run.model)}


def load_invalid(rank, folder, settings, others):
    """Return this rank's errors when rank 1's file is corrupt, missing or from a different step."""
    run = train(Run(**settings), 2)
    run.pool.flush()  # so the weights differ from those at save time
    before, errors = content(run.pool.state_dict()), {}
    mine = Path(folder) / f"kpool_state_rank{rank}.pt"
    good = mine.read_bytes()
    run_at_3 = signed({**state_.read(mine), "step": 3, "aggregator": {**state_.read(mine)["aggregator"], "step": 2}})
    dist.barrier()
    for damage in ("cut", "gone", "another step"):
        if rank == 1:
            if damage == "cut":
                mine.write_bytes(good[:1000])
            elif damage == "gone":
                mine.unlink()
            elif damage == "another step":
                for entry in run_at_3["aggregator"]["adapters"]:
                    entry.update(held=0, flight=None, first_step=0)
                run_at_3["aggregator"]["pending"] = None
                state_.write(signed(run_at_3), mine)
        dist.barrier()
        errors[damage] = error_of(run.pool.load, folder)
        assert content(run.pool.state_dict()) == before
    if rank == 1:
        mine.write_bytes(good)
    dist.barrier()
    run.pool.load(folder)
    # Load the two states explicitly.
    pair = [state_.read(Path(folder) / f"kpool_state_rank{r}.pt") for r in (0, 1)]
    run.pool.load_state_dict(pair)
    errors["order"] = error_of(run.pool.load_state_dict, pair[::-1])
    errors["alone"] = error_of(run.pool.load_state_dict, pair[0])
    return errors


def saved_and_loaded(rank, folder, settings):
    first = save(rank, folder, settings, 6)
    dist.barrier()
    again = load(rank, folder, settings, first["others"])
    dist.barrier()
    return first, again, load_invalid(rank, folder, settings, first["others"])


@pytest.mark.sample(1)
@pytest.mark.parametrize("name", SETTINGS)
def test_two_ranks_resume_exactly_and_fail_together(name, tmp_path):
    results = launch(2, saved_and_loaded, str(tmp_path), SETTINGS[name], timeout=LIMIT)
    (first, again, errors), (_, other, other_errors) = results
    assert torch.equal(first["end"], again["end"]) and torch.equal(first["end"], other["end"])

    assert "rank 1 rejected its state, so no rank loaded one" in errors["cut"] and "truncated" in errors["cut"]
    assert "rank1.pt is truncated or corrupted" in other_errors["cut"]
    assert "rank 1 rejected its state" in errors["gone"] and "FileNotFoundError" in other_errors["gone"]
    both = "ValueError: the ranks' states differ in step: rank 0 is at step 6, rank 1 is at step 3. Nothing"
    assert errors["another step"].startswith(both) and other_errors["another step"].startswith(both)
    assert "state has ranks [1, 0], expected 0 to 1 in order" in errors["order"]
    # Rank 0's state is valid, but rank 0 must report rank 1's failure.
    assert "rank 1 rejected its state" in errors["alone"] and "all_ranks=True" in other_errors["alone"]


@pytest.mark.sample(2)
@pytest.mark.parametrize(("then", "now"), [(3, 2), (2, 1), (1, 2)])
def test_resume_with_different_world_size(then, now, tmp_path):
    saved = launch(then, save, str(tmp_path), HELD, 5, timeout=LIMIT)
    loaded = launch(now, load, str(tmp_path), HELD, saved[0]["others"], timeout=LIMIT)
    assert all(torch.equal(each["end"], loaded[0]["end"]) for each in loaded)
    for i in range(4):
        before, after = (torch.stack([each["held"][i] for each in results]).sum(0) for results in (saved, loaded))
        torch.testing.assert_close(after, before)
    # If one file is missing, no rank loads anything.
    if then > 1:
        os.unlink(tmp_path / f"kpool_state_rank{then - 1}.pt")
        (errors, *_) = launch(now, load_error, str(tmp_path), timeout=LIMIT)
        assert f"kpool_state_rank{then - 1}.pt" in errors


def load_error(rank, folder):
    run = train(Run(**HELD), 2)
    before = content(run.pool.state_dict())
    errors = error_of(run.pool.load, folder)
    assert content(run.pool.state_dict()) == before
    return errors


# ---- accelerate --------------------------------------------------------------------------------------------------------


def accelerator_of(rank, **handlers):
    from accelerate import Accelerator, DistributedDataParallelKwargs

    size = str(dist.get_world_size())
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=size, LOCAL_WORLD_SIZE=size)
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
    return Accelerator(cpu=True, kwargs_handlers=[DistributedDataParallelKwargs(**handlers)] if handlers else None)


def with_accelerate(rank, folder, settings):
    """Call prepare, attach to the inner model, save_state mid-run, and load_state in a new run."""
    accelerator = accelerator_of(rank, find_unused_parameters=True)
    ends = []
    for resume in (False, True):
        run = Run(**settings)
        run.pool.close(flush=False)
        call, optimizer = accelerator.prepare(run.model, run.optimizer)
        run.pool = attach(run.model, optimizer=run.optimizer)
        accelerator.register_for_checkpointing(run.pool)
        if resume:
            accelerator.load_state(folder)
            assert run.pool.current_step == 6
        else:
            train(run, 6, call)
            accelerator.save_state(folder)
            own = run.pool.state_dict(finish=False)
            assert own["aggregator"]["rank"] == rank and "ranks" not in own
        train(run, 8, call).pool.flush()
        ends.append(flat(run.model))
        run.pool.close()
        accelerator._custom_objects.clear()
        accelerator._models.clear()
        accelerator._optimizers.clear()
    bare = train(Run(**settings), 14)
    bare.pool.flush()
    return ends, flat(bare.model)


@pytest.mark.sample(1)
@pytest.mark.parametrize("name", ["planned", "stepwise"])
def test_accelerate_saves_all_ranks(name, tmp_path):
    results = launch(2, with_accelerate, str(tmp_path), SETTINGS[name], timeout=LIMIT)
    (whole, resumed), bare = results[0]
    assert all(torch.equal(end, whole) for ends, _ in results for end in ends)
    assert torch.equal(whole, resumed) and torch.equal(whole, bare)
    # accelerate's file is an ordinary state that covers both ranks.
    run = Run(**SETTINGS[name])
    run.pool.load_state_dict(torch.load(tmp_path / "custom_checkpoint_0.pkl", weights_only=True))
    assert run.pool.current_step == 6


# ---- Ctrl-C ------------------------------------------------------------------------------------------------------------


def interrupted(rank, folder, settings, after_s):
    """Interrupt both ranks after ``after_s`` seconds and save from the handler."""
    run = Run(**settings, sync_timeout_s=5.0)
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    dist.barrier()
    signal.setitimer(signal.ITIMER_REAL, after_s)
    try:
        while True:
            train(run, 1)
    except (KeyboardInterrupt, SyncError):
        signal.setitimer(signal.ITIMER_REAL, 0)
    run.pool.save(folder)
    state = run.pool.state_dict()
    assert state["step"] == state["aggregator"]["step"] + 1 == run.pool.current_step
    return state["step"], run.others()


def resume_run(rank, folder, settings, others):
    run = Run(**settings).restore_weights(others)
    run.pool.load(folder)
    start = run.pool.current_step
    train(run, 5).pool.flush()
    return start, flat(run.model)


@pytest.mark.sample(1)
@pytest.mark.parametrize("after_s", [0.05, 0.11])
def test_resume_after_ctrl_c(after_s, tmp_path):
    """The ranks may stop at different steps, or after only one of them has applied a FIRE."""
    results = launch(2, interrupted, str(tmp_path), HELD, after_s, timeout=LIMIT)
    (start, end), (other_start, other) = launch(2, resume_run, str(tmp_path), HELD, results[0][1], timeout=LIMIT)
    assert start == other_start and start in [step for step, _ in results] and torch.equal(end, other)
    ((alone, _),) = launch(1, resume_run, str(tmp_path), HELD, results[0][1], timeout=LIMIT)
    assert alone == start
