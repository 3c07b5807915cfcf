"""Time of the variance trigger's selection and packing, and of adding its message, relative to copying the buffer."""

from __future__ import annotations

import time
from collections.abc import Callable

import torch

from benches.measure import make_parser, median_ms, print_rows, ratio, write
from tsugi_kpool import ops


def cpu_seconds(call: Callable[[], object]) -> float:
    began = time.process_time()
    call()
    return time.process_time() - began


def measure(numel: int, compression: int, rounds: int) -> dict:
    values, received = torch.randn(numel, generator=torch.Generator().manual_seed(0)), torch.zeros(numel)
    message, statistics = ops.sparse_pack(values, max(4 * numel // compression, 16))
    ops.sparse_add_(received, message)
    if received.count_nonzero() < 8 * statistics[2] - 7 or (received * values).min() < 0:
        raise AssertionError("the message does not hold the signs of the blocks that fired")
    calls = (
        lambda: received.copy_(values),
        lambda: ops.sparse_pack(values, len(message)),
        lambda: ops.sparse_add_(received, message),
    )
    copy, pack, add = map(list, zip(*([cpu_seconds(call) for call in calls] for _ in range(rounds))))
    ratios = {"pack_over_copy": ratio(pack, copy), "add_over_copy": ratio(add, copy)}
    return {"numel": numel, "compression": compression, "copy_ms": median_ms(copy), **ratios}


def main(arguments: list[str] | None = None) -> None:
    parser = make_parser("sparse", __doc__, seconds=1.0)
    parser.add_argument("--numel", type=int, default=40_000_000, help="elements of the buffer")
    parser.add_argument("--compressions", type=int, nargs="+", default=[30, 100, 400], help="N, for 1/N of the bytes")
    options = parser.parse_args(arguments)
    rounds = max(round(10 * options.seconds), 3)
    rows = print_rows(measure(options.numel, each, rounds) for each in options.compressions)
    write(options.json, {"sparse": rows})
