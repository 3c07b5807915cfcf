"""Every plan with every failure, under torchrun and with a folder per host: the run ends as an undisturbed one does.

The seed chooses the rank that fails, the step, and what the user does about a stalled rank.
"""

import contextlib
import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

import pytest

from support import forked
from support.causal_models import save_model
from support.torchrun import Job
from tsugi_kpool.finetuning.folder import last_checkpoint
from tsugi_kpool.runlog.server import Server

pytestmark = [pytest.mark.long("runs torchrun"), pytest.mark.skipif(sys.platform != "linux", reason="stops processes")]

STEPS = 40


class Plan(NamedTuple):
    line: str
    row_s: list[int]
    link_s: float = 60
    hosts: int = 2
    #: The steps before a failure that may have to be repeated.
    lag: int = 1

    @property
    def ranks_per_host(self):
        return len(self.row_s) // self.hosts

    @property
    def training_ranks(self):
        return [rank for rank, seconds in enumerate(self.row_s) if seconds == 1]


PLANS = {
    "DDP on one host": Plan("2 ranks use DDP", [1, 1], hosts=1),
    "DDP": Plan("2 ranks use DDP", [1, 1], link_s=0),
    "rank 1 stands by": Plan("1 of 2 ranks trains alone", [1, 20]),
    "rank 0 stands by": Plan("1 of 2 ranks trains alone", [20, 1]),
    "ranks 0 and 1 stand by": Plan("2 of 4 ranks use DDP", [20, 20, 1, 1]),
    "local SGD": Plan("2 ranks use local SGD", [1, 1], lag=STEPS),
    "local SGD of two ranks per host": Plan("local SGD as 2 workers", [1, 1, 1, 1], lag=STEPS),
    "local SGD, rank 0 stands by": Plan("local SGD as 2 workers", [40, 1, 1], hosts=3, lag=STEPS),
    "coordinator": Plan("because a coordinator needs it", [1, 1], lag=STEPS),
}
SIGNALS = {"Ctrl-C": "SIGINT", "SIGTERM": "SIGTERM", "SIGHUP": "SIGHUP"}
FAILURES = ["NaN gradient", *SIGNALS, "killed rank", "stalled rank", "full disk"]


def results(out):
    return json.loads(Path(out, "train_results.json").read_text())


def fall_in_loss(out):
    losses = results(out)["held_out_loss"]
    return losses["0"] - losses[str(STEPS)]


@pytest.fixture(scope="module")
def command(tmp_path_factory):
    folder = tmp_path_factory.mktemp("inputs")
    letters = "abcdefghijklmnopqrstuvwxyz" * 2
    rows = [{"text": letters[start : start + length]} for start in range(26) for length in range(10, 24)]
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))

    options = f"--use-cpu --dtype float32 --lr 1e-2 --max-steps {STEPS} --out disk/out".split()
    return ["train", save_model(folder / "model"), str(folder / "rows.jsonl"), *options]


@pytest.fixture(scope="module")
def undisturbed(command, tmp_path_factory):
    """The fall in held-out loss of one process."""
    out = tmp_path_factory.mktemp("undisturbed")
    assert forked.run("-m", "tsugi_kpool", *command, "--out", out).returncode == 0
    assert fall_in_loss(out) > 2
    return fall_in_loss(out)


class Run:
    def __init__(self, name, command, forks=True):
        self.plan, self.command, self._forks = PLANS[name], list(command), forks
        self.hosts = [Path(f"host{index}").absolute() for index in range(self.plan.hosts)]
        for host in self.hosts:
            (host / "disk").mkdir(parents=True, exist_ok=True)

    @property
    def out(self):
        return self.hosts[0] / "disk/out"

    def start(self, **setup):
        plan = self.plan
        setup |= {"row_s": plan.row_s, "link_s": plan.link_s}
        return Job(self.hosts, plan.ranks_per_host, self.command, self._forks, **setup)

    def finish(self, **setup):
        with self.start(**setup) as job:
            assert not any(job.wait()), job.output
            return job.output

    def fail(self, **setup):
        with self.start(**setup) as job:
            assert all(job.wait()), job.output
            return job.output

    def interrupt(self, step=10):
        with self.start(victim=0, pause_step=step) as job:
            with job.paused(0):
                job.signal_rank(0, signal.SIGINT)
            assert all(job.wait()), job.output
            return job.output

    def resume_as_told(self, output):
        (without,) = set(re.findall(r"un the same command(?: without (\S+))? to resume", output)) or pytest.fail(output)
        self.command = [argument for argument in self.command if argument != without]
        return self.finish()


def resumed_step(output):
    return int(found[1]) if (found := re.search(r"resuming after step (\d+)", output)) else 0


@contextlib.contextmanager
def small_disk(folder):
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=16m", "tmpfs", folder], capture_output=True).returncode:
        pytest.skip("mounting a small disk needs root")
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


def stall(job, victim, host, draw):
    """The others say for whom they wait. Then the rank recovers, or the user presses Ctrl-C and ends it."""
    job.signal_rank(victim, signal.SIGSTOP)
    notice = f" s for rank {victim}, in order to"
    earlier = job.output.count(notice)
    job.wait_until(lambda: job.output.count(notice) > earlier)
    if draw.random() < 0.25:
        job.signal_rank(victim, signal.SIGCONT)
        return

    for launcher in job.launchers:
        launcher.send_signal(signal.SIGINT)
    for index, launcher in enumerate(job.launchers):
        if index != host:
            assert "forcefully" not in launcher.wait().stderr, job.output
    job.signal_rank(victim, signal.SIGKILL)


def disturb(job, failure, victim, host, draw):
    if failure == "killed rank":
        time.sleep(draw.choice([0, 1]))  # the others are computing, or waiting
        job.signal_rank(victim, signal.SIGKILL)
    elif failure == "stalled rank":
        stall(job, victim, host, draw)
    elif failure == "full disk":
        disk = job.hosts[host] / "disk"
        (disk / "filler").write_bytes(bytes(shutil.disk_usage(disk).free - draw.choice([0, 40_000])))
    else:
        for launcher in draw.choice([job.launchers, [job.launchers[host]]]):
            launcher.send_signal(signal.Signals[SIGNALS[failure]])
        job.wait_until(lambda: "saving after this step" in job.output)


def check_cell(name, failure, command, undisturbed, forks):
    draw = random.Random(f"{os.environ.get('TSUGI_TEST_SEED', 0)} {name} {failure}")
    run = Run(name, command + ["--overwrite"] * draw.randint(0, 1), forks)
    plan, step = run.plan, draw.randint(12, 30)
    victim = draw.choice(plan.training_ranks if failure == "NaN gradient" else range(len(plan.row_s)))
    host = victim // plan.ranks_per_host

    with contextlib.ExitStack() as stack:
        if name == "coordinator":
            server = Server("127.0.0.1", 0, key := bytes(16), state=Path("state").absolute())
            stack.callback(server.close)
            run.command += ["--coordinator", f"127.0.0.1:{server.port}#{key.hex()}"]
        if failure == "full disk":
            stack.enter_context(small_disk(run.hosts[host] / "disk"))
            run.command += ["--save-steps", "8"]

        if failure == "NaN gradient":
            output = run.finish(victim=victim, nan_steps=[step])
            assert "1 step whose gradient was not finite" in output and results(run.out)["nonfinite_steps"] == 1
        else:
            with run.start(victim=victim, pause_step=step) as job:
                with job.paused(victim):
                    disturb(job, failure, victim, host, draw)
                has_failed, output = any(job.wait()), job.output

            (run.hosts[host] / "disk/filler").unlink(missing_ok=True)
            # If a rank ahead has taken the last step, the run finishes despite a signal, and only torchrun fails.
            has_finished = failure in SIGNALS and "adapter in disk/out, plot in" in output
            if has_failed and not has_finished:
                again = run.resume_as_told(output)
                assert "open an issue" not in output
                has_survivor = failure in SIGNALS or plan.training_ranks != [victim]
                if has_survivor and failure != "full disk":
                    assert resumed_step(again) >= step - plan.lag - 2 * (victim not in plan.training_ranks), output

        assert plan.line in output and " 0 tokens/s" not in output
        assert fall_in_loss(run.out) > 0.95 * undisturbed


@pytest.mark.sample(3)
@pytest.mark.parametrize("failure", FAILURES)
@pytest.mark.parametrize("plan", PLANS)
def test_run_ends_as_an_undisturbed_one(plan, failure, command, undisturbed):
    check_cell(plan, failure, command, undisturbed, forks=True)


@pytest.mark.exhaustive
@pytest.mark.parametrize("failure", FAILURES[1:])
@pytest.mark.parametrize("plan", ["DDP on one host", "rank 0 stands by", "local SGD"])
def test_so_it_does_with_new_interpreters(plan, failure, command, undisturbed):
    """Unlike a fork, they destroy their process groups when they exit."""
    check_cell(plan, failure, command, undisturbed, forks=False)


@pytest.mark.sample(2, of="other failures")
@pytest.mark.parametrize("plan", ["DDP", "rank 0 stands by", "local SGD"])
def test_gradients_that_stay_nan_stop_the_run_with_its_last_good_weights(plan, command):
    run = Run(plan, command)
    output = run.fail(victim=1, nan_steps=[*range(21, STEPS + 1)])
    assert "not finite at step 25, and 5 of the last 10 steps were skipped" in output
    assert "adapter of step 20 is saved" in output and not (run.out / "train_results.json").exists()

    evaluation = forked.run("-m", "tsugi_kpool", "evaluate", run.out, command[2], "--json")
    assert json.loads(evaluation.stdout)["loss"] < 4.5


@pytest.mark.sample(2, of="other failures")
@pytest.mark.parametrize("change", ["rank 0 loses its folder", "rank 1 loses its folder", "the hosts swap their ranks"])
@pytest.mark.parametrize("plan", ["DDP", "local SGD"])
def test_any_host_can_supply_the_checkpoints(plan, change, command, undisturbed):
    run = Run(plan, [*command, "--keep-best"])
    output = run.interrupt()
    if "swap" in change:
        run.hosts.reverse()
    else:
        shutil.rmtree(run.hosts["rank 1" in change] / "disk/out")

    again = run.resume_as_told(output)
    assert resumed_step(again) >= 10 and ("copying" in again) != ("swap" in change)
    assert fall_in_loss(run.out) > 0.95 * undisturbed


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("plan", "damaged_hosts", "name"),
    [
        ("DDP on one host", [0], "rng_state_1.pth"),
        ("DDP", [1], "optimizer.pt"),
        ("DDP", [0, 1], "adapter_model.safetensors"),
        ("rank 0 stands by", [1], "optimizer.pt"),
        ("local SGD", [1], "kpool_state_rank1.pt"),
        ("local SGD", [0, 1], "scheduler.pt"),
    ],
)
def test_all_ranks_resume_from_the_newest_checkpoint_that_any_has_whole(
    plan, damaged_hosts, name, command, undisturbed
):
    run = Run(plan, [*command, "--save-steps", "8"])
    output = run.interrupt()
    newest, step = last_checkpoint(run.out)
    for host in damaged_hosts:
        os.truncate(run.hosts[host] / "disk/out/checkpoints" / newest.name / name, 100)

    again = run.resume_as_told(output)
    assert f"{newest.name} is damaged ({name} is truncated" in again
    before = max(each for each in (8, 16, 24, 32) if each < step)
    assert resumed_step(again) == (before if len(damaged_hosts) == len(run.hosts) else step)
    assert fall_in_loss(run.out) > 0.95 * undisturbed


@pytest.mark.sample(2, of="other failures")
def test_a_folder_with_another_run_is_not_replaced(command):
    run = Run("DDP", command)
    for host, rate in zip(run.hosts, ("1e-2", "1e-3")):
        forked.run("-m", "tsugi_kpool", *command, "--max-steps", "2", "--lr", rate, "--out", host / "disk/out")
    files = {file: file.read_bytes() for file in Path().rglob("*.safetensors")}

    assert "of rank 1 holds a different run from that of rank 0" in run.fail()
    assert files == {file: file.read_bytes() for file in Path().rglob("*.safetensors")}


@pytest.mark.sample(2, of="other failures")
@pytest.mark.parametrize("flags", [[], ["--save-on-each-node"]])
def test_a_finished_run_is_only_where_its_results_are(flags, command):
    run = Run("rank 0 stands by", command + flags)
    run.finish()
    for name in "train_results.json", f"checkpoints/checkpoint-{STEPS}/optimizer.pt":
        assert [(host / "disk/out" / name).exists() for host in run.hosts] == [True, bool(flags)]

    extended = Run("DDP on one host", [*command, "--max-steps", "42"]).finish()
    assert resumed_step(extended) == STEPS and "2 ranks use DDP" in extended


@pytest.mark.sample(2, of="other failures")
def test_local_sgd_repeats_only_the_steps_that_had_not_arrived(command):
    run = Run("local SGD", command)
    with run.start(victim=0, pause_step=36) as job:
        with job.paused(0):
            job.signal_rank(0, signal.SIGKILL)
        job.wait()
        assert 0 < resumed_step(run.resume_as_told(job.output)) < 35


@pytest.mark.sample(2)
@pytest.mark.parametrize("event", ["nothing", "Ctrl-C", "NaN gradient", "killed rank"])
@pytest.mark.parametrize("plan", ["local SGD", "local SGD of two ranks per host"])
def test_a_host_of_local_sgd_runs_ahead_of_a_stalled_one(plan, event, command, undisturbed):
    """It passes logs, evaluations and exchanges of the speeds, or it would never come to its own pause."""
    run = Run(plan, command)
    late, nan_steps = len(run.plan.row_s) - 1, [20] * (event == "NaN gradient")
    with run.start(victim=0, pause_step=35, nan_steps=nan_steps, holds=[late, 12]) as job:
        with job.paused(late), job.paused(0):
            if event == "Ctrl-C":
                job.signal_rank(late, signal.SIGINT)
            elif event == "killed rank":
                job.signal_rank(late, signal.SIGKILL)
        has_failed, output = any(job.wait()), job.output

    if event == "killed rank":
        assert has_failed and resumed_step(run.resume_as_told(output)) < 12, "the rows of the late rank are trained"
    elif has_failed:  # unless the leading rank was at its last step by then
        assert event == "Ctrl-C" and resumed_step(run.resume_as_told(output)) >= 35, output
    assert results(run.out)["nonfinite_steps"] == len(nan_steps) and len(results(run.out)["held_out_loss"]) > 2
    assert fall_in_loss(run.out) > 0.95 * undisturbed


@pytest.mark.exhaustive
def test_a_restart_by_torchrun_does_not_overwrite(command):
    run = Run("DDP on one host", [*command, "--overwrite"], forks=False)
    with run.start(victim=1, pause_step=20, options=["--max-restarts", "1"]) as job:
        with job.paused(1):
            job.signal_rank(1, signal.SIGKILL)
        assert job.wait() == [0] and resumed_step(job.output) == 19, job.output
