"""The cases of ``faults.py`` (a fault, a training mode and a world size), and the program of one rank."""

from __future__ import annotations

import dataclasses
import hashlib
import json
import os
import resource
import signal
import sys
import tempfile
import time
import typing
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from peft import LoraConfig, get_peft_model
from torch import nn

from support.stalls import reach, stall_until
from tsugi_kpool import KPoolLoraConfig, SyncConfig, attach
from tsugi_kpool.comm.consistency import LOCAL_FIELDS
from tsugi_kpool.comm.ranks import Ranks
from tsugi_kpool.sync import lead

LIMIT_S = 6.0  # sync_timeout_s of every case
FAULT_STEP = 15
LORA_FIELDS = ("target_modules", "r", "lora_alpha", "lora_dropout", "use_rslora", "use_dora", "init_lora_weights")

POOL = {"n_adapters": 4, "k_active": 2, "aggregation_mode": "buffer_convergence", "buffer_capacity": 6}
LOCAL_SGD = "local SGD"  # of one ordinary adapter; the other modes are those of pools
MODES: dict[str, dict[str, Any]] = {
    LOCAL_SGD: {"trigger": "round_robin", "num_fragments": 4},
    "synchronous": {"aggregation_mode": "synchronous"},
    "steps": {"trigger": "steps"},
    "variance stepwise": {"trigger": "variance", "agreement": "stepwise", "buffer_convergence_eps": 1e-2},
    "noise_scale": {"trigger": "noise_scale"},
    "local": {"trigger": "noise_scale", "hold_action": "local"},
}


@dataclass(frozen=True)
class Fault:
    """A fault. ``signal`` is sent from outside at an arbitrary time; the culprit causes all other faults itself.

    steps: The length of the run, which must outlast a signal.
    equal: The run must finish with bitwise equal weights on all ranks.
    warned: The run may finish with equal weights and a warning that names the culprit.
    ahead: Who is ahead when the fault comes, because a rank has stalled: the "culprit" or the "others".
    """

    signal: str = ""  # "kill", "stop 1", "stop 20", "int"
    steps: int = 60
    equal: bool = False
    warned: bool = False
    peer_stops: bool = False  # another rank is stopped when the signal comes
    dies: bool = False  # the culprit kills itself
    ahead: str = ""


FAULTS: dict[str, Fault] = {
    "none": Fault(equal=True),
    "kill": Fault("kill", steps=2000),
    "stop 1 s": Fault("stop 1", steps=200, equal=True),
    "stop 20 s": Fault("stop 20", steps=2000),
    "raise": Fault(),
    "raise, close in finally": Fault(),
    "exit early": Fault(),
    "close early": Fault(),
    "NaN": Fault(warned=True),
    "disk full": Fault(equal=True),
    "Ctrl-C": Fault("int", steps=2000),
    "Ctrl-C, peer stopped": Fault("int", steps=2000, peer_stops=True),
}
#: Faults of local SGD alone. A sync has two collectives, reduce-scatter and all-gather, from three ranks on.
LOCAL_SGD_FAULTS: dict[str, Fault] = {
    "kill between collectives": Fault(steps=2000, dies=True),
    "optimizer raises": Fault(),
    "optimizer raises, caught": Fault(equal=True),
    "close early": Fault(equal=True),  # which is a run with unequal numbers of steps
    "ahead, close early": Fault(equal=True, ahead="culprit"),
    "ahead, checkpoint": Fault(equal=True, ahead="culprit"),
    "ahead, NaN once": Fault(equal=True, warned=True, ahead="culprit"),
    "ahead, Ctrl-C": Fault("int", steps=2000, ahead="culprit"),
    "ahead, kill": Fault("kill", steps=2000, ahead="culprit"),
    "behind, close early": Fault(equal=True, ahead="others"),
    "behind, Ctrl-C": Fault("int", steps=2000, ahead="others"),
    "behind, kill": Fault("kill", steps=2000, ahead="others"),
}
DIFFERENT = "differ in "  # the fault "differ in seed", and so on
#: Settings outside the configuration, and their names in an error.
OUTSIDE_CONFIG = {
    "seed": "",
    "base weight": "0.base_layer.weight",
    "base dtype": "float64",  # of the adapters, which follow it
    "base activation": "module base_model.model.1",
    "lr": "lr of the optimizer's group 0",
    "betas": "betas of the optimizer's group 0",
    "weight_decay": "weight_decay of the optimizer's group 0",
    "optimizer": "optimizer",
    "order of parameters": "",
    "max_grad_norm": "max_grad_norm",
}


@dataclass(frozen=True)
class Case:
    fault: str
    mode: str
    ranks: int
    store_in_rank_0: bool = True
    plain: bool = False  # spawn instead of fork, so that interpreter shutdown is tested too

    @property
    def culprit(self) -> int:
        """The failing rank, which varies between cases."""
        return hash_of(self.fault, self.mode, self.ranks) % self.ranks

    @property
    def stopped(self) -> int:
        """The rank that is stopped while the culprit is interrupted."""
        return (self.culprit + 1) % self.ranks

    @property
    def kind(self) -> Fault:
        return (FAULTS | LOCAL_SGD_FAULTS if self.mode == LOCAL_SGD else FAULTS).get(self.fault, Fault())

    @property
    def is_different(self) -> bool:
        return self.fault.startswith(DIFFERENT)

    @property
    def difference(self) -> str:
        return self.fault.removeprefix(DIFFERENT)

    @property
    def may_differ(self) -> bool:
        """Whether the difference is harmless, or is resolved by broadcasting the adapter."""
        return self.is_different and self.difference in ("seed", "order of parameters", *LOCAL_FIELDS)

    @property
    def name(self) -> str:
        return f"{self.fault} | {self.mode} | {self.ranks}"


def name_in_error(case: Case) -> str:
    """Return the name that the error must give the differing setting."""
    return OUTSIDE_CONFIG.get(case.difference, case.difference)


def hash_of(*what: Any) -> int:
    return int.from_bytes(hashlib.blake2b(repr(what).encode(), digest_size=4).digest(), "little")


# ---- settings that differ on one rank, derived from the configuration's own fields -----------------------------------


def other_settings(mode: str) -> dict[str, dict[str, Any]]:
    """Return field -> the culprit's differing setting, for all fields of the mode and the main ones of LoRA."""
    known = {f.name for f in dataclasses.fields(LoraConfig)}
    names = [f.name for f in dataclasses.fields(configs_of(mode)[1]) if f.name not in known]
    names += LORA_FIELDS[1:]
    return {name: {name: value} for name in names if (value := _other_value(name, mode)) is not None}


def configs_of(mode: str, **changes: Any) -> tuple[LoraConfig, Any]:
    """Return the configurations for ``get_peft_model`` and for ``attach``."""
    lora = {"r": 4, "target_modules": ["0", "2"]} | {name: changes.pop(name) for name in LORA_FIELDS if name in changes}
    fields = {"sync_timeout_s": LIMIT_S, **MODES[mode], **changes}
    if mode == LOCAL_SGD:
        return LoraConfig(**lora), SyncConfig(**fields)
    pool = KPoolLoraConfig(**lora | POOL | fields)
    return pool, pool


def _other_value(name: str, mode: str) -> Any:
    """Return a valid value of this field other than the current one, or None."""
    index = 0 if name in LORA_FIELDS else 1
    config = configs_of(mode)[index]
    now = getattr(config, name)
    tries: list[Any] = []
    if name.endswith(("_dir", "_file")):
        tries = [os.path.join(tempfile.gettempdir(), "tsugi-faults-elsewhere")]
    elif isinstance(now, bool):
        tries = [not now]
    elif isinstance(now, (int, float)):
        tries = [now / 2 or 0.5] if isinstance(now, float) else [now + 1, now * 2, now - 1]
    elif isinstance(now, str) or now is None:
        tries = [*_listed(typing.get_type_hints(type(config))[name]), 3, "tcp://127.0.0.1:1"]
    for value in tries:
        try:
            if value != now and getattr(configs_of(mode, **{name: value})[index], name) == value:
                return value
        except (ValueError, TypeError):
            continue
    return None


def _listed(hint: Any) -> list[str]:
    """The strings of the Literal in a type."""
    return [s for each in typing.get_args(hint) for s in ([each] if isinstance(each, str) else _listed(each))]


# ---- one rank --------------------------------------------------------------------------------------------------------


def rank_main(case: Case, rank: int, port: int, folder: str) -> None:
    """Train, with the fault if this rank is the culprit, and write the outcome to ``folder/rank<rank>.json``."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job of a shell ignores it
    torch.set_num_threads(1)
    if case.kind.ahead:  # The lead is limited to a quarter of LIMIT_S, which on a busy machine is only a few steps.
        lead._MIN_LEAD_STEPS = 2 * FAULT_STEP
    sys.stderr = open(f"{folder}/rank{rank}.err", "w")
    os.environ.pop("TORCHELASTIC_USE_AGENT_STORE", None)
    if not case.store_in_rank_0:
        os.environ["TORCHELASTIC_USE_AGENT_STORE"] = "True"
    store = dist.TCPStore("127.0.0.1", port, is_master=case.store_in_rank_0 and rank == 0, wait_for_workers=False)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=case.ranks, timeout=timedelta(seconds=30))
    run = _Run(case, rank, Path(folder))
    try:
        run.train()
        run.report("ended", params=run.fingerprint())
    except BaseException as error:
        run.report("error", error=error)
        raise


class _Run:
    def __init__(self, case: Case, rank: int, folder: Path):
        self.case, self.rank, self.folder = case, rank, folder
        self.is_culprit = rank == case.culprit
        self.pool: Any = None
        self.model: Any = None
        self.fault_at: float | None = None

    def report(self, outcome: str, error: BaseException | None = None, params: str = "") -> None:
        found = {"outcome": outcome, "at": time.monotonic(), "params": params, "fault_at": self.fault_at}
        if error is not None:
            found |= {"type": type(error).__name__, "message": str(error), "first": getattr(error, "first", None)}
            if isinstance(error, KeyboardInterrupt) and self.pool is not None:
                self.pool.state_dict(finish=False)  # must still work
                found["state"] = "saved"
        self.folder.joinpath(f"rank{self.rank}.part").write_text(json.dumps(found))
        self.folder.joinpath(f"rank{self.rank}.part").rename(self.folder / f"rank{self.rank}.json")

    def train(self) -> None:
        case, different = self.case, self._difference()
        fields = dict(different.get("config", {}))
        if case.fault == "disk full":
            fields["diagnostics_dir"] = str(self.folder)
        torch.manual_seed(0)
        base = nn.Sequential(nn.Linear(16, 32), different.get("base activation", nn.Tanh)(), nn.Linear(32, 4))
        if "base weight" in different:
            with torch.no_grad():
                base[0].weight[0, 0] += 1.0
        base[0].weight.data = base[0].weight.data.to(different.get("base dtype", torch.float32))
        torch.manual_seed(different.get("seed", 0))
        lora, config = configs_of(case.mode, **fields)
        self.model = get_peft_model(base, lora)
        trained = [p for p in self.model.parameters() if p.requires_grad]
        if "order of parameters" in different:
            trained.reverse()
        optimizer = different.get("optimizer", torch.optim.AdamW)(
            trained,
            lr=different.get("lr", 1e-3),
            betas=different.get("betas", (0.9, 0.999)),
            weight_decay=different.get("weight_decay", 0.01),
        )
        if case.is_different:
            self.fault_at = time.monotonic()
        self.pool = attach(self.model, optimizer=optimizer, config=config, max_grad_norm=different.get("max_grad_norm"))
        try:
            for step in range(case.kind.steps):
                self._keep_apart(step)
                if self._fault_before(step):
                    return
                with self.pool.step():
                    x = torch.randn(8, 16, generator=torch.Generator().manual_seed(1000 * step + self.rank))
                    loss = (self.model(x) - 1).pow(2).mean()
                    loss = loss * self._factor_of_loss(step)
                    loss.backward()
                    self._fault_inside(step)
                self._step_optimizer(optimizer, step)
                optimizer.zero_grad()
                time.sleep(0.004)
        finally:
            if case.fault == "raise, close in finally":
                self.pool.close()
        self.pool.close()

    def _keep_apart(self, step: int) -> None:
        """Stall one rank until another is ahead of it. In a checkpoint, the ranks meet again."""
        case, reached = self.case, {"culprit": FAULT_STEP, "others": 2 * FAULT_STEP}.get(self.case.kind.ahead)
        if reached is None:
            return
        early, late = (case.culprit, case.stopped) if case.kind.ahead == "culprit" else (case.stopped, case.culprit)
        if step == reached:
            reach(self.folder, self.rank, step)
        if (self.rank, step) == (late, reached - 12 if case.kind.ahead == "culprit" else FAULT_STEP):
            stall_until(self.folder, [early], reached, and_s=0.3)
        if case.fault.endswith("checkpoint") and step == FAULT_STEP:
            self.pool.save(self.folder)
            self.pool.gather(None)  # until all ranks have saved
            self.pool.load(self.folder)

    def _factor_of_loss(self, step: int) -> float:
        is_bad = {"NaN": step >= FAULT_STEP, "ahead, NaN once": step == FAULT_STEP}.get(self.case.fault)
        return float("nan") if self.is_culprit and is_bad else 1.0

    def _step_optimizer(self, optimizer: torch.optim.Optimizer, step: int) -> None:
        if not (self.is_culprit and step == FAULT_STEP and self.case.fault.startswith("optimizer raises")):
            optimizer.step()
            return
        (group,) = optimizer.param_groups
        before, during = (group["lr"], group["weight_decay"]), []

        def closure() -> float:
            during.append(group["lr"])
            raise KeyError(f"rank {self.rank}'s optimizer")

        try:
            optimizer.step(closure)
        except KeyError:
            assert during[0] > before[0], "the learning rate was not scaled"
            assert (group["lr"], group["weight_decay"]) == before, "the learning rate was not restored"
            if not self.case.kind.equal:
                raise

    def _die(self, *_: Any) -> None:
        self._mark()
        (self.folder / "died_at").write_text(str(self.fault_at))
        os.kill(os.getpid(), signal.SIGKILL)

    def _difference(self) -> dict[str, Any]:
        if not (self.is_culprit and self.case.is_different):
            return {}
        what = self.case.difference
        outside = {
            "seed": 1,
            "base weight": True,
            "base dtype": torch.float64,
            "base activation": nn.ReLU,
            "lr": 1e-2,
            "betas": (0.8, 0.999),
            "weight_decay": 0.1,
            "optimizer": torch.optim.Adam,
            "order of parameters": True,
            "max_grad_norm": 1.0,
        }
        if what in outside:
            return {what: outside[what]}
        return {"config": other_settings(self.case.mode)[what]}

    def _fault_before(self, step: int) -> bool:
        """Inject the fault that precedes a step, and return whether this rank exits."""
        if step != FAULT_STEP:
            return False
        if self.rank == self.case.stopped and self.case.kind.peer_stops:
            self._mark()
            os.kill(os.getpid(), signal.SIGSTOP)
        if not self.is_culprit or self.case.kind.peer_stops:
            return False
        self._mark()
        if self.case.kind.dies:  # when its reduce-scatter has ended, and the all-gather is to begin
            Ranks.all_gather = self._die
        if self.case.fault.endswith("close early"):
            self.pool.close()
        return self.case.fault.endswith(("exit early", "close early"))

    def _fault_inside(self, step: int) -> None:
        if not self.is_culprit or step != FAULT_STEP:
            return
        if self.case.fault in ("raise", "raise, close in finally"):
            raise KeyError(f"rank {self.rank}'s user code")
        if self.case.fault == "disk full":  # for this process only: no file may grow
            signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
            written = (self.folder / f"decisions-rank{self.rank}.jsonl").stat().st_size
            resource.setrlimit(resource.RLIMIT_FSIZE, (max(written, 8192), resource.RLIM_INFINITY))

    def _mark(self) -> None:
        self.fault_at = time.monotonic()
        (self.folder / "marked").touch()

    def fingerprint(self) -> str:
        """Return a hash of all adapter weights."""
        digest = hashlib.blake2b(digest_size=8)
        for name, p in sorted(self.model.named_parameters()):
            if "lora_" in name:
                digest.update(p.detach().numpy().tobytes())
        return digest.hexdigest()
