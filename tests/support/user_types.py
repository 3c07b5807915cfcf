"""A sample user script that ``make lint`` type-checks with mypy. It is never run.

Each ``type: ignore`` marks an error that mypy must detect: ``--strict`` fails on unused ignores.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from torch import nn
from typing_extensions import assert_type

import tsugi_kpool
from tsugi_kpool import (
    BackendReport,
    Exported,
    KPoolCallback,
    KPoolLoraConfig,
    Pool,
    attach,
    export,
    merge,
    use_backend,
)


def train(model: nn.Module, batches: list[dict[str, Any]]) -> float:
    report = use_backend(model, "tsugi")
    assert_type(report, BackendReport)
    assert_type(report.fast_calls, int)
    optimizer = torch.optim.AdamW(model.parameters())
    pool = attach(model, optimizer=optimizer, config=KPoolLoraConfig(r=8, n_adapters=4, k_active=2))
    assert_type(pool, Pool)
    for batch in batches:
        with pool.step() as active:
            assert_type(active, tuple[int, ...])
            model(**batch).loss.backward()
        optimizer.step()
    assert_type(pool.scalars(), dict[str, float])
    pool.save(Path("state"))
    pool.close()
    assert_type(export(model, "lora", mode="svd"), Exported)
    assert_type(merge(["law", "medicine"], [1, 0.5], r=16), Exported)
    return sum(pool.held)


def mistakes(model: nn.Module, pool: Pool) -> None:
    use_backend(model, "triton")  # type: ignore[arg-type]
    use_backend("model")  # type: ignore[arg-type]
    tsugi_kpool.use_backnd(model)  # type: ignore[attr-defined]
    pool.save()  # type: ignore[call-arg]
    KPoolCallback(flush_on_save="yes")  # type: ignore[arg-type]
    tsugi_kpool.ops.lora_shrink(1)  # type: ignore[arg-type, call-arg]
