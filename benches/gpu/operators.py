"""Records the cases of ``tsugi-kpool bench`` with all compiled peers, and the bandwidth of a large copy."""

import argparse
import math
from functools import partial

import torch

from benches.gpu.results import record
from tsugi_kpool.cli.bench import catalog
from tsugi_kpool.cli.bench.case import DTYPES
from tsugi_kpool.cli.bench.command import default_sizes
from tsugi_kpool.cli.bench.compiler import Compiler, compile_function
from tsugi_kpool.cli.bench.measure import Bench, Row
from tsugi_kpool.cli.bench.timing import time_in_turns

DEVICE = torch.device("cuda", 0)
_QUEUED_CALLS = 20
#: About 25 ms, in which the host can queue those calls.
_BUSY_CYCLES = 50_000_000


def compile_peers(entries: list[catalog.Entry]) -> None:
    """Fill the compiler's cache on disk. Several processes do this side by side, before one process times all cases."""
    compiler = Compiler(DEVICE, math.inf)
    for entry in entries:
        case = entry.build(DEVICE)
        if case.compiled and not compiler.problem:
            with compiler.charged():
                case.compiled(compile_function)(*case.arguments)


def copy_bandwidth(size: int) -> float:
    """Return the bytes per second that a copy reads and writes."""
    source, target = torch.randn(2, size // 4, device=DEVICE)
    return 2 * size / time_in_turns({"copy": partial(target.copy_, source)}, DEVICE)["copy"]


def device_seconds(entry: catalog.Entry) -> float:
    """Time the operator's kernels without the host, which queues its calls while the device is kept busy."""
    call = partial(getattr(torch.ops.tsugi, entry.operator).default, *entry.build(DEVICE).arguments)
    begin = torch.cuda.Event(enable_timing=True)
    end = torch.cuda.Event(enable_timing=True)
    call()

    torch.cuda._sleep(_BUSY_CYCLES)
    begin.record()
    for _ in range(_QUEUED_CALLS):
        call()
    end.record()
    end.synchronize()
    return begin.elapsed_time(end) / 1e3 / _QUEUED_CALLS


def record_case(entry: catalog.Entry, row: Row, bandwidth: float) -> None:
    case = {"operator": row.operator, "dtype": row.dtype, "size": row.size, "shape": row.shape}
    if row.seconds is None:
        record(**case, **{"failure": row.failure} if row.failure else {"skipped": "needs a newer GPU"})
        return

    peers = {"eager": min(row.eager_s.values(), default=None), "compiled": row.compiled_s}
    times = {f"{name}_us": round(seconds * 1e6, 1) for name, seconds in peers.items() if seconds}
    on_device = device_seconds(entry)
    kernels = {"device_us": round(on_device * 1e6, 1), "share_of_copy": round(row.bytes / on_device / bandwidth, 2)}
    record(**case, us=round(row.seconds * 1e6, 1), **times, **kernels, excluded=row.excluded)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--compile", choices=catalog.OPERATORS, help="only compile the peers of this operator")
    parser.add_argument("--tiny", action="store_true")
    options = parser.parse_args()
    sizes = ["tiny"] if options.tiny else default_sizes(DEVICE)
    if options.compile:
        compile_peers(catalog.entries([options.compile], DTYPES, sizes))
        return

    bandwidth = copy_bandwidth(2**16 if options.tiny else 2**29)
    record(copy_gb_s=round(bandwidth / 1e9))
    bench = Bench(DEVICE, compile_seconds=math.inf)
    for entry in catalog.entries([*catalog.OPERATORS], DTYPES, sizes):
        record_case(entry, bench.measure(entry), bandwidth)


if __name__ == "__main__":
    main()
