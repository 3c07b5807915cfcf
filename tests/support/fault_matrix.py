"""The fault matrix: what every rank does when one of them fails, with real processes.

A case is a fault, a training mode (local SGD, or one of the pool modes) and a world size. Each rank trains a tiny PEFT model
with ``attach``. One rank, the culprit, is killed, stopped or interrupted, raises, or has different settings. A case passes
if all ranks finish with bitwise equal weights, or if every survivor raises an error that names the culprit within the timeout
plus 3 s. A setting that must be equal has to be rejected at attach on every rank, by name.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import signal
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch.distributed as dist

from support.fault_cases import (
    DIFFERENT,
    FAULTS,
    LIMIT_S,
    LOCAL_SGD,
    LOCAL_SGD_FAULTS,
    MODES,
    OUTSIDE_CONFIG,
    Case,
    hash_of,
    name_in_error,
    other_settings,
    rank_main,
)
from support.forked import PRELOADED
from support.ports import free_ports

SLACK_S = 3.0  # how much longer than the limit a rank may take to say what happened
CTRL_C_S = 2.0
_START_S = 300.0  # plain processes import torch first, on a busy machine for minutes
_END_S = 150.0  # the end of an interpreter with torch in it takes long there, too


# ---- one case --------------------------------------------------------------------------------------------------------


@dataclass
class Outcome:
    passed: bool
    what: str
    seconds: float


def _start(case: Case, rank: int, port: int, folder: str) -> Any:
    """Start a rank. Only spawned processes run the interpreter's shutdown."""
    context = multiprocessing.get_context("spawn" if case.plain else "forkserver")
    context.set_forkserver_preload(PRELOADED)
    process = context.Process(target=rank_main, args=(case, rank, port, folder), daemon=True)
    process.start()
    return process


def run_case(case: Case) -> Outcome:
    """Start the ranks, send the fault's signal, and check their reports."""
    with tempfile.TemporaryDirectory(prefix="tsugi-faults-") as folder:
        store = None if case.store_in_rank_0 else dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        port = free_ports(1)[0] if store is None else store.port
        processes = [_start(case, rank, port, folder) for rank in range(case.ranks)]
        try:
            fault_at = _send_signal(case, processes, Path(folder))
            _wait_for_exit(case, processes, _END_S if case.kind.signal else _START_S + _END_S)
            return _judge(case, processes, Path(folder), fault_at)
        finally:
            for process in processes:
                process.kill()
                process.join()


def _send_signal(case: Case, processes: list, folder: Path) -> float | None:
    """Send the fault's signal, if it has one, and return the time."""
    if not case.kind.signal:
        return None
    deadline = time.monotonic() + _START_S
    while not (folder / "marked").exists():
        if time.monotonic() > deadline or processes[case.culprit].exitcode is not None:
            return None  # _judge sees what happened instead
        time.sleep(0.005)
    if case.kind.peer_stops:
        time.sleep(1.0)  # the others wait for it by now
    else:
        time.sleep(hash_of(case.name, "moment") % 100 / 1e3)
    pid, what = processes[case.culprit].pid, case.kind.signal
    fault_at = time.monotonic()
    if what == "kill":
        os.kill(pid, signal.SIGKILL)
    elif what == "int":
        os.kill(pid, signal.SIGINT)
    else:
        os.kill(pid, signal.SIGSTOP)
        time.sleep(float(what.removeprefix("stop ")))
        os.kill(pid, signal.SIGCONT)
    return fault_at


def _wait_for_exit(case: Case, processes: list, seconds: float) -> None:
    """Wait for all ranks except one that stays stopped."""
    expected = [p for r, p in enumerate(processes) if not (case.kind.peer_stops and r == case.stopped)]
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline and any(p.exitcode is None for p in expected):
        time.sleep(0.02)


def _judge(case: Case, processes: list, folder: Path, fault_at: float | None) -> Outcome:
    exits = [p.exitcode for p in processes]
    paths = [folder / f"rank{r}.json" for r in range(case.ranks)]
    found = [json.loads(path.read_text()) if path.exists() else None for path in paths]
    if (folder / "died_at").exists():
        fault_at = float((folder / "died_at").read_text())
    if fault_at is None:
        fault_at = next((f["fault_at"] for f in found if f and f["fault_at"]), None)
    took = 0.0
    if fault_at is not None:
        took = max((f["at"] - fault_at for r, f in enumerate(found) if f and _is_timed(case, r)), default=0.0)
    faults = [fault for r in range(case.ranks) if (fault := _check_rank(case, r, exits[r], found[r], fault_at))]
    stderr = [_stderr(folder, rank) for rank in range(case.ranks)]
    if case.kind.warned and not any(f"rank {case.culprit} " in text for text in stderr):
        faults.append(f"no warning names rank {case.culprit}")
    survivors = [f for f in found if f is not None]
    ended = [f for f in survivors if f["outcome"] == "ended"]
    if len(ended) == case.ranks:
        if len({f["params"] for f in ended}) > 1:
            faults.append("all ended, and their parameters differ")
        what = "ended, equal"
    else:
        if case.kind.equal:
            faults.append(
                "it had to end well: " + next((f["message"] for f in survivors if f["outcome"] != "ended"), "")
            )
        kinds = {f["type"] for r, f in enumerate(found) if f and f["outcome"] == "error" and r != case.culprit}
        what = f"{', '.join(sorted(kinds)) or 'no error'} naming rank {case.culprit}"
    if faults:
        logs = [_tail(text) for text in stderr]
        what = "; ".join(faults) + "".join(f"\n    rank {r}: {log}" for r, log in enumerate(logs) if log)
    return Outcome(not faults, what, took)


def _stderr(folder: Path, rank: int) -> str:
    path = folder / f"rank{rank}.err"
    return path.read_text(errors="replace").strip() if path.exists() else ""


def _tail(text: str) -> str:
    return " / ".join(text.splitlines()[-2:])[-400:]


def _is_timed(case: Case, rank: int) -> bool:
    """Return whether the time limit applies; it does not to a rank that was stopped."""
    return not (rank == case.culprit and case.kind.signal.startswith("stop"))


def _check_rank(case: Case, rank: int, exitcode: int | None, found: dict | None, fault_at: float | None) -> str | None:
    """Describe what this rank did wrong, or return None."""
    is_culprit, kind = rank == case.culprit, case.kind
    if kind.peer_stops and rank == case.stopped:
        return None
    if exitcode is None:
        return f"rank {rank} has not ended" + (f" after {found['type']}" if found and "type" in found else "")
    if is_culprit and (kind.signal == "kill" or kind.dies):
        return None if exitcode == -signal.SIGKILL else f"rank {rank} was to be killed, and ended with {exitcode}"
    if exitcode < 0:
        return f"rank {rank} died of {signal.Signals(-exitcode).name}"
    if found is None:
        return f"rank {rank} ended with {exitcode} and reported nothing"
    if case.is_different and not case.may_differ:
        return _check_rejection(case, rank, found)
    if found["outcome"] == "ended":
        return (
            None
            if is_culprit or kind.equal or kind.warned or case.may_differ
            else f"rank {rank} ended as if nothing had been"
        )
    limit = CTRL_C_S if is_culprit and kind.signal == "int" else LIMIT_S + SLACK_S
    if fault_at is not None and _is_timed(case, rank) and found["at"] - fault_at > limit:
        return f"rank {rank} took {found['at'] - fault_at:.1f} s, more than {limit:g} s ({found['message'][:200]})"
    if is_culprit:
        expected = {"int": ("KeyboardInterrupt",)}.get(
            kind.signal, ("SyncError", "ValueError", "KeyError", "FloatingPointError")
        )
        return None if found["type"] in expected else f"rank {rank} raised {found['type']}: {found['message'][:200]}"
    named = [case.culprit, case.stopped] if kind.peer_stops else [case.culprit]
    if found["type"] == "SyncError" and found["first"] in named:
        return None
    if found["first"] is None and any(f"rank {r} " in found["message"] for r in named):
        return None
    return f"rank {rank} does not name rank {case.culprit}: {found['type']}: {found['message'][:300]}"


def _check_rejection(case: Case, rank: int, found: dict) -> str | None:
    """Describe what is wrong with this rank's error about a differing setting, or return None."""
    if found["outcome"] == "ended":
        return f"rank {rank} ended as if nothing had been different"
    message = f"{found['type']}: {found['message']}"
    if found["type"] != "ValueError" or name_in_error(case) not in message or f"rank {case.culprit} has" not in message:
        return f"rank {rank} does not name {name_in_error(case)!r} and rank {case.culprit}: {message[:300]}"
    return None


# ---- the table -------------------------------------------------------------------------------------------------------


def all_cases(quick: bool) -> list[Case]:
    """Return every fault in every mode on two world sizes; with ``quick``, each fault once."""
    cases = []
    for mode in MODES:
        different = [DIFFERENT + name for name in (*OUTSIDE_CONFIG, *other_settings(mode))]
        if mode == LOCAL_SGD:  # where the user clips
            different.remove(DIFFERENT + "max_grad_norm")
        for fault in (*(FAULTS | LOCAL_SGD_FAULTS if mode == LOCAL_SGD else FAULTS), *different):
            for ranks in (3, 4) if fault == "kill between collectives" else (2, 4):
                place = hash_of(fault, mode, ranks)
                plain = fault.startswith("Ctrl-C") and mode in ("synchronous", "variance stepwise")
                cases.append(Case(fault, mode, ranks, store_in_rank_0=place % 2 == 0, plain=plain))
    if quick:
        chosen: dict[str, Case] = {}
        for case in sorted(cases, key=lambda c: hash_of(c.name)):
            chosen.setdefault(case.fault, case)
        cases = [case for case in cases if chosen[case.fault] == case]
    return cases
