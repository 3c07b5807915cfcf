"""Formats the rows of a run as a table with its legend."""

from collections.abc import Sequence

from .measure import Row

HEADER = ("operator", "dtype", "shape", "time", "rate", "limit", "eager", "compiled", "best eager torch")
_LEFT_ALIGNED = ("operator", "dtype", "shape", "best eager torch")
_LEGEND = {
    "dtype": "that of all operands but the float32 sums. Mixed is bfloat16 activations with float32 adapters.",
    "shape": "tokens x features and the rank, or the number of elements and of tensors.",
    "time": "the shortest time of a call, after its result was checked against the reference.",
    "rate": "GB/s if memory is the lower limit, counting the bytes that must move, and GFLOP/s if the matmul rate is.",
    "limit": "the share of that limit. That of memory is torch's fastest streaming kernel on as many bytes.",
    "eager": "the time of the best plain torch with the same result, divided by the operator's. Above 1x is faster.",
    "compiled": "the same for torch.compile.",
}


def format_table(rows: Sequence[Row]) -> str:
    """Leave out the compiled column if it is empty."""
    has_compiled = any(row.compiled_s for row in rows)
    columns = [name for name in HEADER if has_compiled or name != "compiled"]
    lines = [dict(zip(HEADER, HEADER)), *map(cells, rows)]
    widths = {name: max(len(line[name]) for line in lines) for name in columns}

    def padded(line: dict[str, str], name: str) -> str:
        return line[name].ljust(widths[name]) if name in _LEFT_ALIGNED else line[name].rjust(widths[name])

    table = ["  ".join(padded(line, name) for name in columns).rstrip() for line in lines]
    legend = [f"{name:<9} {text}" for name, text in _LEGEND.items() if name in columns]
    return "\n".join([*table, "", *legend])


def cells(row: Row) -> dict[str, str]:
    found = dict.fromkeys(HEADER, "-") | {"operator": row.operator, "dtype": row.dtype, "shape": row.shape}
    if row.seconds is None:
        return found | {"time": "FAILED" if row.is_supported else "no kernel"}

    found["time"] = _duration(row.seconds)
    found["limit"] = f"{share_of_limit(row):.0%}"
    if row.matmul_limit_s > row.memory_limit_s:
        found["rate"] = f"{_number(row.flops / row.seconds / 1e9)} GFLOP/s"
    else:
        found["rate"] = f"{_number(row.bytes / row.seconds / 1e9)} GB/s"

    if row.eager_s:
        best = min(row.eager_s, key=row.eager_s.__getitem__)
        found["eager"] = f"{row.eager_s[best] / row.seconds:.2f}x"
        found["best eager torch"] = best
    if row.compiled_s:
        found["compiled"] = f"{row.compiled_s / row.seconds:.2f}x"
    return found


def share_of_limit(row: Row) -> float:
    return max(row.memory_limit_s, row.matmul_limit_s) / row.seconds if row.seconds else 0.0


def _duration(seconds: float) -> str:
    return f"{_number(seconds * 1e6)} us" if seconds < 1e-3 else f"{_number(seconds * 1e3)} ms"


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 99.95 else f"{value:#.3g}"
