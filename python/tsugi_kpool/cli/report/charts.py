"""HTML tables and SVG charts for reports. Each chart comes with a table of its values."""

import itertools
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from html import escape

import numpy as np

Point = tuple[float, float]
COLORS = 6  # --c0 to --c5 in page.css
MAX_POINTS = 60  # per line; longer series are averaged in bins
MAX_CELLS = 200  # per timeline row
TABLE_ROWS = 12
#: Size of a chart, and the bounds of its plot area.
WIDTH, HEIGHT, LEFT, RIGHT, TOP, BOTTOM = 480, 250, 50, 460, 20, 212


@dataclass(frozen=True)
class Line:
    """One line of a plot. ``key`` is its index in the legend, and ``bounds`` are the error bounds of y."""

    name: str
    points: Sequence[Point]
    key: int = 0
    bounds: Sequence[float] = ()


@dataclass(frozen=True)
class Unit:
    name: str
    size: float = 1.0


@dataclass(frozen=True)
class Axis:
    name: str
    unit: Unit = Unit("")
    logarithmic: bool = False
    from_zero: bool = False

    @property
    def label(self) -> str:
        return f"{self.name}, {self.unit.name}" if self.unit.name else self.name

    def show(self, value: float) -> str:
        """Convert a raw value to the axis unit and format it."""
        return f"{number(value / self.unit.size)} {self.unit.name}".rstrip()


SECONDS = (Unit("s"), Unit("min", 60), Unit("h", 3600), Unit("days", 86400))
BYTES = (Unit("KB", 1e3), Unit("MB", 1e6), Unit("GB", 1e9), Unit("TB", 1e12))


def unit_of(units: Sequence[Unit], largest: float) -> Unit:
    """Return the largest unit in which ``largest`` is at least 2."""
    return next((unit for unit in reversed(units) if largest >= 2 * unit.size), units[0])


def number(value: float | None) -> str:
    if value is None or not math.isfinite(value):
        return "-"
    if value and not 1e-3 <= abs(value) < 1e6:
        return f"{value:.2e}".replace("e+0", "e").replace("e-0", "e-").replace("e+", "e")
    digits = 0 if value == int(value) else sum(abs(value) < limit for limit in (10, 100, 1000))
    return f"{value:,.{digits}f}"


def figure(title: str, caption: str, chart: str, data: str = "") -> str:
    """Return a chart with its title, caption and collapsible data table."""
    more = f"<details><summary>As a table</summary>{data}</details>" if data else ""
    return f"<figure><figcaption><h3>{escape(title)}</h3><p>{escape(caption)}</p></figcaption>{chart}{more}</figure>"


def table(headers: Sequence[str], rows: Iterable[Sequence[str | float | None]]) -> str:
    """Return a table whose first column holds the row headers."""
    head = "".join(f'<th scope="col">{escape(name)}</th>' for name in headers)
    body = []
    for row in rows:
        first, *others = (escape(cell if isinstance(cell, str) else number(cell)) for cell in row)
        body.append(f'<tr><th scope="row">{first}</th>{"".join(f"<td>{cell}</td>" for cell in others)}</tr>')
    return f'<div class="wide" tabindex="0"><table><thead><tr>{head}</tr></thead><tbody>{"".join(body)}</tbody></table></div>'


def legend(names: Sequence[str]) -> str:
    """Return a numbered legend, so that lines can be identified without color."""
    items = (f'<li><b class="c{key % COLORS}">{key + 1}</b> {escape(name)}</li>' for key, name in enumerate(names))
    return f'<ul class="legend">{"".join(items)}</ul>'


class _Scale:
    """Maps values to coordinates between ``start`` and ``end``."""

    def __init__(self, values: Sequence[float], axis: Axis, start: float, end: float):
        low, high = min(values), max(values)
        self._log, self._start, self._size = axis.logarithmic, start, end - start
        if self._log:
            low, high = math.log10(low), math.log10(high)
        elif axis.from_zero:
            low = min(low, 0.0)
        if high - low <= 1e-9 * max(abs(low), abs(high)):
            low, high = low - (abs(low) * 0.1 or 0.5), high + (abs(high) * 0.1 or 0.5)
        self._low, self._high = low, high

    def position(self, value: float) -> float:
        value = math.log10(value) if self._log else value
        return self._start + self._size * (value - self._low) / (self._high - self._low)

    def ticks(self) -> list[tuple[float, str]]:
        """Return (coordinate, label) for a few round values."""
        low, high = self._low, self._high
        if self._log and high - low > 1.5:
            every = math.ceil((high - low) / 5)
            values = [10.0**power for power in range(math.ceil(low - 1e-9), math.floor(high + 1e-9) + 1, every)]
        else:
            low, high = (10**low, 10**high) if self._log else (low, high)
            power = 10.0 ** math.floor(math.log10((high - low) / 5))
            step = next(power * factor for factor in (1, 2, 5, 10) if power * factor >= (high - low) / 5 * 0.999)
            values = [i * step for i in range(math.ceil(low / step - 1e-9), math.floor(high / step + 1e-9) + 1)]
        labels = [number(value) for value in values]
        labels = [each.rstrip("0").rstrip(".") if "." in each and "e" not in each else each for each in labels]
        return [(self.position(value), each) for value, each in zip(values, labels)]


def _path(css: str, points: Iterable[Point]) -> str:
    return f'<path class="{css}" d="M{"L".join(f"{px:.1f} {py:.1f}" for px, py in points)}"/>'


def _label(px: float, py: float, caption: str, anchor: str = "middle", kind: str = "") -> str:
    return f'<text x="{px:.1f}" y="{py:.1f}" text-anchor="{anchor}" class="{kind}">{escape(caption)}</text>'


def _svg(width: int, height: int, caption: str, parts: Iterable[str]) -> str:
    return f'<svg viewBox="0 0 {width} {height}" role="img" aria-label="{escape(caption)}">{"".join(parts)}</svg>'


def plot(lines: Sequence[Line], x: Axis, y: Axis, limit: float | None = None) -> tuple[str, str]:
    """Return the SVG and its data table. A single point is drawn as a marker, and ``limit`` as a horizontal line."""
    lines = [line for line in (_in_units(line, x, y) for line in lines) if line.points]
    if not lines:
        return '<p class="none">No data was recorded.</p>', ""
    bands = [
        [(px, py + side * b) for (px, py), b in zip(line.points, line.bounds)] for line in lines for side in (1, -1)
    ]
    extent = [py for points in (*bands, *(line.points for line in lines)) for _, py in points]
    xs = _Scale([px for line in lines for px, _ in line.points], x, LEFT, RIGHT)
    ys = _Scale(extent if limit is None else [*extent, limit], y, BOTTOM, TOP)
    parts = [_label(0, 11, y.label, "start"), _label(RIGHT, HEIGHT - 6, x.label, "end")]
    for at, caption in ys.ticks():
        parts += [_path("grid", [(LEFT, at), (RIGHT, at)]), _label(LEFT - 6, at + 4, caption, "end")]
    parts += [_label(at, BOTTOM + 16, caption) for at, caption in xs.ticks()]
    for line, above, below in zip(lines, bands[::2], bands[1::2]):
        kind = f"c{line.key % COLORS}"
        points = [(xs.position(px), ys.position(py)) for px, py in line.points]
        if band := [(xs.position(px), ys.position(py)) for px, py in above + below[::-1]]:
            parts.append(_path(f"band {kind}", band))
        end_x, end_y = points[-1]
        mark = f'<circle class="{kind}" cx="{end_x:.1f}" cy="{end_y:.1f}" r="4"/>'
        parts.append(mark if len(points) == 1 else _path(f"line {kind} d{line.key % 4}", points))
        if len(lines) > 1:
            parts.append(_label(end_x + 6, end_y + 4, str(line.key + 1), "start", f"key {kind}"))
    if limit is not None:
        parts.append(_path("limit", [(LEFT, ys.position(limit)), (RIGHT, ys.position(limit))]))
    ends = "; ".join(f"{line.name} ends at {number(line.points[-1][1])} {y.unit.name}" for line in lines[:12])
    return _svg(WIDTH, HEIGHT, f"{y.label} over {x.label}: {ends}", parts), _values(lines, x, y)


def _in_units(line: Line, x: Axis, y: Axis) -> Line:
    rows = sorted(
        (px / x.unit.size, py / y.unit.size, b / y.unit.size)
        for (px, py), b in zip(line.points, line.bounds or itertools.repeat(0.0))
        if math.isfinite(px) and math.isfinite(py) and (px > 0 or not x.logarithmic) and (py > 0 or not y.logarithmic)
    )
    if len(rows) > MAX_POINTS:
        rows = [tuple(part.mean(0).tolist()) for part in np.array_split(rows, MAX_POINTS)]
    return Line(line.name, [(px, py) for px, py, _ in rows], line.key, [b for *_, b in rows] if line.bounds else ())


def _values(lines: Sequence[Line], x: Axis, y: Axis) -> str:
    """Tabulate single points as they are, and lines interpolated at common x values."""
    if all(len(line.points) == 1 for line in lines):
        return table(["", x.label, y.label], [(line.name, *line.points[0]) for line in lines])
    positions = sorted({px for line in lines for px, _ in line.points})
    if len(positions) > TABLE_ROWS:
        positions = [positions[round(i * (len(positions) - 1) / (TABLE_ROWS - 1))] for i in range(TABLE_ROWS)]
    known = (np.transpose(line.points) for line in lines)
    columns = [np.interp(positions, xs, ys, left=math.nan, right=math.nan).tolist() for xs, ys in known]
    return table([x.label, *(line.name for line in lines)], zip(positions, *columns))


def timeline(rows: Sequence[tuple[str, Sequence[tuple[int, bool]]]], x: Axis) -> str:
    """Draw rows of (name, [(x, flag)]). A cell is dark if any of its flags is set, and light otherwise."""
    last = 1 + max(position for _, events in rows for position, _ in events)
    cells, left, below = min(last, MAX_CELLS), 80, 18 * len(rows)
    scale = _Scale([0, last], x, left, 2 * RIGHT)
    parts = [_label(at, below + 14, caption) for at, caption in scale.ticks()]
    parts.append(_label(2 * RIGHT, below + 30, x.label, "end"))
    width = 0.85 * (2 * RIGHT - left) / cells
    for row, (name, events) in enumerate(rows):
        parts.append(_label(left - 8, 18 * row + 12, name, "end"))
        found: dict[int, bool] = {}
        for position, flag in events:
            cell = position * cells // last
            found[cell] = found.get(cell, False) or flag
        for kind, wanted in (("no", False), ("yes", True)):
            starts = [scale.position(cell * last / cells) for cell in found if found[cell] == wanted]
            boxes = "".join(f"M{start:.1f} {18 * row}h{width:.1f}v15h-{width:.1f}z" for start in starts)
            parts.append(f'<path class="{kind}" d="{boxes}"/>' if boxes else "")
    return _svg(2 * WIDTH, below + 34, "timeline of the events counted in the table", parts)
