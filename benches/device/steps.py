"""Measures whole training steps on a GPU, beside the estimates that ``python -m benches step-cost`` has stored."""

import json
import time
from collections.abc import Iterator
from pathlib import Path

import torch
from peft import PeftModel
from torch import Tensor

from benches.device import workloads
from benches.device.workloads import Workload

ESTIMATES = Path(__file__).parents[1] / "results" / "layers" / "step-cost.json"
#: The stored workloads and contenders that need only torch, PEFT and transformers.
WORKLOADS = ("1B,16,512", "1B,16,2048", "1B,16,8192", "1B,16,8192-chat")
CONTENDERS = ("unfused", "ours", "train")
_STEPS = 5
Row = dict[str, str | float]


def step_table(is_tiny: bool) -> Iterator[Row]:
    for name in ("tiny,16,512-chat",) if is_tiny else WORKLOADS:
        workload = Workload.parse(name)
        model = _initialized(workloads.build(workload))
        batch = {key: value.cuda() for key, value in workloads.batch_of(workload).items()}
        results: list[tuple[Tensor, Tensor]] = []

        for contender in CONTENDERS:
            row: Row = {"workload": name, "contender": contender}
            workloads.prepare(model, contender)  # each adds to the one before
            with workloads.running(contender):
                try:
                    results.append(_loss_and_gradient(model, batch))
                    check(results[-1], results[0], f"{name}, {contender}")
                    row["measured_ms"] = _milliseconds(model, batch)
                except torch.OutOfMemoryError:
                    row["skipped"] = "out of memory"
            model.zero_grad()
            yield row | estimates_for(name, contender, torch.cuda.get_device_name())


def estimates_for(workload: str, contender: str, device_name: str) -> Row:
    """Return the estimated time of the kernels, and that of the step with the host that made the estimate."""
    for row in json.loads(ESTIMATES.read_text(encoding="utf-8"))["rows"]:
        for gpu in row["device_ms"]:
            if (row["workload"], row["contender"]) == (workload, contender) and gpu in device_name:
                return {"estimated_kernels_ms": row["device_ms"][gpu], "estimated_step_ms": row["step_ms"][gpu]}
    return {}


def check(found: tuple[Tensor, Tensor], expected: tuple[Tensor, Tensor], what: str) -> None:
    """The limits allow for the rounding of a whole model in 16 bits."""
    for name, limit, ours, theirs in zip(("loss", "gradient"), (0.01, 0.2), found, expected):
        error = float((ours - theirs).norm() / theirs.norm())
        assert error < limit, f"{what}: the {name} differs from PEFT's by {error:.1e}"


@torch.no_grad()
def _initialized(model: PeftModel) -> PeftModel:
    torch.manual_seed(0)
    for parameter in model.parameters():
        parameter.normal_(1.0 if parameter.ndim == 1 else 0.0, 0.02)
    decoder = model.get_base_model().model
    decoder.rotary_emb = type(decoder.rotary_emb)(decoder.config).cuda()
    return model


def _loss_and_gradient(model: PeftModel, batch: workloads.Batch) -> tuple[Tensor, Tensor]:
    with torch.autocast("cuda", workloads.half_dtype()):
        loss = model(**batch).loss
    trained = [p for p in model.parameters() if p.requires_grad]
    gradients = torch.autograd.grad(loss * 1024, trained)  # scaled as a GradScaler would
    return loss.detach(), torch.cat([gradient.flatten() for gradient in gradients])


def _milliseconds(model: PeftModel, batch: workloads.Batch) -> float:
    optimizer = workloads.optimizer_of([model])
    optimizer.param_groups[0]["lr"] = 0.0  # so that all contenders get the same weights
    workloads.step(model, batch, optimizer)

    torch.cuda.synchronize()
    start = time.perf_counter()
    for _ in range(_STEPS):
        workloads.step(model, batch, optimizer)
    torch.cuda.synchronize()
    return (time.perf_counter() - start) / _STEPS * 1e3
