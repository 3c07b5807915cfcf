"""The host's time for a step with CUDA graphs, without them, and with PEFT. No GPU is needed, and none is measured.

The steps run on a stand-in, as in ``step-cost``. Each has 2 chat rows of about 220 tokens, whose lengths change, and
ends with clipping and AdamW. The host is always the limit there. Nothing computes, so tests/gpu checks the results.
"""

import argparse
import json
import random
import statistics
import warnings
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import torch

from benches import measure
from benches.device import step_cost, trace, workloads
from benches.device.workloads import Batch, Workload
from benches.gpu.workloads import BATCHES
from support import stand_in
from tsugi_kpool import use_backend
from tsugi_kpool.backend.rewrites.graphs import capture
from tsugi_kpool.cli.workload import silence_transformers

WORKLOADS = ["1B,16,512-chat", "8B,nf4,512-chat,checkpointing"]
_TIMED_STEPS = 40


class Contender:
    """``graphs`` is None for PEFT."""

    def __init__(self, workload: Workload, device: int, graphs: bool | None):
        self._device, self._is_peft = device, graphs is None
        with torch.cuda.device(device):
            self._model = workloads.build(workload)
            self._optimizer = workloads.optimizer_of([self._model])
            self.report = use_backend(self._model, "peft")
            if graphs is not None:
                self.report = use_backend(self._model, packing=True, logits=False, graphs=graphs)
            torch.cuda.empty_cache()
            torch.cuda.reset_peak_memory_stats()

    def seconds(self, batch: Batch) -> float:
        """As in ``train``, a packed batch stays on the host."""
        with torch.cuda.device(self._device), workloads.running("unfused" if self._is_peft else "train"):
            start = trace.host_clock()
            given = {name: value.cuda() for name, value in batch.items()} if self._is_peft else batch
            workloads.step(self._model, given, self._optimizer)
            return trace.host_clock() - start


def _batches() -> Iterator[Batch]:
    draw, small = random.Random(0), BATCHES["small"]
    while True:
        yield workloads.chat_batch([max(small.length(draw), 8) for _ in range(small.rows)])


def figures(name: str, steps: int) -> dict[str, object]:
    """Run in a process on the stand-in. Each of its two devices has a peak of its own."""
    workload, batches = Workload.parse(name), _batches()
    graphs, eager = Contender(workload, 0, True), Contender(workload, 1, False)
    with mock.patch.object(capture, "_record", wraps=capture._record) as record:
        for _, batch in zip(range(steps), batches):
            graphs.seconds(batch)
            eager.seconds(batch)
    of_run = {
        "captures": record.call_count,
        "tokens_over_eager": round(graphs.report.packed_share / eager.report.packed_share, 3),
        "reserved_over_eager": round(torch.cuda.max_memory_reserved(0) / torch.cuda.max_memory_reserved(1), 3),
    }

    contenders = {"graphs": graphs, "eager": eager, "peft": Contender(workload, 1, None)}
    timed = zip(range(min(steps, _TIMED_STEPS)), batches)
    rounds = [{name: each.seconds(batch) for name, each in contenders.items()} for _, batch in timed]
    times = {f"{name}_ms": round(1e3 * statistics.median(each[name] for each in rounds), 1) for name in contenders}
    speedup = statistics.median(each["peft"] / each["graphs"] for each in rounds)
    return {"workload": name, **times, "peft_over_graphs": round(speedup, 1), **of_run}


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches graphs", description=__doc__)
    parser.add_argument("workloads", nargs="*", default=WORKLOADS, metavar="WORKLOAD", help="as for step-cost")
    parser.add_argument("--steps", type=int, default=500, help="steps before the timed ones")
    parser.add_argument("--json", type=Path, help="output file for the results")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)

    if options.inside:
        silence_transformers()
        warnings.simplefilter("ignore")
        stand_in.pass_self_tests()
        stand_in.pass_int8_probe()
        with mock.patch.object(capture, "agree", lambda *_: True):
            print(json.dumps(figures(options.workloads[0], options.steps)))
        return

    rows = []
    for name in options.workloads:
        rows += step_cost.rows_on_stand_in(80, ["graphs", name, "--steps", str(options.steps)])
        print(", ".join(f"{key} {value}" for key, value in rows[-1].items()), flush=True)
    measure.write(options.json, {"steps": options.steps, "rows": rows})
