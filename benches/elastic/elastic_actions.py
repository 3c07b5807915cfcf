"""Seeded schedules of a user's actions and of faults, on ``finetune`` in simulated time: no training may be lost or mixed up."""

from __future__ import annotations

import torch

from benches.elastic.elastic_schedules import check_seeds
from support.elastic_actions import run_schedule
from tsugi_kpool.cli.workload import silence_transformers


def main(arguments: list[str] | None = None) -> int:
    silence_transformers()
    torch.set_num_threads(1)
    return check_seeds("actions", run_schedule, 200, "happened", arguments)
