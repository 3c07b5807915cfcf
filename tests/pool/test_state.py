"""Pool state: bitwise-exact resume, atomic writes, and rejection of corrupt states."""

from __future__ import annotations

import copy
import io
import os
import pickle
import random
import resource
import sys
import warnings
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch

from support.pool_models import adapters, loss_of, pool_by_hand, pool_model
from tsugi_kpool import KPoolLoraConfig, attach
from tsugi_kpool.checkpoints import state as state_
from tsugi_kpool.comm.errors import NonFiniteError
from tsugi_kpool.pool import checkpoint

pytestmark = pytest.mark.long("saves and resumes many runs")

HELD = dict(aggregation_mode="buffer_convergence", trigger="noise_scale", fire_cost=4.0, buffer_capacity=6)
SETTINGS = {
    "synchronous": dict(),
    "planned": HELD,
    "stepwise": HELD | dict(trigger="variance", buffer_convergence_eps=1e-3, routing_strategy="loss_aware"),
    "user steps": HELD | dict(overlap=False, lr_scaling="none"),
    "local": HELD | dict(hold_action="local"),
    "discard": HELD | dict(hold_action="discard"),
}


class Run:
    """A model with its optimizer and pool."""

    def __init__(self, n=4, **settings):
        torch.manual_seed(0)  # seeds the base model
        self.model = pool_model(n=n, k=2, **settings)
        self.optimizer = torch.optim.AdamW([p for p in self.model.parameters() if p.requires_grad], lr=1e-2)
        self.pool = attach(self.model, optimizer=self.optimizer)

    def train(self, steps: int) -> Run:
        for _ in range(steps):
            with self.pool.step():
                loss = loss_of(self.model, self.pool.current_step)
                loss.backward()
                self.pool.record_loss(loss)
            self.optimizer.step()
            self.optimizer.zero_grad()
        return self

    def others(self):
        """Return a copy of the model and optimizer state dicts."""
        return copy.deepcopy((self.model.state_dict(), self.optimizer.state_dict()))

    def restore_weights(self, others) -> Run:
        self.model.load_state_dict(others[0])
        self.optimizer.load_state_dict(others[1])
        return self


def same(one: Run, other: Run) -> bool:
    theirs = adapters(other.model)
    return all(torch.equal(value, theirs[name]) for name, value in adapters(one.model).items())


def content(state: dict) -> str:
    """Return a checksum of the state, ignoring the resume count and the weights fingerprint."""
    return state_.checksum({**state, "weights": None, "aggregator": {**state["aggregator"], "epoch": 0}})


def signed(state: dict) -> dict:
    return {**state, "checksum": state_.checksum(state)}


def as_version_1(state: dict) -> dict:
    """Convert a state to version 1, which had no checksum."""
    aggregator = {k: v for k, v in state["aggregator"].items() if k not in ("agreement", "capacity")}
    aggregator["version"] = 1
    aggregator["adapters"] = [{k: v for k, v in e.items() if k != "flight"} for e in aggregator["adapters"]]
    if aggregator["pending"] is not None:
        aggregator["pending"] = tuple(aggregator["pending"])
    kept = {key: state[key] for key in ("step", "active", "router")}
    return {**kept, "aggregator": aggregator}


# ---- resuming --------------------------------------------------------------------------------------------------------


@pytest.mark.sample(6)
@pytest.mark.parametrize("finish", [True, False])
@pytest.mark.parametrize("name", SETTINGS)
def test_resume_from_file_is_bitwise_exact(name, finish, tmp_path):
    """Also covers saving the model and optimizer first, with reductions in flight."""
    if name == "discard" and not finish:
        pytest.skip("discarded gradients are not saved in the state")
    for steps in (1, 7, 8):
        run = Run(**SETTINGS[name]).train(steps)
        before = run.others()
        run.pool.save(tmp_path / "state.pt", finish=finish)
        others = run.others() if finish else before
        resumed = Run(**SETTINGS[name]).restore_weights(others)
        resumed.pool.load(tmp_path / "state.pt")
        assert resumed.pool.current_step == steps and resumed.pool.counts == run.pool.counts
        for each in (run, resumed):
            each.train(9)
            each.pool.flush()
        assert same(run, resumed), steps
        assert content(resumed.pool.state_dict()) == content(run.pool.state_dict())


@pytest.mark.parametrize("name", ["synchronous", "planned", "stepwise", "user steps", "local"])
def test_version_1_state_loads(name, tmp_path):
    run = Run(**SETTINGS[name]).train(7)
    old = as_version_1(run.pool.state_dict())
    others = run.others()
    for state in (old, {**old, "step": old["step"] - 1}):  # Ctrl-C during a sync left the pool one step behind
        resumed = Run(**SETTINGS[name]).restore_weights(others)
        resumed.pool.load_state_dict(state)
        assert content(resumed.pool.state_dict()) == content({**run.pool.state_dict(), "counts": resumed.pool.counts})
    file = tmp_path / "kpool_state_rank0.pt"
    torch.save({"step": 7, "parameters": 11, "pool": old}, file)  # KPoolCallback's old format
    assert state_.read(file)["extra"] == {"step": 7, "parameters": 11}
    resumed.pool.load(tmp_path)
    assert same(run.train(6), resumed.train(6))


def steps_until_error(run: Run, most: int) -> int:
    """Train on a NaN loss and return the number of steps before NonFiniteError, or ``most``."""
    for step in range(most):
        try:
            with run.pool.step():
                (loss_of(run.model, 0) * float("nan")).backward()
        except NonFiniteError:
            return step
        run.optimizer.step()
        run.optimizer.zero_grad()
    return most


@pytest.mark.parametrize("name", ["synchronous", "planned", "stepwise"])
def test_nonfinite_count_survives_resume(name):
    """A resumed run raises at the same step as an uninterrupted one."""
    settings = {**SETTINGS[name], "routing_strategy": "round_robin", "nonfinite_limit": 7}
    whole = steps_until_error(Run(**settings), 100)
    assert 7 < whole < 100
    for before in (3, whole - 2):
        run, resumed = Run(**settings), Run(**settings)
        steps_until_error(run, before)
        resumed.pool.load_state_dict(run.pool.state_dict())
        assert before + steps_until_error(resumed, 100) == whole


@pytest.mark.parametrize(
    ("saved", "named", "after"),
    [("int8", None, "int8"), (None, None, "int4"), ("int8", "float32", "float32"), (None, "bfloat16", "bfloat16")],
)
def test_resume_keeps_wire_dtype_unless_set(saved, named, after):
    """The saved dtype overrides the default. The first release with int4 always used it and did not record it."""
    state = Run(**HELD, wire_dtype=saved).train(3).pool.state_dict()
    if saved is None:
        del state["wire_dtype"]
    resumed = Run(**HELD, wire_dtype=named)
    assert resumed.pool.config.wire_dtype == (named or "float32")
    resumed.pool.load_state_dict(signed(state))
    assert resumed.pool.config.wire_dtype == after
    assert resumed.train(2).pool.state_dict()["wire_dtype"] == after


def test_missing_nonfinite_fields_start_at_zero():
    settings = {**SETTINGS["synchronous"], "nonfinite_limit": 7}
    run, resumed = Run(**settings), Run(**settings)
    whole = steps_until_error(run, 100)
    older = run.pool.state_dict()
    for entry in older["aggregator"]["adapters"]:
        for field in state_.LATER:
            del entry[field]
    resumed.pool.load_state_dict(signed(older))
    assert steps_until_error(resumed, 100) == whole


def test_state_survives_copy_and_serialization(tmp_path):
    run = Run(**HELD).train(5)
    state = run.pool.state_dict()
    buffer = io.BytesIO()
    torch.save(state, buffer)
    for copied in (copy.deepcopy(state), pickle.loads(pickle.dumps(state)), torch.load(io.BytesIO(buffer.getvalue()))):
        resumed = Run(**HELD)
        resumed.pool.load_state_dict(copied)
        assert content(resumed.pool.state_dict()) == content(state)


def test_state_loads_into_manual_or_renamed_pool(tmp_path):
    """The state uses checkpoint keys, which do not contain the pool's name."""
    run = Run(**HELD).train(5)
    run.pool.save(tmp_path)
    attach(pool_model(n=4, k=2, name="other", **HELD)).load(tmp_path)
    attach(pool_by_hand(n=4), config=KPoolLoraConfig(n_adapters=4, k_active=2, **HELD)).load(tmp_path)


def test_counters_survive_resume(tmp_path):
    runs = [Run(**HELD, diagnostics_dir=str(tmp_path / str(i))) for i in range(2)]
    runs[0].train(9)
    runs[0].pool.save(tmp_path)
    runs[1].pool.load(tmp_path)
    saved, loaded = (run.pool.scalars() for run in runs)
    saved.pop("kpool/accelerated", None)  # specific to this process
    assert loaded == saved and saved["kpool/fire"] > 0
    fires, holds = (runs[1].pool.counts[kind] for kind in ("fire", "hold"))
    assert fires + holds == 9 * 2
    runs[1].train(1)
    assert sum(runs[1].pool.counts.values()) == fires + holds + 2


# ---- invalid states --------------------------------------------------------------------------------------------------


def leaves(value, path=()):
    """Yield the path of every node in a state, including inner nodes."""
    if path:
        yield path
    children = (
        value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, (list, tuple)) else ()
    )
    for key, child in children:
        yield from leaves(child, (*path, key))


def edited(value, path, edit):
    """Return a copy with ``edit`` applied at ``path``."""
    if not path:
        return edit(value)
    inner = edited(value[path[0]], path[1:], edit)
    if isinstance(value, dict):
        return {**value, path[0]: inner}
    return [*value[: path[0]], inner, *value[path[0] + 1 :]]


def test_any_modification_is_rejected():
    """Drops or changes each entry in turn: the checksum must cover all of them."""
    state = Run(**SETTINGS["local"]).train(7).pool.state_dict(finish=False)
    run = Run(**SETTINGS["local"]).train(3)
    before = content(run.pool.state_dict())
    paths = list(leaves(state))
    changed = [edited(state, path, lambda value: 5 if value is None else None) for path in paths]
    changed += [
        edited(state, path[:-1], lambda inner: {k: v for k, v in inner.items() if k != path[-1]})
        for path in paths
        if isinstance(path[-1], str)
    ]
    assert len(changed) > 200
    others = (None, 5, "state", [], [state, None], {}, {"version": 2}, {"ranks": []}, torch.zeros(3))
    for wrong in (*changed, *others):
        with pytest.raises(ValueError) as caught:
            run.pool.load_state_dict(wrong)
        assert len(str(caught.value)) > 40
    assert content(run.pool.state_dict()) == before


@pytest.mark.parametrize(
    ("change", "pattern"),
    [
        (lambda s: s.update(epoch="x"), "aggregator.epoch is 'x', which is invalid"),
        (lambda s: s.pop("rank"), "aggregator.rank is missing"),
        (lambda s: s.update(later=1), "aggregator.later is unknown to this version"),
        (lambda s: s["adapters"][1]["sum"].fill_(float("nan")), r"adapters\[1\].sum is a tensor of shape \[177\]"),
        (lambda s: s["adapters"][1].update(sum=torch.ones(1)), r"adapters\[1\].sum is .* \[1\] .*, expected 177 elements"),
        (lambda s: s.update(adapters=[5]), "."),
    ],
)  # fmt: skip
def test_state_without_checksum_is_validated(change, pattern):
    """Applies to version 1 states and to standalone Aggregator states."""
    old = copy.deepcopy(as_version_1(Run(**HELD).train(7).pool.state_dict(finish=False)))
    change(old["aggregator"])
    run = Run(**HELD).train(2)
    before = content(run.pool.state_dict())
    for load, state in [(run.pool.load_state_dict, old), (run.pool._aggregator.load_state_dict, old["aggregator"])]:
        with pytest.raises(ValueError, match=f"^state: {pattern}.*the state is corrupted"):
            load(state)
    assert content(run.pool.state_dict()) == before


def test_newer_state_version_raises():
    state = Run(**HELD).train(1).pool.state_dict()
    newest = {"aggregator": {**state["aggregator"], "version": 999}}
    for newer in ({**state, "version": 999}, state | newest, as_version_1(state) | newest):
        with pytest.raises(ValueError, match="version is 999, but .* supports versions up to 2: upgrade tsugi-kpool"):
            state_.checked(newer)


@pytest.mark.parametrize("edit", ["finish", "bits"])
def test_bit_flip_is_detected(edit):
    state = Run(**HELD).train(7).pool.state_dict(finish=edit == "finish")
    pool = Run(**HELD).pool
    held = next(i for i, e in enumerate(state["aggregator"]["adapters"]) if e["held"])
    state["aggregator"]["adapters"][held]["sum"].view(torch.int32)[5] ^= 1
    with pytest.raises(ValueError, match="checksum is '.*', but the content hashes to '.*': the state is corrupted"):
        pool.load_state_dict(state)


def test_checksum_is_stable():
    assert state_.checksum({"step": 3, "checksum": "any"}) == "13c3752c437a6bacf416d2bf095b015b"


def test_saved_learning_rates_are_copies():
    rate = torch.tensor(0.5)
    flight = SimpleNamespace(moment=SimpleNamespace(step=3, active=(0, 2)), decision=(True, "fire"), rates=[rate, 0.25])
    saved = checkpoint._saved_flight(flight)
    rate.fill_(9.0)
    assert saved == {"step": 3, "active": [0, 2], "decision": [True, "fire"], "rates": [0.5, 0.25]}


@pytest.mark.parametrize("groups", [None, 2, 3])
def test_in_flight_param_group_mismatch_raises(groups):
    entry = {"anchor": None, "planned": 1, "flight": {"rates": [0.1, 0.2]}, "held": 1, "rest": None}
    kind = SimpleNamespace(agreement="stepwise", groups=groups, world_size=2)
    with pytest.raises(ValueError, match="rates of 2 parameter groups, .* has 3") if groups == 3 else nullcontext():
        checkpoint._check_adapter_fits(SimpleNamespace(index=0), entry, kind, {"world_size": 2, "hold_action": "defer"})


@pytest.mark.parametrize(
    ("held", "rest", "pattern"), [(3, None, "3 local steps"), (0, "some", "a quantization residual"), (0, None, "")]
)
def test_local_steps_reject_world_size_change(held, rest, pattern):
    entry = {"anchor": "there", "planned": 1, "flight": None, "held": held, "rest": rest}
    kind = SimpleNamespace(agreement="stepwise", groups=None, world_size=2)
    a = SimpleNamespace(index=5, anchor="there")
    checkpoint._check_adapter_fits(a, entry, kind, {"world_size": 2, "hold_action": "local"})
    with (
        pytest.raises(ValueError, match=f"holds {pattern} of adapter 5, so the world size")
        if pattern
        else nullcontext()
    ):
        checkpoint._check_adapter_fits(a, entry, kind, {"world_size": 1, "hold_action": "local"})


def test_long_values_are_truncated():
    assert state_._shown("x" * 58) == repr("x" * 58)
    assert state_._shown("x" * 59) == f"'{'x' * 56}..."


def test_learning_rates_restore_to_optimizer_device():
    here, there = torch.tensor(0.5), torch.tensor(0.25)
    assert checkpoint.rates_on([0.1, there, there], [here, 0.1, here]) == [0.1, there, there]


@pytest.mark.parametrize(
    ("other", "pattern"),
    [
        (
            dict(r=4),
            r"a parameter of adapter 0 is first.lora_A.adapter_0.weight of shape \[3, \d+\] in the state, .*\[4, ",
        ),
        (dict(target_modules=["first"]), "adapter 0 has 4 parameters in the state, 2 here"),
        (dict(target_modules=["second"]), "adapter 0 has 4 parameters in the state, 2 here"),
        (dict(n=5), "router's n is 4 in the state, 5 here"),
        (dict(routing_seed=1), "router's seed is 0 in the state, 1 here"),
        (dict(trigger="variance"), "agreement='planned', but this pool uses 'stepwise'"),
        (dict(aggregation_mode="synchronous"), "agreement='planned', but this pool uses 'none'"),
        (dict(hold_action="local"), "hold_action='defer', but this pool uses 'local'"),
    ],
)
def test_mismatched_pool_state_raises(other, pattern):
    state = Run(**HELD).train(3).pool.state_dict()
    run = Run(**HELD | other).train(1)
    before = content(run.pool.state_dict())
    with pytest.raises(ValueError, match=f"{pattern}.*nothing was loaded"):
        run.pool.load_state_dict(state)
    assert content(run.pool.state_dict()) == before


def test_load_inside_step_raises():
    run = Run(**HELD).train(3)
    state = run.pool.state_dict()
    with pytest.raises(RuntimeError, match="step 3 is open"):
        with run.pool.step():
            run.pool.load_state_dict(state)
    assert run.pool.current_step == 3


def test_resume_with_different_capacity():
    run = Run(**HELD).train(7)
    smaller = Run(**HELD | dict(buffer_capacity=2)).restore_weights(run.others())
    smaller.pool.load_state_dict(run.pool.state_dict())
    smaller.train(12)
    assert max(smaller.pool.held) <= 2


# ---- files -------------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    folder = tmp_path_factory.mktemp("saved")
    run = Run(**HELD).train(7)
    return run, run.pool.save(folder / "state.pt").read_bytes()


def test_corrupt_file_loads_nothing(saved, tmp_path):
    """Truncates at every 500th byte and flips random bits."""
    original, data = saved
    run = Run(**HELD).train(2)
    before, file = content(run.pool.state_dict()), tmp_path / "state.pt"
    rng = random.Random(0)
    flips = [rng.randrange(len(data)) for _ in range(30)]
    damaged = [data[:length] for length in range(0, len(data), 500)]
    damaged += [data[:i] + bytes([data[i] ^ (1 << rng.randrange(8))]) + data[i + 1 :] for i in flips]
    damaged += [data + b"more", data[100:], b"\0" * len(data), data[: len(data) // 2] * 2]
    refused = 0
    for bad in damaged:
        file.write_bytes(bad)
        try:
            run.pool.load(file)
        except ValueError as error:
            refused += 1
            assert str(file) in str(error) and content(run.pool.state_dict()) == before
        else:  # the change hit unused bytes, such as padding between records
            assert content(run.pool.state_dict()) == content(original.pool.state_dict())
            run = Run(**HELD).train(2)
    assert refused > len(data) // 500


class Code:
    def __reduce__(self):
        return os.mkdir, ("ran",)


def test_non_state_files_raise(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run = Run(**HELD).train(2)
    before = content(run.pool.state_dict())
    (tmp_path / "empty").touch()
    (tmp_path / "text").write_text("not torch")
    torch.save(torch.zeros(3), tmp_path / "tensor")
    torch.save(run.model.state_dict(), tmp_path / "model")
    torch.save({"aggregator": Code(), "router": None}, tmp_path / "code")
    (tmp_path / "pickle").write_bytes(pickle.dumps(Code()))
    (tmp_path / "folder").mkdir()
    os.mkfifo(tmp_path / "fifo")
    for name, kind, pattern in [
        ("empty", ValueError, "is empty"),
        ("text", ValueError, "is not a valid torch.save file"),
        ("tensor", ValueError, r"is a tensor of shape \[3\]"),
        ("model", ValueError, "not a pool state"),
        ("code", ValueError, "contains objects that cannot be loaded with weights_only=True"),
        ("pickle", ValueError, "is not a valid torch.save file"),
        ("folder", FileNotFoundError, "could not be read from .*kpool_state_rank0.pt"),
        ("missing", FileNotFoundError, "could not be read from .*nothing was loaded"),
        ("fifo", OSError, "could not be read"),
    ]:
        with pytest.raises(kind, match=pattern) as caught:
            run.pool.load(tmp_path / name)
        assert str(tmp_path / name) in str(caught.value)
        assert content(run.pool.state_dict()) == before
    assert not (tmp_path / "ran").exists()
    with pytest.raises(ValueError, match="empty list"):
        run.pool.load([])


@pytest.mark.skipif(os.geteuid() == 0, reason="root may read everything")
def test_unreadable_file_raises(saved, tmp_path):
    (tmp_path / "state.pt").write_bytes(saved[1])
    (tmp_path / "state.pt").chmod(0)
    with pytest.raises(PermissionError, match="state.pt"):
        Run(**HELD).pool.load(tmp_path / "state.pt")


def test_save_is_atomic(saved, tmp_path, monkeypatch):
    run = Run(**HELD).train(3)
    file = run.pool.save(tmp_path / "state.pt")
    old = file.read_bytes()
    run.train(3)

    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (2000, hard))  # simulate a full disk
    try:
        with pytest.raises(OSError, match="could not be written to .*state.pt .*any existing file is unchanged"):
            run.pool.save(file)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert file.read_bytes() == old and os.listdir(tmp_path) == ["state.pt"]

    for place in ("fsync", "replace"):
        with monkeypatch.context() as patch:
            patch.setattr(os, place, _interrupted)
            with pytest.raises(KeyboardInterrupt):
                run.pool.save(file)
        assert file.read_bytes() == old and os.listdir(tmp_path) == ["state.pt"]

    (tmp_path / "file").touch()
    with pytest.raises(OSError, match="could not be written to .*file/below/state.pt"):
        run.pool.save(tmp_path / "file" / "below" / "state.pt")
    run.pool.save(file)
    assert state_.read(file)["step"] == 6


def _interrupted(*_):
    raise KeyboardInterrupt


def test_state_file_paths(tmp_path):
    run = Run(**HELD).train(1)
    assert run.pool.save(tmp_path) == tmp_path / "kpool_state_rank0.pt"
    assert run.pool.save(f"{tmp_path}/new/") == tmp_path / "new" / "kpool_state_rank0.pt"
    assert run.pool.save(tmp_path / "checkpoint") == tmp_path / "checkpoint" / "kpool_state_rank0.pt"
    (tmp_path / "older_rank0").touch()  # legacy multi-rank file name
    assert state_.file_of(tmp_path / "older", 1, 2) == tmp_path / "older_rank1"
    run.pool.load(tmp_path / "checkpoint")
    assert run.pool.save(str(tmp_path / "a" / "b.pt"), extra={"epoch": 3}) == tmp_path / "a" / "b.pt"
    assert state_.read(tmp_path / "a" / "b.pt")["extra"] == {"epoch": 3}
    for path in (tmp_path, f"{tmp_path}/new/", tmp_path / "a" / "b.pt", [tmp_path / "a" / "b.pt"]):
        run.pool.load(path)
    with pytest.raises(ValueError, match=r"extra\['x'\] is a list of length 0, expected a number, a string"):
        run.pool.save(tmp_path, extra={"x": []})


def test_mismatched_weights_warn(tmp_path):
    """This happens after Ctrl-C if only the pool state was saved."""
    run = Run(**HELD).train(4)
    run.pool.save(tmp_path)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        run.pool.load(tmp_path)
        run.train(8)
    with pytest.warns(
        UserWarning, match="weights differ from those saved with this state at step 4, so the run will not continue"
    ):
        run.pool.load(tmp_path)


def test_model_card_explains_loading(tmp_path):
    """Plain PEFT does not know KPOOL, and a checkpoint cannot register it."""
    model = pool_model(n=4, k=2, name="other")
    for _ in range(2):
        model.save_pretrained(tmp_path)
        pool_model(n=4, k=2).save_pretrained(tmp_path)
    for card in (tmp_path / "README.md", tmp_path / "other" / "README.md"):
        text = card.read_text()
        assert text.count("KeyError: 'KPOOL'") == 1 and "Loading it requires [tsugi-kpool]" in text
    KPoolLoraConfig().save_pretrained(tmp_path / "configuration")
    assert os.listdir(tmp_path / "configuration") == ["adapter_config.json"]


# ---- Ctrl-C ------------------------------------------------------------------------------------------------------------


class InterruptAt:
    """A trace function that raises KeyboardInterrupt before the n-th line executed in ``FILES``."""

    FILES = ("base.py", "rotating.py", "aggregator.py")
    # An interrupted optimizer step leaves the parameters partly updated, which cannot be resumed.
    OPTIMIZER = ("_step_optimizer", "_counted_as")

    def __init__(self, n: int):
        self.left = n

    def __call__(self, frame, event, argument):
        code = frame.f_code
        if os.path.basename(code.co_filename) not in self.FILES or code.co_name in self.OPTIMIZER:
            return None
        if event == "line":
            self.left -= 1
            if self.left == 0:
                raise KeyboardInterrupt
        return self


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", ["synchronous", "planned", "stepwise", "local"])
def test_resume_after_ctrl_c(name, tmp_path):
    """Wherever the interrupt lands, the pool and its aggregator agree on the step and the run can finish."""
    settings = SETTINGS[name] | dict(routing_strategy="round_robin")
    start = Run(**settings).train(6)
    state, others = start.pool.state_dict(), start.others()
    interrupted, n = 0, 1
    while True:
        run = Run(**settings).restore_weights(others)
        run.pool.load_state_dict(state)
        tracer = sys.gettrace()
        sys.settrace(InterruptAt(n))
        try:
            run.train(2)
            ended = True
        except KeyboardInterrupt:
            ended = False
        finally:
            sys.settrace(tracer)
        if ended:
            break
        interrupted += 1
        handler = run.pool.state_dict()
        assert handler["step"] == handler["aggregator"]["step"] + 1 == run.pool.current_step
        resumed = Run(**settings).restore_weights(run.others())
        resumed.pool.load_state_dict(handler)
        resumed.train(10 - handler["step"])
        resumed.pool.flush()
        assert resumed.pool.current_step == 10 and resumed.pool.held == [0] * 4
        n += 83
    assert interrupted > 2
