"""The compiled module: importing it registers ``torch.ops.tsugi.*``."""

from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

__version__: str

def check_matmuls() -> list[tuple[str, str]]: ...
def build_info() -> dict[str, object]:
    """Return the version, the instruction set, which 16-bit matmuls are fast in torch, and CUDA support."""

def sum_of_words(words: npt.NDArray[np.int32], first_row: int) -> int:
    """Return the fingerprint of ``words``, which start at a row boundary. See src/fingerprint.rs."""

def keep_packed(address: int, is_kept: bool) -> None:
    """Start or stop keeping the packed copies of the frozen weight at this address. See src/cpu/integer/kept.rs."""

def dora_norms(
    squares: npt.NDArray[np.float64],
    shrunk: npt.NDArray[np.float32],
    gram: npt.NDArray[np.float32],
    b: npt.NDArray[np.float32],
    s: float,
    least: float,
) -> npt.NDArray[np.float32] | None:
    """Return the row norms of W + s B A, or None if a squared norm falls below ``least`` times W's. See src/dora.rs."""

def kernel_names() -> list[str]:
    """Return the names of the CUDA kernels."""

def kernel_launches(
    rows: int,
    inputs: int,
    outputs: int,
    ranks: list[int],
    dropout_p: float,
    float32_adapters: bool,
    processors: int,
    shared_memory: int,
    experts: int = 0,
) -> list[tuple[str, list[int], int]]:
    """Return (kernel, grid, shared memory bytes) for each launch in a bfloat16 ``lora_linear``'s forward and backward.

    No GPU is needed: ``processors`` and ``shared_memory`` (bytes per multiprocessor) describe one. With ``experts``,
    plan ``lora_experts`` with evenly divided rows.
    """

def launch_counts() -> dict[str, int]:
    """Return how often this process has launched each kernel that it has loaded. CUDA builds only."""

def plan_for(processors: int) -> None:
    """Plan this thread's CUDA launches for this many multiprocessors (0: the device's). CUDA builds only.

    A small number makes blocks iterate over a small tensor as they would over a large one.
    """

def kernel_resources() -> list[tuple[str, str, int, int, int]]:
    """Return (name, architecture, registers, spilled bytes, static shared bytes) per kernel. CUDA builds only."""

class Outcome(NamedTuple):
    """The result of a simulated job. See src/pool/simulation.rs."""

    goodput: float
    pace: float
    availability: float
    bytes: float
    merged: float

def simulate(fleet: dict[str, float], pool: dict[str, float], method: dict[str, Any], seed: int) -> Outcome:
    """Simulate a job. The keys are the fields of ``Fleet``, ``Pool`` and ``Method`` in src/pool/simulation.rs."""

class Router:
    """Selects K of N adapters as a pure function of the settings, the step and the recorded losses."""

    losses: list[float | None]
    """The moving average of each adapter's loss; None where none was recorded."""

    def __init__(self, strategy: str, n: int, k: int, seed: int) -> None: ...
    def select(self, step: int) -> tuple[int, ...]:
        """Return the K adapters of a step in ascending order."""

    def record_loss(self, active: list[int], loss: float) -> None:
        """Update the moving averages of the active adapters. A non-finite loss is ignored."""

    def digest(self, step: int) -> int:
        """Return a 64-bit hash that is equal for routers that select identically from ``step`` on."""

class Agreed(NamedTuple):
    """An adapter's statistics, identical on all ranks. See src/pool/statistics.rs."""

    m: float
    variance: float | None
    signal: float | None
    power: float

class Decision(NamedTuple):
    """HOLD or FIRE, the reason, and the two values compared (NaN if there was no comparison)."""

    fires: bool
    reason: str
    statistic: float
    threshold: float

class Trend(NamedTuple):
    """The moving averages of V and ||E g||^2."""

    variance: float
    signal: float

class Plan(NamedTuple):
    """The averages after a window, and the length of the next one."""

    trend: Trend | None
    length: int

_Agreed = tuple[float, float | None, float | None, float]  # an Agreed, or its numbers from a checkpoint

class TriggerRule:
    """Decides HOLD or FIRE for one adapter, as a pure function of values that all ranks share."""

    def __new__(
        cls,
        trigger: str,
        threshold: float | None,
        *,
        capacity: int,
        max_hold_steps: int | None,
        max_drift_ms: float,
        world_size: int,
        numel: int,
    ) -> TriggerRule: ...
    def decide(
        self,
        *,
        held: int,
        age: int,
        bound: int,
        flush: bool,
        drift_ms: float | None,
        planned: int | None,
        agreed: _Agreed | None,
        nothing_finite: bool = False,
        trend: tuple[float, float] | None = None,
    ) -> Decision: ...
    def plan(self, trend: tuple[float, float] | None, window: _Agreed, held: int, rate: float) -> Plan:
        """Plan the next window. ``rate`` is the learning rate relative to its maximum so far, or 1 if unknown."""
    def apart(self, length: int, others: list[tuple[int, int]]) -> int:
        """Adjust ``length`` so that the window ends between the others, each given as (steps left, length)."""
    def first_window(self, adapter: int, planned: bool, stagger: bool) -> int: ...

def trigger_fold(ranks: list[tuple[float, float, float, float, float]]) -> Agreed:
    """The mean over ranks of V and P of rows (m, n, n2, Q, ||S||^2)."""

def trigger_pool(ranks: list[tuple[float, float, float, float, float]], norm2: float) -> Agreed:
    """V and P of all ranks' snapshots together; norm2 is ||sum over ranks of S||^2."""

def trigger_nothing_to_apply(ranks: list[tuple[float, float]], sum_is_finite: bool) -> str | None:
    """Return why a FIRE has nothing to apply, or None. Rows are each rank's (weight sent, skipped gradients)."""

def trigger_rows_without_finite(before: list[int], ranks: list[tuple[float, float]]) -> list[int]:
    """Update each rank's count of consecutive non-finite steps from its (weight sent, skipped gradients)."""

class SidebandAgent:
    """The native agent behind :class:`tsugi_kpool.Sideband`. It binds its port when constructed."""

    port: int
    forked: bool
    """True in a forked child. The agent, its port and its connections still belong to the parent."""

    def __init__(self, address: str) -> None: ...
    def start(
        self,
        *,
        node: int,
        peers: list[str],
        key: str,
        job: int,
        epoch: int,
        heartbeat_ms: int,
        dead_after_ms: int,
        expire_after_ms: int,
    ) -> None: ...
    def report_step(self, step: int, duration_ms: float, fill: float, fires: int, holds: int) -> None: ...
    def snapshot(self) -> dict[str, Any]:
        """Return counters and per-peer arrays in node order. See :meth:`tsugi_kpool.sideband.Sideband.snapshot`."""

    def stop(self) -> bool: ...

def read_sideband_key(path: str) -> str:
    """Read a key of 64 hexadecimal digits from a file that only its owner can read."""

def sideband_constants() -> dict[str, bytes | int | float]:
    """Return the wire format's constants: magic, version, and the byte sizes of handshake messages and records."""
