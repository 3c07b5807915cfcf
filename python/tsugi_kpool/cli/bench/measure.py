"""Checks one case, and times it beside its peers and its limit.

A peer may use oneDNN and float32 sums, but may not round the adapters. A limit can be exceeded, because it is measured
with torch's kernels, and a working set that fits into a cache is held to that cache's speed.
"""

from collections.abc import Collection
from dataclasses import dataclass, field
from functools import partial

import torch

from ...ops.selftest import dtype_name
from ...ops.selftest_cases import NO_CODE
from ...ops.selftest_families import FAMILY_OF
from ...util.texts import first_line
from . import limits
from .accuracy import Expected
from .anonymous import anonymous
from .case import DTYPES, Case, Function
from .catalog import Entry
from .compiler import Compiler, compile_function
from .timing import Call, seconds_per_call, time_in_turns

_OURS = "operator"
_COMPILED = "compiled"
_MATMUL = "limit matmul"
#: A peer that takes this many times as long as another is not timed further.
_HOPELESS = 3.0


@dataclass
class Row:
    """The outcome of a case. Times are in seconds, and the field names are the keys of ``--json``."""

    operator: str
    dtype: str
    size: str
    rank: int | None
    shape: str = ""
    #: Why the operator was not timed: a wrong result or an exception.
    failure: str | None = None
    #: False if the kernel needs a newer GPU, which is not a failure.
    is_supported: bool = True
    seconds: float | None = None
    bytes: int = 0
    flops: int = 0
    memory_limit_s: float = 0.0
    matmul_limit_s: float = 0.0
    #: The time of each eager peer that competed.
    eager_s: dict[str, float] = field(default_factory=dict)
    compiled_s: float | None = None
    #: Why each other peer did not compete.
    excluded: dict[str, str] = field(default_factory=dict)


class Bench:
    """Measures cases on one device, with torch's current number of threads.

    The operators of ``failed_families`` are not called, because a crash would make the GPU unusable for the others.
    """

    def __init__(self, device: torch.device, compile_seconds: float, failed_families: Collection[str] = ()):
        self.device = device
        self._failed_families = failed_families
        self.compiler = Compiler(device, compile_seconds)
        #: The number of cases for which the compiler had no time left.
        self.uncompiled = 0

        self._matmuls = {name: limits.fastest_matmul(getattr(torch, name), device) for name in ("float32", "bfloat16")}
        # A CPU without bfloat16 instructions does better by converting to float32.
        self._matmuls["bfloat16"] = max(self._matmuls.values(), key=lambda matmul: matmul.rate)
        #: The highest FLOP/s so far, by dtype.
        self.matmul_rates = {name: matmul.rate for name, matmul in self._matmuls.items()}

    def measure(self, entry: Entry) -> Row:
        """An operator that fails gives a row that says why, so that the other cases still run."""
        row = Row(entry.operator, entry.dtype, entry.size, entry.rank if entry.operator.startswith("lora_") else None)
        if FAMILY_OF[entry.operator] in self._failed_families:
            row.failure = "its kernels failed the self-test"
            return row

        try:
            self._fill(row, entry.build(self.device))
        except Exception as error:
            if NO_CODE in str(error):
                row.is_supported = False
            else:
                row.failure = f"{type(error).__name__}: {anonymous(first_line(error))}"
        return row

    def _fill(self, row: Row, case: Case) -> None:
        row.shape = case.shape
        operator = getattr(torch.ops.tsugi, row.operator).default
        expected = Expected(row.operator, case.arguments)
        expected.check(operator)

        eager = self._eager_peers(row, case, expected)
        compiled = self._compiled_peer(row, case, expected)
        contenders = {_OURS: operator, **eager, **compiled}
        calls: dict[str, Call] = {name: partial(function, *case.arguments) for name, function in contenders.items()}

        # The CUDA kernels multiply in the activations' dtype, on the tensor cores.
        dtypes = DTYPES[row.dtype]
        matmul_dtype = dtype_name(dtypes.adapters if self.device.type == "cpu" else dtypes.activations)
        if case.work.flops:
            calls[_MATMUL] = self._matmuls[matmul_dtype].call
        streaming = {f"limit {name}": call for name, call in limits.streaming_calls(case.work, self.device).items()}
        times = time_in_turns(calls | streaming, self.device)

        row.seconds = times[_OURS]
        row.eager_s = {name: times[name] for name in eager}
        row.compiled_s = times.get(_COMPILED)
        row.bytes = case.work.traffic
        row.flops = case.work.flops
        passes = row.bytes / (row.bytes - case.work.read_again)
        row.memory_limit_s = passes * min(times[name] for name in streaming)
        if case.work.flops:
            rate = self._matmuls[matmul_dtype].flops / times[_MATMUL]
            row.matmul_limit_s = row.flops / rate
            self.matmul_rates[matmul_dtype] = max(self.matmul_rates[matmul_dtype], rate)

    def _eager_peers(self, row: Row, case: Case, expected: Expected) -> dict[str, Function]:
        peers = {name: peer for name, peer in case.peers.items() if _admit(row, name, peer, expected)}
        times = {name: seconds_per_call(partial(peer, *case.arguments), self.device) for name, peer in peers.items()}

        for name, seconds in times.items():
            if seconds > max(_HOPELESS * min(times.values()), 0.01):
                row.excluded[name] = f"{seconds / min(times.values()):.0f} times as slow as another peer"
                del peers[name]
        return peers

    def _compiled_peer(self, row: Row, case: Case, expected: Expected) -> dict[str, Function]:
        if case.compiled is None or self.compiler.problem:
            return {}
        if not self.compiler.has_time:
            self.uncompiled += 1
            return {}

        with self.compiler.charged():
            peer = case.compiled(compile_function)
            return {_COMPILED: peer} if _admit(row, _COMPILED, peer, expected) else {}


def _admit(row: Row, name: str, peer: Function, expected: Expected) -> bool:
    """Return whether a peer runs on this device and meets the tolerance. If not, note why."""
    try:
        expected.check(peer)
    except Exception as error:
        row.excluded[name] = anonymous(first_line(error))
    return name not in row.excluded
