"""The report that ``use_backend`` returns, and its text and HTML formats."""

import html
import os
import textwrap
import weakref
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from torch import nn

from ...util.pickles import FillsNewFields
from ..core.calls import CALLS, Calls
from .rewrite_report import RewriteReport, Totals


@dataclass(frozen=True)
class LayerReport(FillsNewFields):
    """The current backend and the call counts of one layer."""

    name: str
    kind: str  # PEFT's class, e.g. "lora.Linear"
    in_features: int | None
    out_features: int | None
    adapters: int = 0  # number of adapters on this layer
    active: int = 0  # number of active adapters
    ranks: tuple[int, ...] = ()  # of the active adapters, or of all adapters if none is active
    op: str | None = None  # such as "lora_linear" or "lora_linear (DoRA)"; None if not accelerated
    reason: str = ""  # why the layer falls back to PEFT or to torch's "addmm", or is idle; empty otherwise
    parameter: str | None = None  # the parameter that a lora.ParamWrapper adapts
    fast_calls: int = 0
    fallback_calls: dict[str, int] = field(default_factory=dict)  # reason -> calls that ran PEFT's forward
    kernel: str = ""  # the frozen matmul's CPU kernel for many tokens: "int16 GEMM (AVX2)", "torch", ...

    @property
    def accelerated(self) -> bool:
        return self.op is not None


@dataclass(frozen=True)
class LayerSnapshot:
    """A snapshot of one layer, with its live counters."""

    layer: LayerReport
    is_lora: bool
    calls: Calls | None
    is_peft: bool = True

    def with_calls(self) -> LayerReport:
        calls = self.calls
        if calls is None or calls.shared:
            return self.layer
        return replace(self.layer, fast_calls=calls.fast, fallback_calls=dict(calls.fallback))


class BackendReport:
    """Report which layers ``use_backend`` accelerates, and why the others fall back to PEFT.

    Every access inspects the model again, through a weak reference. ``print`` and notebooks show a table that groups
    similar layers. As a context manager, the report restores the previous backend on exit and keeps its last state.

    Examples:
        >>> with tsugi_kpool.use_backend(model) as report:
        ...     model(**batch).loss.backward()
        >>> report.fallback_calls
        {}
    """

    def __init__(
        self,
        model: nn.Module | None,
        backend: str,
        inspect: Callable[[nn.Module], list[LayerSnapshot]],
        undo: Callable[[], None],
        calls: Calls | None = None,
        others: Sequence[Calls] = (),
    ):
        self.backend = backend
        self._model = None if model is None else weakref.ref(model)
        self._inspect = inspect
        self._undo = undo
        self._calls, self._others = calls, others  # given only by use_backend() without a model
        self._snapshots: list[LayerSnapshot] = []
        self._totals = Totals(())
        self._refresh()

    def _refresh(self) -> list[LayerSnapshot]:
        model = None if self._model is None else self._model()
        if model is not None:
            self._snapshots = self._inspect(model)
            self._others = [module.__dict__[CALLS] for module in model.modules() if CALLS in module.__dict__]
        if model is not None or self._others:
            self._totals = Totals(self._others)
        return self._snapshots

    @property
    def layers(self) -> list[LayerReport]:
        """All LoRA layers. Empty for ``use_backend()`` without a model, which only counts calls."""
        return [seen.with_calls() for seen in self._refresh() if seen.is_lora]

    @property
    def not_lora(self) -> list[LayerReport]:
        """Layers of other PEFT methods (IA3, trainable tokens, ...), which are unchanged."""
        return [seen.layer for seen in self._refresh() if seen.is_peft and not seen.is_lora]

    @property
    def frozen(self) -> list[LayerReport]:
        """Frozen linear layers and MoE experts without LoRA that are accelerated too."""
        return [seen.with_calls() for seen in self._refresh() if not seen.is_peft and seen.layer.accelerated]

    @property
    def accelerated(self) -> list[LayerReport]:
        return [layer for layer in self.layers if layer.accelerated]

    @property
    def left_to_peft(self) -> list[LayerReport]:
        return [layer for layer in self.layers if not layer.accelerated]

    @property
    def fast_calls(self) -> int:
        """The number of forward calls that ran an operator. Calls in compiled code are not counted."""
        if self._calls is not None:
            return self._calls.fast
        return sum(layer.fast_calls for layer in self.layers)

    @property
    def fallback_calls(self) -> dict[str, int]:
        """The number of forward calls that fell back to PEFT, by reason."""
        total: Counter[str] = Counter() if self._calls is None else Counter(self._calls.fallback)
        for layer in self.layers:
            total.update(layer.fallback_calls)
        return dict(total.most_common())

    @property
    def packed_share(self) -> float:
        """The share of the positions that the decoder has computed. It is 1 without packing."""
        self._refresh()
        return self._totals.computed / self._totals.positions if self._totals.positions else 1.0

    @property
    def rewrite_calls(self) -> dict[str, RewriteReport]:
        """For each rewrite that was called, how often it ran, and how often and why it fell back."""
        self._refresh()
        return self._totals.calls

    @property
    def rewrites(self) -> dict[str, str]:
        """For each kind of layer that was called, an empty string if its rewrite ran, or else why it did not.

        It also gives the reason if the latest pass could not verify the rewrite for some of those layers.
        """
        self._refresh()
        return self._totals.reasons()

    @property
    def precisions(self) -> dict[tuple[str, str], int]:
        """The number of backward passes, by the ``int8`` that was chosen for them and its reason."""
        self._refresh()
        return {(int8, reason): count for (int8, reason), count in self._totals.precisions.most_common()}

    def __enter__(self) -> "BackendReport":
        return self

    def __exit__(self, *exc: object) -> None:
        self._snapshots = [replace(seen, layer=seen.with_calls(), calls=None) for seen in self._refresh()]
        self._model, self._others = None, ()
        self._undo()

    def __repr__(self) -> str:
        return f"<BackendReport {self.backend!r}: {len(self.accelerated)} of {len(self.layers)} layers accelerated>"

    def __str__(self) -> str:
        lines = [self._headline()]
        common, rows = _table(self.layers)
        lines += [f"  {common}:"] if common else []
        lines += aligned(rows) if rows else []
        return "\n".join([*lines, *self._footlines()])

    def _repr_html_(self) -> str:
        common, rows = _table(self.layers)
        headline = self._headline() + (f"; {common}" if common else "")
        return html_table(headline, rows, [line.strip() for line in self._footlines()])

    def _headline(self) -> str:
        start = f"tsugi_kpool backend {self.backend!r}"
        layers = self.layers
        if self._calls is not None:
            return f"{start} for every LoRA layer created from now on"
        if not layers:
            later = "; those added later stay PEFT's" if self.backend == "peft" else "; those added later are covered"
            return f"{start}: no LoRA layer yet{later}"
        return f"{start}: {sum(layer.accelerated for layer in layers)} of {len(layers)} LoRA layers accelerated"

    def _footlines(self) -> list[str]:
        kinds = Counter(layer.kind for layer in self.not_lora)
        lines = [f"not LoRA, left as it is: {n} x {kind}" for kind, n in kinds.items()]
        if frozen := self.frozen:
            lines.append(f"frozen layers without LoRA: {len(frozen)} accelerated")
        kernels = Counter(seen.layer.kernel for seen in self._snapshots if seen.layer.kernel)
        if kernels.keys() - {"torch"}:
            lines += ["frozen matmuls:", *(f"  {count} x {kernel}" for kernel, count in kernels.most_common())]
        has_int8 = not kernels or any("int8 GEMM" in kernel for kernel in kernels)  # a GPU's kernels are not named
        if has_int8 or any(calls.options.int8 for calls in self._others):
            chosen = self._totals.precisions.most_common()
            lines += [f"int8: {int8}, because {reason} (x{count:,})" for (int8, reason), count in chosen]
        fallback = self.fallback_calls
        if self.fast_calls or fallback:
            lines.append(f"calls: {self.fast_calls:,} by tsugi, {sum(fallback.values()):,} by PEFT")
            lines += [f"  {count:,}: {reason}" for reason, count in fallback.items()]
            if routes := sum((calls.routes for calls in set(self._others)), Counter[str]()):
                lines.append("routes: " + ", ".join(f"{count:,} x {route}" for route, count in routes.most_common()))
            counted = (seen for seen in self._snapshots if seen.calls and not (seen.calls.fast or seen.calls.fallback))
            if idle := [seen.layer.name.removeprefix("base_model.model.") for seen in counted]:
                lines.append(f"never called, so not faster: {idle[0]}" + f" and {len(idle) - 1} more" * (len(idle) > 1))
        return lines + self._totals.lines()


_HEAD = ("layers", "", "kind", "in -> out", "active", "computed by")
_WIDTH = 80  # terminal columns


def _table(layers: list[LayerReport]) -> tuple[str, list[tuple[str, ...]]]:
    """Return a line with the values common to all layers, and one row per group that differs only by index."""
    groups: Counter[tuple[str, ...]] = Counter()
    for layer in layers:
        shape = "" if layer.in_features is None else f"{layer.in_features} -> {layer.out_features}"
        ranks = ",".join(map(str, layer.ranks if len(set(layer.ranks)) > 1 else layer.ranks[:1]))
        adapters = f"{layer.active} of {layer.adapters}" + (f", r={ranks}" if ranks else "")
        how = (layer.op or "PEFT") + (f": {layer.reason}" if layer.reason else "")
        parts = layer.name.removeprefix("base_model.model.").split(".")
        name = ".".join("*" if part.isdigit() else part for part in parts)
        name += f" [{layer.parameter}]" if layer.parameter else ""
        groups[name, layer.kind, shape, adapters, how] += 1
    rows = [(name, f"x{count}", *rest) for (name, *rest), count in groups.items()]
    if len(rows) < 2:
        return "", [_HEAD, *rows] if rows else []
    start = os.path.commonprefix([name for name, *_ in rows]).rpartition(".")[0]
    notes = [f"below {start}"] if start else []
    left = [0, 1, 3, 5]
    for column, words in ((2, "each is {}"), (4, "adapters active: {}")):
        if len({row[column] for row in rows}) == 1:
            notes.append(words.format(rows[0][column]))
        else:
            left.append(column)
    rows = [(row[0].removeprefix(f"{start}."), *row[1:]) for row in rows]
    return "; ".join(notes), [tuple(row[column] for column in sorted(left)) for row in (_HEAD, *rows)]


def aligned(rows: list[tuple[str, ...]]) -> list[str]:
    """Format a table for the terminal, wrapping the last column."""
    widths = [max(map(len, column)) for column in zip(*rows)][:-1]
    before = 2 + sum(width + 2 for width in widths)
    lines = []
    for *cells, last in rows:
        start = "  " + "".join(f"{cell.ljust(width)}  " for cell, width in zip(cells, widths))
        first, *more = textwrap.wrap(last, max(_WIDTH - before, 28), break_long_words=False) or [""]
        lines += [(start + first).rstrip(), *(" " * before + part for part in more)]
    return lines


def html_table(headline: str, rows: list[tuple[str, ...]], footlines: Sequence[str] = ()) -> str:
    """Format a table as HTML. The first row is the header."""
    head, body = _html_rows(rows[:1], "th"), _html_rows(rows[1:], "td")
    table = f"<table><thead>{head}</thead><tbody>{body}</tbody></table>" if rows else ""
    below = "<br>".join(map(html.escape, footlines))
    return f"<p>{html.escape(headline)}</p>{table}" + (f"<p>{below}</p>" if below else "")


def _html_rows(rows: list[tuple[str, ...]], tag: str) -> str:
    return "".join("<tr>" + "".join(f"<{tag}>{html.escape(cell)}</{tag}>" for cell in row) + "</tr>" for row in rows)
