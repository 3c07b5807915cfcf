"""Handling of non-finite gradients, and synchronization of GradScaler overflows across ranks."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_pre_hook

from .. import ops
from ..comm.errors import NonFiniteError, format_ranks
from ..comm.ranks import Ranks
from ..comm.records import StepInfo
from ..util.warn import warn_user
from .buffers import AdapterBuffer, Contribution, Decision, drop_gradients
from .records import AdapterStats


class NonFinite:
    """Count each rank's steps without a finite gradient, warn once per rank, and raise at the limit."""

    def __init__(self, adapters: Sequence[AdapterBuffer], limit: int | None, names: Sequence[int]):
        self._adapters, self._limit, self._names = adapters, limit, names
        self._warned: set[int] = set()
        self._pending_warnings: list[str] = []  # queued warnings

    def skip_step(self, chosen: Sequence[AdapterBuffer], overflowed: Sequence[int]) -> dict[AdapterBuffer, Decision]:
        """Skip a step on all ranks after a GradScaler overflow, which is normal while the scale adapts."""
        for a in chosen:
            self._count(a, [(0.0, float(k in overflowed)) for k in range(len(self._names))])
        return dict.fromkeys(chosen, Decision(False, "hold_nonfinite"))

    def decide_single_rank(
        self, chosen: Sequence[AdapterBuffer], step: int, given: Contribution
    ) -> dict[AdapterBuffer, Decision]:
        """Decide a single-rank step: every finite gradient fires."""
        decisions = {}
        for a in chosen:
            is_bad = given.weight > 0 and (given.left_out or not _is_finite(a.params))
            reason = "hold_nonfinite" if is_bad else "fire" if a.has_gradients else "empty_buffer"
            decisions[a] = Decision(reason == "fire", reason)
            self._count(a, [(float(reason == "fire"), float(is_bad))], step)
        return decisions

    def judge(self, a: AdapterBuffer, step: int, parts: Sequence[AdapterStats], sum_is_finite: bool) -> str | None:
        """Count a FIRE's non-finite gradients from each rank's ``parts``. Return a reason to skip it, or None."""
        nothing = ops.native.trigger_nothing_to_apply([(part.sent, part.left_out) for part in parts], sum_is_finite)
        a.came_to_nothing = nothing == "hold_nonfinite"
        # An overflow of the sum cannot be attributed to one rank.
        self._count(a, [(part.n, part.left_out) if sum_is_finite else (0.0, float(a.held)) for part in parts], step)
        return nothing

    def _count(self, a: AdapterBuffer, shares: list[tuple[float, float]], step: int | None = None) -> None:
        """Update the counters from per-rank (finite weight, number skipped). Queue a warning if given a ``step``."""
        a.rows_without_finite = ops.native.trigger_rows_without_finite(a.rows_without_finite, shares)
        a.left_out = int(sum(left_out for _, left_out in shares))
        bad = [name for name, (_, left_out) in zip(self._names, shares) if left_out and name not in self._warned]
        if bad and step is not None:
            self._warned = self._warned.union(bad)
            until = "" if self._limit is None else f"; {self._limit} such steps in a row raise NonFiniteError"
            said = (
                f"adapter {a.index}, step {step}: {format_ranks(bad)} had a NaN or infinite gradient, which was skipped and "
                f"counted as 'nonfinite' in the diagnostics. Training continues{until}"
            )
            self._pending_warnings = [*self._pending_warnings, said]

    def warn(self) -> None:
        messages, self._pending_warnings = self._pending_warnings, []
        for said in messages:
            warn_user(said, RuntimeWarning)

    def check(self) -> None:
        """Raise NonFiniteError if a rank has reached the limit."""
        limit = math.inf if self._limit is None else self._limit
        for a in self._adapters:
            ranks = [name for name, steps in zip(self._names, a.rows_without_finite) if steps >= limit]
            if ranks:
                raise NonFiniteError(
                    f"adapter {a.index}: {format_ranks(ranks)} had no finite gradient in the last "
                    f"{max(a.rows_without_finite)} active steps (nonfinite_limit is {limit}). Check the data, learning "
                    "rate and loss scale, and restore a checkpoint if the parameters are already NaN"
                )


def _is_finite(params: Iterable[nn.Parameter]) -> bool:
    """Return whether all gradients are finite. Synchronizes with the device."""
    grads = [p.grad for p in params if p.grad is not None]
    return not grads or bool(torch.isfinite(nn.utils.get_total_norm(grads, float("inf"))))


class Withheld:
    """Keep non-finite gradients in ``.grad`` and drop them just before an optimizer step.

    A GradScaler that has not unscaled yet needs to see them to skip the step and lower its scale.
    """

    def __init__(self, adapters: Sequence[AdapterBuffer]):
        self._adapters = adapters
        self._handle = register_optimizer_step_pre_hook(self._before_step)

    def _before_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        held = {id(p) for group in optimizer.param_groups for p in group["params"]}
        drop_gradients([a for a in self._adapters if any(id(p) in held for p in a.params)])

    def end(self) -> None:
        self._handle.remove()
        drop_gradients(self._adapters)


# A rank's status in a step; the maximum over ranks decides.
_NO_DATA, _NO_TENSOR, _FINITE, _OVERFLOW = range(4)


@dataclass(frozen=True)
class ScaledStep:
    """GradScaler results of one step. Ranks are given as indices in the group."""

    overflowed: list[int] = field(default_factory=list)  # if any, all ranks skip the step
    finite: list[int] = field(default_factory=list)
    left_out_here: bool = False  # this rank passed found_inf=True without a scaler


class Scalers:
    """Detect in the first step whether ranks pass ``found_inf`` as a tensor; if so, reduce it in every step."""

    def __init__(self, ranks: Ranks):
        self._ranks = ranks
        self._used: bool | None = None  # None: not known yet

    def agree(self, moment: StepInfo, found_inf: bool | Tensor) -> ScaledStep:
        """Reduce ``found_inf`` across ranks, overwriting a tensor with 1.0 or 0.0. Ranks without data may omit it.

        Raises:
            SyncError: If a rank with data passed no tensor but others did.
        """
        tensor = found_inf if isinstance(found_inf, Tensor) else None
        given = tensor is not None
        own = bool(found_inf) if tensor is None else bool((tensor.detach() != 0).any())
        # No collective is needed if no rank uses a scaler. A tensor passed later is detected through the record header.
        if self._used is False or (self._ranks.size == 1 and not given):
            return ScaledStep(left_out_here=own)
        if given:
            mine = _OVERFLOW if own else _FINITE
        else:
            mine = _NO_DATA if math.isnan(moment.scaled) else _NO_TENSOR
        gathered, exchange = self._ranks.gather(torch.tensor([float(mine)], dtype=torch.float64), "agree on found_inf")
        self._ranks.wait(exchange)
        everyone = [int(said) for said in gathered.flatten().tolist()]
        if max(everyone) >= _FINITE:
            self._used = True
        elif max(everyone) == _NO_TENSOR and self._used is None:
            self._used = False
        if self._used and _NO_TENSOR in everyone:
            without = [name for name, said in zip(self._ranks.names, everyone) if said == _NO_TENSOR]
            self._ranks.refuse(
                f"step {moment.step}: {format_ranks(without)} passed no found_inf tensor, but one was passed on another rank "
                "or in an earlier step. Pass the GradScaler's tensor in every step on every rank that has data, or on "
                "none"
            )
        step = ScaledStep(
            overflowed=[k for k, said in enumerate(everyone) if said == _OVERFLOW],
            finite=[k for k, said in enumerate(everyone) if said == _FINITE],
            left_out_here=own and not given,
        )
        if tensor is not None:
            tensor.fill_(float(bool(step.overflowed)))
        return step
