"""Runs a command of ``tsugi-kpool`` for mixtures.py, and prints the figures of its last step as the last line."""

import json
import os
import sys
import time
from unittest import mock

import psutil
from transformers import Trainer

from benches.measure import peak_mb
from tsugi_kpool.__main__ import main as command
from tsugi_kpool.backend.core.calls import CALLS
from tsugi_kpool.backend.rewrites.backbones import find_backbones
from tsugi_kpool.finetuning.training.trainer import AdapterTrainer


def counters() -> dict[str, float]:
    read_bytes = psutil.Process().io_counters().read_bytes
    return {"seconds": time.perf_counter(), "cpu_seconds": time.process_time(), "read_bytes": read_bytes}


def int8_of(trainer: Trainer) -> str:
    """Return the passes that have mostly run in int8."""
    (backbone,) = find_backbones(trainer.model)
    return next((int8 for (int8, _), _ in vars(backbone)[CALLS].precisions.most_common(1)), "off")


def run(arguments: list[str]) -> int:
    figures: dict[str, float | str] = {}
    training_step = AdapterTrainer.training_step

    def timed(trainer: AdapterTrainer, *others: object) -> object:
        before = counters()
        loss = training_step(trainer, *others)  # type: ignore[arg-type]
        figures.update({name: value - before[name] for name, value in counters().items()}, int8=int8_of(trainer))
        return loss

    with mock.patch.object(AdapterTrainer, "training_step", timed):
        status = command(arguments)
    print(json.dumps(figures | {"peak_bytes": 1e6 * peak_mb(os.getpid())}))
    return status


if __name__ == "__main__":
    sys.exit(run(sys.argv[1:]))
