"""An adapter that learns on this machine, and trades what it learns with the others' at a meeting place.

c is what this machine knows of the common parameters, x are its own, which go on by its own optimizer as in any training loop.
When a part's turn comes, the machine sends the change x - c in a few bits an element, and trains on. The answer says by how much
the common part has moved since it last asked, its own change included:

    c += moved        x += moved - sent

What codes round off of a change stays in x until the next trip. Nobody waits for anybody: without an answer x just goes on.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from ..distributed import checkpoint
from ..distributed.aggregator import AggregationDecision
from ..distributed.buffers import all_or_nothing, plainly, restorer_of_values
from ..distributed.comparison import adapter_fingerprint
from ..distributed.departures import SyncError
from ..distributed.learning import Learner, Learning, Trip, fire, with_beside
from ..distributed.rate import Shares
from ..distributed.wire import all_finite
from ..warn import warn_user
from .line import Address
from .link import Arrival, Link
from .place import Answer, Head, decoded, encoded, length, longest

_log = logging.getLogger(__name__)
_BITS = {"int4": 4, "int8": 8}
#: A trip that takes less than this share of a step is waited for: the step then begins at what all have learned until now.
_SHORT = 0.03
#: Below this share of what all learn, a machine is told that it adds little.
_LITTLE = 0.02
#: Numbers of each frozen parameter that are compared.
_SAMPLES = 4


@dataclass
class Traded(Trip):
    """A trip to the meeting place."""

    number: int
    sent: Tensor  # what arrives of the change, float32 [numel]
    bits: int


class Trader(Learning):
    """
    Args:
        adapters, config, model, optimizer, diagnostics, beside: as of :class:`~tsugi_kpool.distributed.averager.Averager`.
        address: of the meeting place.

    Raises:
        SyncError: nobody answers there, or this machine is refused, since it trains something else than the others.
    """

    def __init__(
        self,
        adapters: Sequence[Sequence[nn.Parameter]],
        config: Any,
        address: Address,
        *,
        model: nn.Module,
        optimizer: torch.optim.Optimizer | None = None,
        diagnostics: Any = None,
        beside: Sequence[nn.Parameter] = (),
    ):
        super().__init__(with_beside(adapters, beside), len(adapters), config, optimizer, diagnostics)
        learners, self._address = self._learners, address
        # Processes of one host each trade for themselves; what they save has their number in its name.
        is_one_of_many = dist.is_available() and dist.is_initialized()
        self.world_size, self.rank = (dist.get_world_size(), dist.get_rank()) if is_one_of_many else (1, 0)
        self._bits = _BITS.get(self.wire_dtype, 32)
        self._travelling, self._timeout_s = config.k_active, float(config.sync_timeout_s)
        self._adapter = _described(learners, model)
        self._versions = [0] * len(learners)
        self._taken: list[dict[str, int]] = [{} for _ in learners]
        self._numbers = [0] * len(learners)  # of the next change of each part
        self._turn, self._left_at, self._took_s = 0, -math.inf, math.inf
        self._pace = 1.0  # seconds of a step here, for one of the fastest machine
        self._sent_last = 0  # bytes
        self._waited_s, self._told_of_little, self._trades = 0.0, False, 0
        self._link = Link(address, self._hello, self._give, longest(a.common.numel() for a in learners))
        try:
            self._join()
        except BaseException:
            self._link.close(leave=False, seconds=0)
            raise

    def _hello(self) -> Head:
        return {"adapter": self._adapter, "versions": self._versions}

    def _give(self, parts: list[int]) -> Answer:
        head = {
            "parts": parts,
            "versions": [self._versions[i] for i in parts],
            "taken": [self._taken[i] for i in parts],
        }
        return head | {"adapter": self._adapter}, [self._learners[i].common.cpu().numpy() for i in parts]

    @plainly
    def _join(self) -> None:
        arrival = self._link.arrival(self._timeout_s)
        if arrival is None:
            raise SyncError(
                f"attach: nobody answers at {self._address} after {self._timeout_s:g} s: start `tsugi-kpool meet` there, on an address "
                "that this machine reaches"
            )
        self._begin(arrival)
        if any(self._versions):
            _log.warning(
                "this machine has joined %d others at %s, and goes on from the adapter that they have",
                arrival.head["machines"] - 1,
                self._address,
            )

    # ---- what it is ----------------------------------------------------------------------------------------------------

    @property
    def progress(self) -> tuple[int, float]:
        """There is no exchange that others have to end."""
        return 0, math.inf

    # ---- the calls of a step -------------------------------------------------------------------------------------------

    @plainly
    def before_step(self, step: int, active: Sequence[int]) -> None:
        """Take what has arrived, and let the next parts leave."""
        self._take(0.0)
        if self._link.is_away:  # it learns alone
            self._rate.close()
        if not self._trips and self._is_time():
            self._leave(step, self._next(), self._bits)
            if not self._overlap:
                self._take(self._timeout_s)
            elif self._took_s < _SHORT * self._limit.step_s:
                self._take(2 * _SHORT * self._limit.step_s)

    @plainly
    def after_backward(
        self, step: int, active: Sequence[int], *, weight: float = 1.0, loss: Any = None, found_inf: Any = False
    ) -> list[AggregationDecision]:
        """Count a step; the caller's optimizer takes it. Returns a FIRE for each part that is on its way."""
        self._end_step(step, weight)
        return [fire(trip.learner, "fire") for trip in self._trips]

    @plainly
    def flush(self) -> list[AggregationDecision]:
        """Give the others all that this machine has learned, and take the common adapter. Nobody else has to call it.

        Where the place does not answer, this machine keeps what it has.
        """
        self._take(self._timeout_s)
        told = False
        while not (told or self._trips or self._link.is_away):
            self._leave(self._step + 1, self._learners, 32, whole=True)
            self._take(self._timeout_s)
            told = not any(self.held)  # else the place has begun anew, and did not get it
        if self._trips or self._link.is_away:
            warn_user(
                f"the meeting place at {self._address} does not answer, so the adapter stays as this machine has it"
            )
            return []
        return self._come_back(self._learners)

    @plainly
    def finish(self) -> None:
        """Take what has arrived."""
        self._take(0.0)

    def close(self, error: BaseException | None = None) -> None:
        """Leave. Without :meth:`flush` before, the others do not get what this machine has learned last."""
        self._rate.close()
        self._link.close(leave=True, seconds=10.0)
        if self._diagnostics is not None:
            self._diagnostics.close()

    def flush_and_close(self) -> None:
        """The orderly end, whenever this machine comes to it."""
        try:
            if any(self.held):
                self.flush()
        finally:
            self.close()

    # ---- checkpoints -----------------------------------------------------------------------------------------------------

    def gather_objects(self, what: str, value: Any) -> list[Any]:
        """Machines come and go each for itself, so nobody else is asked."""
        return [value]

    def prepare(self, read: Callable[[], list[dict[str, Any]]]) -> checkpoint.Resumed:
        """Check what :meth:`resume` is to continue from, and change nothing."""
        return self._fitting(read)

    @plainly
    def resume(self, resumed: checkpoint.Resumed) -> None:
        """Count on from the step of a state. The adapter is the one that all machines have."""
        self._epoch, self._step = resumed.head["epoch"] + 1, resumed.head["step"]

    # ---- a trip --------------------------------------------------------------------------------------------------------

    def _is_time(self) -> bool:
        """Whether there is anything to tell, and ``max_mbit_s`` allows it."""
        elapsed = time.monotonic() - self._left_at
        return any(a.steps for a in self._learners) and not elapsed < self._limit.link_s(self._sent_last)

    def _next(self) -> list[Learner]:
        """The parts whose turn it is. A slow machine has time for more, and would not hear of the others for long otherwise."""
        count = min(round(self._travelling * self._pace), len(self._learners))
        going = [self._learners[(self._turn + k) % len(self._learners)] for k in range(count)]
        self._turn += count
        return going

    def _leave(self, step: int, going: Sequence[Learner], bits: int, whole: bool = False) -> None:
        """Send by how much these parts have changed."""
        trips, codes, heads = [], [], []
        for a in going:
            change = a.values() - a.common
            if not bool(all_finite(change)):
                self._begin_anew("this machine")
                return
            sent, rest = encoded(change, bits)
            heads.append(
                {
                    "part": a.index,
                    "number": self._numbers[a.index],
                    "view": int(adapter_fingerprint([a.common])),
                    "whole": whole,
                }
            )
            codes.append(sent.numpy())
            trips.append(Traded(a, step, a.steps, self._numbers[a.index], change - rest, bits))
        weight, steps = going[0].weight, going[0].steps
        told = {
            "bits": bits,
            "steps": steps * len(going) / len(self._learners),
            "weight": weight / steps if steps else 0.0,
        }
        step_s = self._limit.step_s
        self._sent_last, self._left_at = sum(map(len, codes)), time.monotonic()
        with all_or_nothing(self, *going):
            for a in going:
                self._numbers[a.index] += 1
                a.weight, a.steps = 0.0, 0
            self._trips = trips
            self._link.ask({"do": "trade", "parts": heads, "step_s": step_s if step_s > 0 else None, **told}, codes)

    def _take(self, seconds: float) -> None:
        """Take what has arrived, waiting for it at most so long if anything is on its way."""
        started = time.perf_counter()
        arrival = self._link.arrival(seconds if self._trips else 0.0)
        waited = time.perf_counter() - started
        self._waited_s += waited
        if arrival is None:
            return
        if arrival.begins:
            self._begin(arrival)
        else:
            self._land(arrival, waited)

    def _land(self, arrival: Arrival, waited_s: float) -> None:
        """What an answer brings to the parts that were on their way."""
        undo = [restorer_of_values([p for trip in self._trips for p in trip.learner.params], self)]
        data = torch.frombuffer(arrival.body, dtype=torch.uint8)
        moves = []
        with all_or_nothing(self, *(trip.learner for trip in self._trips), undo=undo):
            for trip, told in zip(self._trips, arrival.head["parts"]):
                a, bits = trip.learner, 32 if told["whole"] else trip.bits
                codes, data = data.tensor_split([length(a.common.numel(), bits)])
                values = decoded(codes, a.common.numel(), bits).to(a.common.device)
                common = values if told["whole"] else a.common + values
                moves.append(common - a.common)
                a.move(moves[-1] - (trip.sent if told["used"] else 0.0))
                a.common = common
                self._note(a, told["version"], told["taken"])
            trips, self._trips = self._trips, []
        self._link.taken()
        self._limit.arrived(self._waited_s)
        known = {"planned": 1, "nonfinite": 0, "machines": arrival.head["machines"], "share": arrival.head["share"]}
        for trip in trips:
            self._write(trip, bytes=self._sent_last // len(trips), waited_ms=waited_s * 1e3 / len(trips), **known)
        fastest, step_s = arrival.head["fastest_s"], self._limit.step_s
        self._took_s, self._trades = arrival.took_s, self._trades + 1
        self._pace = max(step_s / fastest, 1.0) if fastest and step_s > 0 else 1.0
        share = arrival.head["share"]
        counts = min(share * self._pace, 1.0)  # what the place multiplies a change by
        for trip, moved in zip(trips, moves):
            self._follow(trip, trip.sent, moved, Shares(counts, counts * (1 - share) / share, counts))
        if share < _LITTLE and self._trades > 20 and not self._told_of_little:
            self._told_of_little = True
            warn_user(
                f"this machine adds {share:.1%} to what all machines learn: it costs the others little, and gains them as little"
            )

    def _begin(self, arrival: Arrival) -> None:
        """Take everything that all have in common. Changes that were on their way are in it, or still in the parameters."""
        values = torch.frombuffer(arrival.body, dtype=torch.float32).split([a.common.numel() for a in self._learners])
        on_their_way = {trip.learner.index: trip for trip in self._trips}
        undo = [restorer_of_values([p for a in self._learners for p in a.params], self)]
        with all_or_nothing(self, *self._learners, undo=undo):
            for a, common, version, taken in zip(
                self._learners, values, arrival.head["versions"], arrival.head["taken"]
            ):
                common, trip = common.to(a.common.device, copy=True), on_their_way.get(a.index)
                moved = common - a.common
                a.common = common
                if trip is None and not a.steps:
                    a.come_back()
                elif trip is not None and taken.get(self._link.name, -1) >= trip.number:
                    a.move(moved - trip.sent)
                else:
                    a.move(moved)
                    a.steps += 0 if trip is None else trip.steps
                self._note(a, version, taken)
            self._trips = []
        self._link.taken()

    def _note(self, a: Learner, version: int, taken: dict[str, int]) -> None:
        self._versions = [version if i == a.index else each for i, each in enumerate(self._versions)]
        self._taken = [taken if i == a.index else each for i, each in enumerate(self._taken)]


def _described(learners: Sequence[Learner], model: nn.Module) -> Head:
    """What machines must have alike: the adapter's parameters, and some numbers of each frozen one.

    Numbers and not bits: one machine may have the base in bfloat16, and another in float32.
    """
    names = {id(p): name.replace("_orig_mod.", "") for name, p in model.named_parameters()}
    trained = {id(p) for a in learners for p in a.params}
    frozen = {
        name: p.detach().flatten()[:: max(p.numel() // _SAMPLES, 1)][:_SAMPLES].float().tolist()
        for name, p in model.named_parameters()
        if id(p) not in trained and p.is_floating_point() and not p.is_meta and type(p) is nn.Parameter
    }
    return {
        "sizes": [a.common.numel() for a in learners],
        "names": [[names.get(id(p), "?"), list(p.shape)] for a in learners for p in a.params],
        "base": {name.replace("_orig_mod.", ""): values for name, values in frozen.items()},
    }
