"""Collectives, and error reporting when a rank exits, stalls, is killed or calls a different collective."""

import contextlib
import os
import re
import signal
import socket
import sys
import threading
import time
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from support.sync_worker import Toy, advance, config, launch, round_robin, together
from tsugi_kpool.comm import ranks as ranks_
from tsugi_kpool.comm.errors import SyncError
from tsugi_kpool.comm.liveness import (
    BACKGROUND,
    Closing,
    Departure,
    Failure,
    PeerMonitor,
    PingReply,
    Position,
    reason_of,
)
from tsugi_kpool.comm.ranks import LABEL_BYTES, Ranks, _notify_exit
from tsugi_kpool.comm.rendezvous import RendezvousError
from tsugi_kpool.pool.stepwise import StepwiseAggregator

pytestmark = pytest.mark.long("starts ranks")


def aggregator_at(step, **fields):
    """Return an aggregator and its Toy model after ``step`` steps."""
    model, rank = Toy(), dist.get_rank()
    aggregator = StepwiseAggregator(model.adapters(), config(**fields))
    for s in range(step):
        advance(aggregator, model, s, rank)
    return aggregator, model


@pytest.fixture(scope="module")
def three_ranks():
    """Results of the scenarios that exit cleanly and can share processes."""
    return together(3, {scenario.__name__: (scenario,) for scenario in (caught, gathered, exchanged, grouped)})


def error_of(function, *arguments):
    started = time.monotonic()
    try:
        function(*arguments)
    except BaseException as error:
        found = {name: getattr(error, name, None) for name in ("first", "missing", "left")}
        return {"type": type(error).__name__, "message": str(error), "took": time.monotonic() - started, **found}
    return None


def killed_with_a_child(rank):
    """Rank 1 forks, like a DataLoader, and is killed; the child survives with the inherited sockets."""
    aggregator, model = aggregator_at(3, aggregation_mode="synchronous", sync_timeout_s=20.0)
    if rank == 1:
        if os.fork() == 0:
            found = error_of(advance, aggregator, model, 3, rank)
            aggregator.close()  # a no-op in the child
            dist.distributed_c10d._get_default_store().set("child", found["message"])
            time.sleep(15)
            os._exit(0)
        while not dist.distributed_c10d._get_default_store().check(["child"]):
            time.sleep(0.01)
        os.kill(os.getpid(), signal.SIGKILL)
    found = error_of(advance, aggregator, model, 3, rank)
    return found, dist.distributed_c10d._get_default_store().get("child").decode()


def test_forked_child_does_not_hide_parent_death():
    found, child = launch(2, killed_with_a_child, expect_dead=(1,))[0]
    assert found["type"] == "SyncError" and found["first"] == 1 and found["missing"] == (1,)
    assert "rank 1 was killed" in found["message"] and found["took"] < 10.0
    assert "forked" in child and "must not train" in child


def late(rank):
    """Rank 1 stalls for longer than the timeout."""
    aggregator, model = aggregator_at(3, aggregation_mode="synchronous", sync_timeout_s=2.0)
    if rank == 1:
        time.sleep(4.0)
    return error_of(advance, aggregator, model, 3, rank)


def test_stalled_rank_is_named():
    waiting, busy = launch(2, late)
    assert "rank 1 is alive but did not join a collective within 2 s" in waiting["message"]
    assert waiting["first"] == 1 and waiting["missing"] == () and waiting["took"] < 2.0 + 3.0
    # The stalled rank must blame itself, not rank 0.
    assert busy["first"] == 1 and "stopped waiting" in busy["message"] and busy["missing"] == ()


def called_alone(rank, what, step):
    """Rank 1 makes a collective call while rank 0 runs a step."""
    aggregator, model = aggregator_at(step, agreement="stepwise", decision_delay=0, sync_timeout_s=20.0)
    calls = {
        "load": lambda: aggregator.load_state_dict(state),
        "collect": lambda: aggregator.gather_objects("collect all states", "x" * 1000),
    }
    state = aggregator.state_dict(finish=False)
    found = error_of(calls[what]) if rank == 1 else error_of(advance, aggregator, model, step, rank)
    aggregator.close()
    return found


def test_mismatched_collectives_raise_on_all_ranks():
    """Covers messages of different lengths, and of equal length but different meaning."""
    said = {"load": "compare the states to load", "collect": "collect all states"}
    calls = {(what, step): (called_alone, what, step) for what in said for step in (0, 3)}
    for (what, _), ranks in together(2, calls).items():
        for found in ranks:
            assert found["type"] == "SyncError" and found["took"] < 10.0
            assert "mismatched collectives" in found["message"]
            assert f"rank 1 tried to {said[what]}" in found["message"]


def caught(rank):
    """Rank 1 catches an exception and continues."""
    aggregator, model = aggregator_at(2, aggregation_mode="synchronous")
    if rank == 1:
        with pytest.raises(KeyError):
            raise KeyError("bad sample")
    advance(aggregator, model, 2, rank)
    aggregator.close()
    return [p.detach().clone() for p in model.trained()]


def test_caught_exception_is_not_a_failure(three_ranks):
    first, *others = three_ranks[caught.__name__]
    assert all(torch.equal(a, b) for other in others for a, b in zip(first, other))


def interrupted(rank, seconds_between):
    """Rank 0 gets Ctrl-C during a wait, and again while notifying a stopped peer."""
    aggregator, model = aggregator_at(3, trigger="variance", decision_delay=0, sync_timeout_s=60.0)
    held = aggregator.held
    if rank == 1:
        os.kill(os.getpid(), signal.SIGSTOP)
    signal.signal(signal.SIGINT, signal.default_int_handler)

    def send():
        for _ in range(2):
            time.sleep(seconds_between)
            os.kill(os.getpid(), signal.SIGINT)

    threading.Thread(target=send, daemon=True).start()
    first = error_of(advance, aggregator, model, 3, rank)
    state = aggregator.state_dict()
    again = error_of(aggregator.before_step, 9, (0,))
    second = error_of(aggregator.close)
    return first, second, again, held, [entry["held"] for entry in state["adapters"]]


def test_double_ctrl_c_keeps_gradients():
    first, second, again, before, kept = launch(2, interrupted, 0.5, expect_dead=(1,))[0]
    assert first["type"] == "KeyboardInterrupt" and first["took"] < 0.5 + 2.0
    assert second is None or (second["type"] == "KeyboardInterrupt" and second["took"] < 2.0)
    assert again["type"] == "SyncError" and "rank 0 was interrupted (Ctrl-C)" in again["message"]
    assert kept == [held + (i in round_robin(3)) for i, held in enumerate(before)]


def leaves_an_exchange(rank):
    """Ranks 0 and 1 wait for 2, and 1 is interrupted."""
    aggregator, model = aggregator_at(2, aggregation_mode="synchronous", sync_timeout_s=20.0)
    if rank == 1:
        signal.signal(signal.SIGINT, signal.default_int_handler)
        threading.Timer(0.5, os.kill, (os.getpid(), signal.SIGINT)).start()
    if rank == 2:
        time.sleep(2.0)
    found = error_of(advance, aggregator, model, 2, rank)
    time.sleep(2.0)  # stay silent, so that peers see only the immediate notification
    return found


def test_interrupt_is_reported_immediately():
    waiting, gone, late = launch(3, leaves_an_exchange)
    assert gone["type"] == "KeyboardInterrupt"
    assert waiting["left"] == {1: "was interrupted (Ctrl-C)"} and waiting["took"] < 0.5 + 2.0
    assert late["left"][1] == "was interrupted (Ctrl-C)"


def test_single_rank_calls_are_noops():
    ranks = Ranks(None, 3.0)
    ranks.broadcast("hand over", [torch.zeros(2)])
    ranks.closing()
    ranks.leave(None)
    ranks.close()


@pytest.mark.parametrize(("launcher", "missing", "first"), [("True", (2, 3), None), ("False", (0,), 0)])
def test_unresponsive_store_names_its_host(monkeypatch, launcher, missing, first):
    monkeypatch.setenv("TORCHELASTIC_USE_AGENT_STORE", launcher)
    error = Ranks._rendezvous_error(SimpleNamespace(me=1, _timeout_s=3.0), RendezvousError((2, 3), store_is_gone=True))
    assert (error.missing, error.first) == (missing, first) and "rank 1 could not rendezvous in attach" in str(error)
    assert ("launcher's store is not responding" if first is None else "rank 0, which hosts the store") in str(error)


def test_first_missing_rank_is_named():
    error = Ranks._rendezvous_error(SimpleNamespace(me=1, _timeout_s=3.0), RendezvousError((2, 3)))
    assert (error.missing, error.first, error.left) == ((2, 3), 2, {})
    assert str(error).endswith("(timeout 3 s): rank 2 did not join; every rank must call attach")


def absent(rank):
    """Rank 1 never calls attach."""
    if rank == 1:
        time.sleep(6.0)
        return None
    return error_of(Ranks, None, 3.0)


def test_attach_timeout_names_missing_rank():
    found = launch(2, absent)[0]
    assert found["type"] == "SyncError" and "rank 1 did not call attach" in found["message"]
    assert found["first"] == 1 and found["missing"] == (1,) and found["took"] < 3.0 + 3.0


def killed_before(rank, who):
    """Rank ``who`` is killed before attach."""
    if rank == who:
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(1.0)
    return error_of(Ranks, None, 60.0)


@pytest.mark.parametrize("who", [0, 1])
def test_death_before_attach_is_detected(who):
    for found in launch(3, killed_before, who, expect_dead=(who,)):
        if found is not None:
            assert found["type"] == "SyncError" and found["first"] == who and found["took"] < 30.0
            assert f"rank {who} was killed or crashed before calling attach" in found["message"]


def leaves_the_meeting(rank):
    """Rank 2 never joins, and rank 1 is interrupted while waiting for it."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if rank == 2:
        time.sleep(4.0)
        return None
    if rank == 1:
        threading.Timer(0.5, os.kill, (os.getpid(), signal.SIGINT)).start()
    return error_of(Ranks, None, 30.0)


def test_ctrl_c_aborts_rendezvous():
    waiting, gone, _ = launch(3, leaves_the_meeting)
    assert gone["type"] == "KeyboardInterrupt" and gone["took"] < 0.5 + 2.0
    assert waiting["type"] == "SyncError" and "rank 1 was interrupted (Ctrl-C)" in waiting["message"]
    assert waiting["first"] == 1 and waiting["took"] < 10.0


def gathered(rank):
    ranks = Ranks(None, 20.0)
    values = ranks.gather_objects("compare", {"rank": rank, "text": "x" * (10_000 * rank)})
    tensors = [torch.full((3, 2), float(rank)), torch.arange(6.0).add(rank).view(2, 3).T, torch.tensor(rank)]
    ranks.broadcast("hand over", tensors)
    ranks.close()
    return values, tensors


def test_gather_objects_and_broadcast(three_ranks):
    for values, tensors in three_ranks[gathered.__name__]:
        assert [(v["rank"], len(v["text"])) for v in values] == [(0, 0), (1, 10_000), (2, 20_000)]
        assert torch.equal(tensors[0], torch.zeros(3, 2)) and tensors[2] == 0
        assert torch.equal(tensors[1], torch.arange(6.0).view(2, 3).T)


def exchanged(rank):
    """Run each collective on 12 bytes per rank, and return the results and byte counts."""
    ranks = Ranks(None, 20.0)
    mine = torch.arange(3, dtype=torch.float32) + 10 * rank
    found = []
    for call in (
        ranks.all_gather,
        lambda t: ranks.all_to_all(t.repeat_interleave(3)),
        lambda t: (t, ranks.all_reduce(t)),
    ):
        result, exchange = call(mine)
        ranks.wait(exchange)
        found.append((result.tolist(), exchange.bytes, ranks.payload_bytes))
    ranks.barrier("agree")
    control = ranks.control_bytes
    ranks.close()
    return found, control


def test_collective_results_and_byte_counts(three_ranks):
    for rank, (found, control) in enumerate(three_ranks[exchanged.__name__]):
        collected, swapped, reduced = found
        assert collected == ([[0, 1, 2], [10, 11, 12], [20, 21, 22]], 24, 24)
        assert swapped == ([[10 * sender + rank] * 3 for sender in range(3)], 24, 48)
        assert reduced == ([30, 33, 36], 16, 64)  # a ring sends 2 (n - 1) / n of it
        assert control == 2 * (LABEL_BYTES + 8)


def grouped(rank):
    """Create Ranks for the world and for a subgroup of two."""
    two, found = dist.new_group([1, 2]), []
    for group in (None, two) if rank > 0 else (None,):
        ranks = Ranks(group, 20.0)
        limit = ranks._data._get_backend(torch.device("cpu")).options._timeout
        found.append((ranks.names, ranks._polled, limit.total_seconds()))
        ranks.close()
    return found


def test_torch_timeout_exceeds_sync_timeout(three_ranks):
    assert three_ranks[grouped.__name__][1:] == [[([0, 1, 2], False, 22.0), ([1, 2], False, 22.0)]] * 2


def unconnected(rank):
    """Simulate a firewall that allows only torch's connections."""
    ranks_.connect_all = lambda me, addresses, server, *_: (server.close(), ({}, tuple(addresses.keys() - {me})))[1]
    with pytest.warns(UserWarning, match="could not open a liveness connection") as caught:
        ranks = Ranks(None, 20.0)
    answers = ranks.gather_objects("compare", rank)
    ranks.close()
    return answers, str(caught[0].message)


def test_works_without_liveness_connections():
    for rank, (answers, said) in enumerate(launch(2, unconnected)):
        assert answers == [0, 1]
        assert re.search(
            rf"^rank {rank} could not .* to rank {1 - rank} \(from \d+(\.\d+){{3}} to \d+(\.\d+){{3}}\)\. Training",
            said,
        )


# ---- Liveness connections, in one process ----------------------------------------------------------------------------


@pytest.fixture
def lines_of():
    """A factory for fully connected Lines, which are closed on teardown."""
    made = []

    def make(size):
        ends = {r: {} for r in range(size)}
        for a in range(size):
            for b in range(a):
                ends[a][b], ends[b][a] = socket.socketpair()
        made.extend(lines := [PeerMonitor(r, ends[r]) for r in range(size)])
        return lines

    yield make
    for lines in made:
        lines.close("closed its pool", orderly=True)


def wait_until(condition, seconds=10.0):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


def ranks_on(lines):
    ranks = Ranks(None, 3.0)
    ranks._lines, ranks._process, ranks._in_flight = lines, os.getpid(), {}
    return ranks


def test_sequence_numbers_start_at_one_in_each_lane(lines_of):
    (lines,) = lines_of(1)
    ranks = ranks_on(lines)
    assert [ranks._next_position(what).number for what in ("compare", "reduce")] == [1, 2] and lines.doing == "reduce"
    assert ranks._next_position("sync", BACKGROUND) == Position(1, BACKGROUND)


@pytest.mark.parametrize(("number", "seconds_ago", "ended"), [(6, 0, 1), (5, 0, 0), (4, 0, 0), (4, 2, 1), (3, 9, 0)])
def test_started_collective_has_grace_period(number, seconds_ago, ended):
    why = Failure(1, "left")
    gone = Departure(why, launched=(5, 0), finished=(3, 0), noticed=time.monotonic() - seconds_ago)
    ranks = ranks_on(SimpleNamespace(departures={1: gone}, closing={}))
    assert ranks._blocking_failure(Position(number)) == (why if ended else None)


def test_collective_after_peer_close_fails():
    why = Failure(1, "closed its pool")
    lines = SimpleNamespace(departures={}, closing={1: Closing(why, launched=(5, 0))})
    ranks = ranks_on(lines)
    assert (ranks._blocking_failure(Position(5)), ranks._blocking_failure(Position(6))) == (None, why)
    assert ranks._blocking_failure(Position(6, BACKGROUND)) is None, "it still answers syncs"
    lines.closing[0] = Closing(Failure(0, "closed its pool"), launched=(5, 0))
    assert ranks._blocking_failure(Position(6)) is None, "both ranks are closing"


@pytest.mark.parametrize(
    ("broken", "in_flight", "error", "said", "destroyed"),
    [
        (None, {}, None, None, 2),
        (SyncError("gone"), {}, None, "left: SyncError: gone", 0),
        (None, {Position(3): SimpleNamespace(is_completed=False)}, None, "closed its pool", 0),
        (None, {}, KeyError("user code"), "left: KeyError: 'user code'", 2),
    ],
    ids=["orderly", "after a failure", "with a pending collective", "after an error"],
)
def test_groups_are_destroyed_only_when_idle(lines_of, monkeypatch, broken, in_flight, error, said, destroyed):
    a, b = lines_of(2)
    ranks, gone, kept = ranks_on(a), [], []
    ranks.broken, ranks._in_flight, ranks._data, ranks._control = broken, in_flight, "data", "control"
    ranks._finalizer = SimpleNamespace(cancel=lambda: None)
    monkeypatch.setattr(ranks_.dist, "destroy_process_group", gone.append)
    monkeypatch.setattr(ranks_, "_keep_alive", lambda group, keep=True: kept.append((group, keep)))
    ranks.close(error)
    assert b.departures[0].why.reason == (said or "closed its pool")
    assert b.first == (said and Failure(0, said)), "a clean exit is not a failure"
    assert gone == ["data", "control"][:destroyed] and kept == [(group, False) for group in gone]


def test_group_reference_can_be_released():
    group = object()
    before = sys.getrefcount(group)
    ranks_._keep_alive(group)
    assert sys.getrefcount(group) == before + 1
    ranks_._keep_alive(group, False)
    assert sys.getrefcount(group) == before


def test_first_failure_is_kept(lines_of):
    a, b, c, d = lines_of(4)
    b.announce_exit(reason_of(KeyError("user code")))
    wait_until(lambda: a.first and c.first and d.first)
    c.announce_exit("aborted after failing to reduce a gradient")  # a consequence
    wait_until(lambda: 2 in a.departures and 2 in d.departures)
    for lines in (a, d):
        assert str(lines.first) == "rank 1 left: KeyError: 'user code'"


def test_detected_failure_is_forwarded(lines_of):
    a, b, c = lines_of(3)
    a.record_failure(Failure(2, "did not respond for 2 s", silent=True))
    a.announce_exit("gave up")
    wait_until(lambda: b.first and c.first)
    assert b.first == Failure(2, "did not respond for 2 s", silent=True) == c.first  # c is rank 2 itself


def test_roll_call_reports_progress():
    (to_b, to_a), (to_nobody, silent_end) = socket.socketpair(), socket.socketpair()
    a, b = PeerMonitor(0, {1: to_b, 2: to_nobody}), PeerMonitor(1, {0: to_a})
    b.launched, b.doing = [7, 2], "reduce a gradient"
    for _ in range(2):
        assert a.ping(1.0) == ({1: PingReply((7, 2), "reduce a gradient")}, (2,))
    silent_end.close()
    for lines in (a, b):
        lines.close("closed its pool", orderly=True)


def test_error_reports_all_peer_states(lines_of):
    """Rank 1 announced its exit, rank 2 crashed, and rank 3 is alive."""
    a, b, c, d = lines_of(4)
    ranks = Ranks(None, 3.0)
    ranks._lines = a
    b.announce_exit("was interrupted (Ctrl-C)")
    wait_until(lambda: a.first)
    c._sockets[0].shutdown(socket.SHUT_RDWR)
    wait_until(lambda: 2 in a.departures)
    error = ranks._failure("reduce a gradient", Position(1), RuntimeError(" reset by peer\nat 0x1234"))
    assert (error.first, error.missing, error.left) == (1, (2,), {1: "was interrupted (Ctrl-C)"})
    assert str(error).startswith(
        "rank 0 could not reduce a gradient (timeout 3 s): rank 1 was interrupted (Ctrl-C); rank 2 "
    )
    assert str(error).endswith("Original error: reset by peer")
    assert str(ranks._failure("meet", Position(1), TimeoutError())).endswith("Original error: TimeoutError")
    for lines in (a, b, c, d):
        lines.close("closed its pool", orderly=True)


HERE = "reduce a gradient"
ANSWER = "all ranks are alive"


@pytest.mark.parametrize(
    ("others", "said", "first", "missing"),
    [
        ([(5, HERE), (9, HERE)], ANSWER, None, ()),
        ([(5, "save"), (9, HERE)], f"{ANSWER} but in different collectives: rank 1 is waiting to save", None, ()),
        ([(5, "save"), (4, "")], "rank 2 is alive but did not join a collective within 3 s", 2, ()),
        ([(4, ""), None], "rank 2 did not respond for 0.2 s", 2, (2,)),
        ([None, (5, HERE), None], "rank 1 did not respond for 0.2 s; rank 3 is also unresponsive", 1, (1, 3)),
    ],
)
def test_unreported_failure_triggers_ping(lines_of, monkeypatch, others, said, first, missing):
    """Rank 0's collective 5 timed out. ``others``: each peer's (started, operation), or None if unresponsive."""
    own, *rest = lines_of(1 + len(others))
    ranks = Ranks(None, 3.0)
    ranks._lines, own.doing = own, HERE
    for lines, answer in zip(rest, others, strict=True):
        if answer is None:
            lines._handle_message = lambda rank, message: None
        else:
            lines.launched[0], lines.doing = answer
    monkeypatch.setattr(ranks_, "_PING_TIMEOUT_S", 0.2 if None in others else 5.0)
    error = ranks._failure(HERE, Position(5), TimeoutError())
    assert (error.first, error.missing, error.left) == (first, missing, {})
    assert f"(timeout 3 s): {said}; accumulated gradients are kept" in str(error)
    later = ranks._failure(HERE, Position(5), TimeoutError())  # does not ping again
    assert (later.first, later.missing) == (first, missing[:1])
    for lines in (own, *rest):
        vars(lines).pop("_handle_message", None)
        lines.close("closed its pool", orderly=True)


def test_error_names_cleanly_closed_rank(lines_of):
    a, b = lines_of(2)
    ranks = Ranks(None, 3.0)
    ranks._lines = a
    b.close("closed its pool", orderly=True)
    wait_until(lambda: a.departures)
    assert a.first is None
    error = ranks._failure(HERE, Position(1), TimeoutError())
    assert (error.first, error.left) == (1, {1: "closed its pool"}) and "): rank 1 closed its pool; accumulated" in str(
        error
    )


def test_blamed_rank_is_informed(lines_of):
    a, b = lines_of(2)
    ranks = Ranks(None, 3.0)
    ranks._lines = a
    b.record_failure(Failure(0, "did not respond for 2 s", silent=True))
    b.announce_exit("gave up")
    wait_until(lambda: a.first)
    error = ranks._failure(HERE, Position(1), TimeoutError())
    assert "the other ranks stopped waiting because rank 0 did not respond for 2 s" in str(error)


def test_closing_reports_active_exception(lines_of):
    a, b = lines_of(2)
    ranks = Ranks(None, 3.0)
    ranks._lines = a
    ranks.closing()
    wait_until(lambda: b.closing)
    why = "closed its pool while other ranks are still training"
    assert b.closing.pop(0).why == Failure(0, why)
    try:
        raise KeyError("user code")
    except KeyError:
        ranks.closing()
    wait_until(lambda: b.closing)
    assert b.closing[0].why == Failure(0, f"{why} (it left: KeyError: 'user code')")


def test_long_reason_is_truncated(lines_of):
    a, b = lines_of(2)
    a.announce_close("x" * 2000)
    wait_until(lambda: b.closing)
    assert b.closing[0].why == Failure(0, "x" * 1000)
    a.announce_exit("y" * 2000)
    wait_until(lambda: b.departures)
    assert b.departures[0].why == Failure(0, "y" * 1000) == b.first


@pytest.mark.parametrize(
    ("old", "now", "reason"),
    [
        (False, None, "left: KeyError: 'user code'"),
        (True, None, "exited without closing its pool"),
        (True, ValueError("in a finally clause"), "left: ValueError: in a finally clause"),
    ],
)
def test_exit_reports_uncaught_exception(monkeypatch, old, now, reason):
    """A stale exception, as in a notebook, is ignored."""
    error, said = KeyError("user code"), []
    monkeypatch.setattr(sys, "last_value", error, raising=False)
    lines = SimpleNamespace(old_error=id(error) if old else 0)
    lines.close = lambda why, has_failed: said.append((why, has_failed))
    try:
        if now is not None:
            raise now
        _notify_exit(lines)
    except ValueError:
        _notify_exit(lines)
    assert said == [(reason, reason.startswith("left"))]


def test_broken_connection_fails_but_clean_exit_does_not(lines_of):
    a, b, c = lines_of(3)
    b.close("closed its pool", orderly=True)
    wait_until(lambda: 1 in a.departures and 1 in c.departures)
    assert a.first is None and not a.departures[1].why.silent
    c._sockets[0].shutdown(socket.SHUT_RDWR)  # as the kernel does for a process that was killed
    wait_until(lambda: 2 in a.departures)
    assert a.first.rank == 2 and a.first.silent and "killed" in str(a.first)
    answers, silent = a.ping(5.0)
    assert answers == {} and silent == ()
    a.close("closed its pool")
    c.close("closed its pool")


def test_close_defaults_to_failure(lines_of):
    a, b = lines_of(2)
    a.close("gave up")
    assert b.first == Failure(0, "gave up")


def test_close_waits_for_acknowledgments(lines_of):
    a, b, c = lines_of(3)
    assert a.ping(5.0)[1] == () and not a._all_acked()
    a.close("closed its pool", orderly=True)
    assert a._acked == {1, 2} and a._all_acked() and not a._thread.is_alive()
    assert 0 in b.departures and 0 in c.departures and not b._acked


def test_first_exit_message_wins(lines_of):
    a, b = lines_of(2)
    a.announce_exit("first")
    a.announce_exit("second")
    a.announce_close("closed its pool")  # a marker: once it arrives, both messages have been read
    wait_until(lambda: b.closing)
    assert b.departures[0].why == Failure(0, "first") == b.first
    b._sockets[0].shutdown(socket.SHUT_RDWR)
    wait_until(lambda: 1 in a.departures)
    assert min(a.departures[1].launched) > 1 << 60 and max(a.departures[1].finished) < 0


@pytest.mark.parametrize("noise", [b"\xff\xfe\n", b"[]\n", b"{}x\n", b'{"left": 1}\n', b"9" * 200_000])
def test_malformed_message_breaks_connection(noise):
    mine, theirs = socket.socketpair()
    lines = PeerMonitor(0, {1: mine})
    with contextlib.suppress(OSError):  # the peer may disconnect before reading everything
        theirs.sendall(noise)
    wait_until(lambda: 1 in lines.departures)
    assert lines.first.rank == 1
    lines.close("closed its pool")
    theirs.close()


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (None, "exited without closing its pool"),
        (KeyboardInterrupt(), "was interrupted (Ctrl-C)"),
        (SystemExit(3), "called sys.exit(3)"),
        (SystemExit(), "called sys.exit()"),
        (SystemExit("x" * 300), f"called sys.exit('{'x' * 199})"),
        (ValueError("x" * 5000), "left: ValueError: xxx"),
        (SyncError("gone"), "left: SyncError: gone"),
    ],
)
def test_reason_of(error, reason):
    assert reason_of(error).startswith(reason) and len(reason_of(error)) <= 400
