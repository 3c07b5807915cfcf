"""Training diagnostics: two JSON Lines files per rank, and scalars for experiment trackers.

``decisions-rank<rank>.jsonl`` has one line per decision: step, active, adapter, decision ("HOLD" or "FIRE"), reason, V
(total variance of one step's gradient), P (squared norm of the mean), signal (P minus noise), statistic and threshold
(the values compared), m (steps in the buffer), planned (next window length), nonfinite (skipped gradients on all
ranks), bytes (sent by this rank, assuming a ring all-reduce), waited_ms (time blocked), and sender (the name passed to
plesio_init, if any). A FIRE is logged when it completes, so steps can be out of order.

Under local SGD's variance trigger, a line is one sync of the whole adapter: statistic is the RMS of the buffer, fired the
share of values sent, and m the mean hold. Some lines have layers: name -> [values, share fired, RMS held].

``steps-rank<rank>.jsonl`` has a ``run`` line with the settings for each start, then one line per step: step, time (Unix
time at its end), loss (this rank's), drift_ms and bound_ms (largest drift to a node, and its error bound), bytes and
waited_ms (cumulative), and waited_for (cumulative seconds by late rank and host, whenever they have changed). Lines are
written one step late, so that reading the loss does not block on the device.

Unknown values are null. See ``journal.py`` for write errors and the size limit. ``tsugi-kpool report`` plots both.
"""

import math
import time
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

_SUMS = {"bytes": 0, "bytes_saved": 0, "waited_ms": 0.0, "fired_steps": 0, "nonfinite": 0}


class Diagnostics:
    """Track the totals for :meth:`scalars`, and write both log files if ``folder`` is given."""

    def __init__(self, folder: str | Path | None, rank: int = 0):
        #: Whether log files are written, so that losses are needed.
        self.writes = folder is not None
        if folder is not None:
            from .journal import Journal

            self.decisions = Journal(Path(folder) / f"decisions-rank{rank}.jsonl")
            self.steps = Journal(Path(folder) / f"steps-rank{rank}.jsonl")
            self.decisions.append(b"")  # warn early if the directory is not writable
        #: If set, added to every decision as ``sender``.
        self.sender_id: str | None = None
        self._last_step: tuple[dict[str, Any], _AsyncScalar] | None = None  # its row and pending loss
        #: The seconds waited for each late rank. The handle replaces it with the dict that its engine updates.
        self.waited_for: dict[str, float] = {}
        self._written_waits: dict[str, float] = {}
        self._counts: Counter[str] = Counter()
        self._sums: dict[str, float] = dict(_SUMS)
        self._ratios: dict[int, float] = {}  # adapter -> latest statistic / threshold

    def begin(self, run: Mapping[str, Any]) -> None:
        """Log the start of a run with its settings."""
        if self.writes:
            self.steps.write({"run": dict(run), "time": time.time()})

    def end_step(self, step: int, loss: float | Tensor | None, drift: tuple[float, float] | None) -> None:
        """Log a completed step. ``drift`` is the largest drift to a node and its error bound, in ms."""
        if not self.writes:
            return
        self._write_last_step()
        drift_ms, bound_ms = drift or (None, None)
        row = {"step": step, "time": time.time(), "loss": None, "drift_ms": drift_ms, "bound_ms": bound_ms}
        self._last_step = row, _AsyncScalar(loss)

    def _write_last_step(self, of_run: bool = False) -> None:
        if self._last_step is not None:
            (row, loss), self._last_step = self._last_step, None
            sums: dict[str, object] = {name: self._sums[name] for name in ("bytes", "waited_ms")}
            if self.waited_for != self._written_waits:
                sums["waited_for"] = self._written_waits = dict(self.waited_for)
            self.steps.write({**row, "loss": loss.read(), **sums}, always=of_run)

    def write(self, row: Mapping[str, Any]) -> None:
        """Count and log a decision. Never raises on I/O errors."""
        self._counts[row["decision"]] += 1
        for name in ("bytes", "waited_ms", "nonfinite"):
            self._sums[name] += row[name]
        if row["decision"] == "FIRE":
            self._sums["fired_steps"] += row["m"]
            self._sums["bytes_saved"] += row["bytes"] * (row["m"] - 1)
        if row["threshold"] and math.isfinite(ratio := row["statistic"] / row["threshold"]):
            self._ratios[row["adapter"]] = ratio
        if self.writes:
            self.decisions.write(row if self.sender_id is None else {**row, "sender": self.sender_id})

    def scalars(self) -> dict[str, float]:
        """Return the running totals by metric name; see ``Pool.scalars``."""
        fires = self._counts["FIRE"]
        window = self._sums["fired_steps"] / fires if fires else 0.0
        scalars = {
            "kpool/fire": float(fires),
            "kpool/hold": float(self._counts["HOLD"]),
            "kpool/window": window,
            "kpool/steps_a_fire": window,
            "kpool/bytes_sent": float(self._sums["bytes"]),
            "kpool/bytes_saved": float(self._sums["bytes_saved"]),
            "kpool/waited_ms": float(self._sums["waited_ms"]),
            "kpool/nonfinite": float(self._sums["nonfinite"]),
        }
        if self._ratios:
            scalars["kpool/over_threshold"] = sum(self._ratios.values()) / len(self._ratios)
        if self.writes:
            scalars["kpool/dropped_lines"] = float(self.decisions.dropped + self.steps.dropped)
        return scalars

    def longest_waits(self) -> str:
        """Describe the three ranks that were waited for longest, or return "" if no wait is worth a line."""
        longest = Counter(self.waited_for).most_common(3)
        return ", ".join(f"{rank}: {seconds:,.1f} s" for rank, seconds in longest if seconds >= 0.1)

    def state_dict(self) -> dict[str, float]:
        """Return the running totals for :meth:`load_state_dict`."""
        compared = {f"compared.{adapter}": ratio for adapter, ratio in self._ratios.items()}
        waits = {f"waited_for.{rank}": seconds for rank, seconds in self.waited_for.items()}
        return {**self._sums, **{f"counts.{kind}": count for kind, count in self._counts.items()}, **compared, **waits}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the running totals, ignoring keys added by later versions."""
        self._sums = {name: type(none)(state.get(name, none)) for name, none in _SUMS.items()}
        entries = [(*key.split(".", 1), value) for key, value in state.items() if "." in key]
        self._counts = Counter({kind: int(count) for prefix, kind, count in entries if prefix == "counts"})
        self._ratios = {int(adapter): float(ratio) for prefix, adapter, ratio in entries if prefix == "compared"}
        self.waited_for.update({rank: float(seconds) for prefix, rank, seconds in entries if prefix == "waited_for"})

    def close(self) -> None:
        if self.writes:
            self._write_last_step(of_run=True)
            self.decisions.close()
            self.steps.close()


class _AsyncScalar:
    """A scalar that is copied from the device to the host asynchronously."""

    def __init__(self, value: float | Tensor | None):
        self._copied: torch.cuda.Event | None = None
        if isinstance(value, Tensor) and value.is_cuda:
            self._value: float | Tensor | None = value.detach().to("cpu", non_blocking=True)  # into pinned memory
            self._copied = torch.cuda.Event()
            self._copied.record()
        else:
            self._value = None if value is None else float(value)

    def read(self) -> float | None:
        if self._copied is not None:
            self._copied.synchronize()
        return None if self._value is None else float(self._value)
