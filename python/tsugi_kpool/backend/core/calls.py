"""Call counters of accelerated layers, and the warning or error on fallback."""

from collections import Counter
from collections.abc import Iterable
from typing import Any

from torch import Tensor

from ...util.warn import warn_user
from .options import NOT_GIVEN, Options
from .plan import IDLE
from .refusal import Refusal

#: The layer attribute that holds its Calls.
CALLS = "_tsugi_calls"

#: Fallback reasons that were already warned about.
warned: set[str] = set()


class Calls:
    """A layer's number of accelerated calls, and of fallback calls by reason.

    ``strict`` makes a fallback an error unless the layer is idle. ``shared`` marks the one instance that counts for all
    layers swapped by ``use_backend()`` without a model. ``is_head`` marks a frozen output layer, which never
    multiplies in int8: in its backward pass, that cost 1/8 of what a model learned. It also marks a router of experts.
    """

    __slots__ = ("strict", "shared", "is_head", "options", "fast", "routes", "fallback", "rewrites")

    def __init__(self, strict: bool = False, shared: bool = False, is_head: bool = False, options: Options = NOT_GIVEN):
        self.strict = strict
        self.shared = shared
        self.is_head = is_head
        self.options = options
        self.fast = 0
        #: The accelerated calls of a linear LoRA layer, by their route.
        self.routes: Counter[str] = Counter()
        self.fallback: Counter[str] = Counter()
        #: The calls of each rewrite, by its name and the reason for falling back, which is None if it ran.
        self.rewrites: Counter[tuple[str, Refusal | None]] = Counter()

    def __deepcopy__(self, memo: dict) -> "Calls":
        # A copied layer gets its own counters.
        return self if self.shared else self.from_zero()

    def from_zero(self) -> "Calls":
        """Return new counters with these settings."""
        return Calls(self.strict, is_head=self.is_head, options=self.options)

    def add(self, other: "Calls") -> None:
        self.fast += other.fast
        for route, count in other.routes.items():
            self.routes[route] += count
        for reason, count in other.fallback.items():
            self.fallback[reason] += count
        for outcome, count in other.rewrites.items():
            self.rewrites[outcome] += count

    def record_fallback(self, layer: Any, refusal: Refusal) -> None:
        """Count a fallback call. Raise if strict; otherwise warn once per reason."""
        reason = str(refusal)
        self.fallback[reason] += 1
        if reason in IDLE:
            return
        if self.strict:
            of = f" of {layer.parameter_name!r}" if hasattr(layer, "parameter_name") else ""
            raise RuntimeError(
                f'use_backend(model, "tsugi"): a layer of type lora.{type(layer).__name__}{of} '
                f"({layer.in_features} -> {layer.out_features}) cannot be accelerated: {reason}"
            )
        if reason not in warned:
            warned.add(reason)
            warn_user(f"tsugi_kpool leaves calls of LoRA layers to PEFT: {reason}")


class DecoderCalls(Calls):
    """How many positions a decoder's passes had and computed.

    ``is_quiet`` drops the warnings about the options, for callers that have chosen them in the user's place.
    """

    def __init__(self, options: Options = NOT_GIVEN, shared: bool = False):
        super().__init__(shared=shared, options=options)
        self.is_quiet = False
        self.positions = self.computed = 0
        self.passes_weighed = 0  # for the hint about the options
        self.has_packed = False  # in a pass with gradients
        self.precisions: Counter[tuple[str, str]] = Counter()  # the backward passes, by their choice and its reason
        self.refusals: dict[str, Refusal] = {}  # the rewrites that the last pass could not verify for some layers
        self.reads_padding: Tensor | None = None  # whether the latest backward pass had a gradient for skipped padding
        self._warned: set[str] = set()

    def __deepcopy__(self, memo: dict) -> Calls:
        return self if self.shared else DecoderCalls(self.options)

    def total(self, name: str) -> int:
        """Return the number of calls that were counted for a rewrite."""
        return sum(count for (rewrite, _), count in [*self.rewrites.items()] if rewrite == name)

    def warn_of_option(self, option: str, refusal: Refusal, has_applied: bool) -> None:
        self.warn(
            f"use_backend: {option} {'does not apply to this pass' if has_applied else 'has no effect'}: {refusal}"
        )

    def warn(self, message: str) -> None:
        """Warn once."""
        if message not in self._warned and not self.is_quiet:
            self._warned.add(message)
            warn_user(message)


def has_swapped_child(module: Any) -> bool:
    """Return whether a direct child of this module is accelerated."""
    return any(child is not None and CALLS in child.__dict__ for child in module._modules.values())


def count_calls(layers: Iterable[Any]) -> tuple[int, Counter[str]]:
    """Sum the accelerated calls and the fallback calls by reason. Idle and compiled calls are not counted."""
    found = {id(calls): calls for layer in layers if (calls := layer.__dict__.get(CALLS)) is not None}.values()
    by_peft: Counter[str] = sum((calls.fallback for calls in found), Counter())
    return sum(calls.fast for calls in found), Counter({r: n for r, n in by_peft.items() if r not in IDLE})
