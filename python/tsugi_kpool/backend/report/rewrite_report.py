"""The part of the backend's report that says which rewrites ran. It is made from their counted calls."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from ..core.calls import Calls, DecoderCalls
from ..core.refusal import Refusal
from ..rewrites.table import CHUNKED_HEAD, GENERATION, GROUPS, LOSS, OF_LAYERS, PACKING

#: The keys of ``BackendReport.rewrites``: the rewrites that replace the code of a layer.
_OF_LAYERS = {rewrite.name for rewrite in OF_LAYERS if rewrite is not GROUPS} | {GENERATION.name}


@dataclass(frozen=True)
class RewriteReport:
    """The calls of one rewrite. Recomputation counts too, but compiled code does not.

    Attributes:
        fast_calls: The number of calls that ran it.
        fallback_calls: The number of the others by reason, the most frequent first.
    """

    fast_calls: int
    fallback_calls: dict[str, int]


class Totals:
    """The sums over the counters of a model's modules, at one moment."""

    def __init__(self, counters: Iterable[Calls]):
        distinct = {id(each): each for each in counters}.values()
        self._backbones = [each for each in distinct if isinstance(each, DecoderCalls)]
        self.positions = sum(each.positions for each in self._backbones)
        self.computed = sum(each.computed for each in self._backbones)
        self.precisions = sum((each.precisions for each in self._backbones), Counter[tuple[str, str]]())
        self._refusals = {name: str(why) for each in self._backbones for name, why in each.refusals.items()}

        outcomes: dict[str, Counter[Refusal | None]] = {}
        for each in distinct:
            for (name, reason), count in [*each.rewrites.items()]:  # copied because another thread may count
                outcomes.setdefault(name, Counter())[reason] += count

        self.calls: dict[str, RewriteReport] = {}
        self._remedies: list[str] = []
        for name in sorted(outcomes, key=str.lower):
            fallbacks = {str(reason): count for reason, count in outcomes[name].most_common() if reason}
            self.calls[name] = RewriteReport(outcomes[name][None], fallbacks)
            self._remedies += [each.remedy for each, _ in outcomes[name].most_common() if each and each.remedy]

    def reasons(self) -> dict[str, str]:
        """Return, for each kind of layer that was called, why it is not rewritten or an empty string."""
        return {name: self._reason_of(name) for name in self.calls if name in _OF_LAYERS}

    def _reason_of(self, name: str) -> str:
        calls = self.calls[name]
        if (refusal := self._refusals.get(name, "")) in calls.fallback_calls:
            return refusal
        return "" if calls.fast_calls else next(iter(calls.fallback_calls))

    def lines(self) -> list[str]:
        others = dict(self.calls)
        packing, head = others.pop(PACKING.name, None), others.pop(CHUNKED_HEAD.name, None)

        lines = []
        if active := [f"{name} x{calls.fast_calls:,}" for name, calls in others.items() if calls.fast_calls]:
            lines.append(f"rewritten: {', '.join(active)}")
        for name, calls in others.items():
            state = "partly rewritten" if calls.fast_calls else "not rewritten"
            lines += [f"{state}: {name}: {reason} (x{count:,})" for reason, count in calls.fallback_calls.items()]

        if packing:
            lines.append(f"packing: {self.computed:,} of {self.positions:,} positions computed")
            lines += [f"  {count:,} not packed: {reason}" for reason, count in packing.fallback_calls.items()]
        if head:
            passes = head.fast_calls + sum(head.fallback_calls.values())
            lines.append(f"logits: {head.fast_calls:,} of {passes:,} passes without them")
            lines += [f"  {count:,} with all logits: {reason}" for reason, count in head.fallback_calls.items()]
        return lines + [f"to gain more: {advice}" for advice in self._advice()]

    def _advice(self) -> list[str]:
        """Return what the user can change."""
        advice = list(self._remedies)
        has_large_logits = LOSS.name in self.calls and self.calls[LOSS.name].fast_calls
        if (
            has_large_logits
            and CHUNKED_HEAD.name not in self.calls
            and any(each.options.logits is None for each in self._backbones)
        ):
            advice.append("pass logits=False to use_backend, if training needs only the loss")
        return [*dict.fromkeys(advice)]
