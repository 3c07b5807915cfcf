"""Train one model with PEFT's layers and with ours. Their steps are interleaved, so timing noise affects both equally."""

import argparse
import contextlib
import statistics
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from peft import PeftModel, get_peft_model
from torch import Tensor, nn

from ...backend.frozen.dense import SLOW_DTYPES
from ...backend.swap import use_backend
from ...base_record import BaseRecord
from ...ops.selftest import dtype_name
from ...pool.config import KPoolLoraConfig
from ...pool.whole import whole_pool
from ..common import CommandError, first_line
from ..peak_memory import peak_memory
from ..workload import DTYPES, Data, finite, lora_config, progress, share_weights
from .chat_rows import ChatRows
from .passes import Batch, Passes, padded

PEFT, TSUGI = "PEFT", "tsugi-kpool"
#: Largest allowed difference between the losses of two float32 runs, which differ only in summation order.
TOLERANCE = 1e-3
#: The same if either run has 16-bit activations.
TOLERANCE_16_BIT = 5e-2
#: The same once the runs have trained apart. Adam's first steps are as large for a small gradient as for any other, so
#: they amplify its rounding. A run in which half of the adapters get no gradient still exceeds this.
TOLERANCE_16_BIT_TRAINING = 0.1
WARMUP_STEPS = 2
#: Tokens in the step that screens dtypes. An emulated dtype would need a minute for a full batch.
SHORT_STEP_TOKENS = 32


@dataclass
class Curve:
    """The measurements of one run."""

    dtype: str = "float32"
    loss: list[float] = field(default_factory=list)
    seconds: list[float] = field(default_factory=list)
    held_out: dict[int, float] = field(default_factory=dict)  # by completed steps
    peak_mb: float | None = None  # the weights, and the most that the first step adds

    @property
    def step_time(self) -> float:
        return statistics.median(self.seconds[WARMUP_STEPS:] or self.seconds)

    @property
    def ends(self) -> tuple[float, float]:
        """Held-out loss before and after training."""
        return self.held_out[min(self.held_out)], self.held_out[max(self.held_out)]

    def losses_until(self, steps: int) -> list[float]:
        return self.loss[:steps] + [loss for step, loss in self.held_out.items() if step <= steps]


@dataclass
class Comparison:
    """Two runs on the same batches."""

    peft: Curve
    ours: Curve
    batch: str = ""  # its shape, for display
    dropout: float = 0.0
    checked_steps: int | None = None  # None for all

    @property
    def curves(self) -> dict[str, Curve]:
        return {PEFT: self.peft, TSUGI: self.ours}

    @property
    def difference(self) -> float:
        """The largest difference in any training or held-out loss of the checked steps."""
        losses = (curve.losses_until(self.checked_steps or len(curve.loss)) for curve in (self.peft, self.ours))
        return max(abs(a - b) for a, b in zip(*losses, strict=True))

    @property
    def tolerance(self) -> float | None:
        """The allowed ``difference``, or None with dropout, where the backends draw different masks."""
        if self.dropout:
            return None
        return TOLERANCE if self.peft.dtype == self.ours.dtype == "float32" else TOLERANCE_16_BIT_TRAINING

    @property
    def ratios(self) -> list[float]:
        """PEFT's time divided by ours, for each pair of steps after the warmup."""
        pairs = list(zip(self.peft.seconds, self.ours.seconds, strict=True))
        return sorted(peft / max(ours, 1e-9) for peft, ours in pairs[WARMUP_STEPS:] or pairs)

    @property
    def speedup(self) -> str:
        """The median ratio, or "as fast" if 1 lies within the interquartile range."""
        ratios, quarter = self.ratios, len(self.ratios) // 4
        return "as fast" if ratios[quarter] <= 1 <= ratios[-1 - quarter] else f"{statistics.median(ratios):.2f}x"


class Runner:
    """A PEFT model with the named adapters, on one backend. It shares the frozen weights of ``base``."""

    def __init__(self, backend: str, base: Any, names: list[str], options: argparse.Namespace):
        self.backend, self.base, self.names, self.options = backend, base, names, options
        self.dtype = dtype_name(base.dtype)
        torch.manual_seed(options.seed)
        config = lora_config(options)
        try:
            self.model: Any = get_peft_model(share_weights(base), config, adapter_name=names[0])
            for name in names[1:]:
                self.model.add_adapter(name, config)
        except ValueError as error:
            raise CommandError(f"--targets {options.targets}: {first_line(error)}") from error
        self.report = use_backend(self.model) if backend == TSUGI else use_backend(self.model, "peft")
        self.parameters = [p for name, p in self.model.named_parameters() if "lora_" in name]
        self.initial = [p.detach().clone() for p in self.parameters]
        self.initial_loss: float | None = None
        self.passes: Passes = padded
        self.reset()

    def reset(self) -> None:
        """Restore the initial adapters, optimizer and seed."""
        for parameter, value in zip(self.parameters, self.initial, strict=True):
            parameter.detach().copy_(value)
        self.optimizer = torch.optim.AdamW(self.parameters, lr=self.options.lr)
        torch.manual_seed(self.options.seed)

    def step(self, batch: Tensor | Batch, active: list[str]) -> tuple[float, float]:
        """Run one training step. Return its loss and its wall-clock time."""
        self.model.train()
        self.model.base_model.set_adapter(active)
        inputs = batch if isinstance(batch, dict) else {"input_ids": batch, "labels": batch}
        device, losses = inputs["input_ids"].device, []

        start = _now(device)
        for loss in self.passes(self.model, inputs):
            loss.backward()
            losses.append(loss.detach())
        self.optimizer.step()
        self.optimizer.zero_grad()
        return float(sum(losses)), _now(device) - start

    def held_out_loss(self, data: Data | ChatRows, k: int) -> float:
        with all_adapters(self.model, k, len(self.names)):
            return data.held_out_loss(self.model)

    def save_and_reload(self, data: Data, k: int, folder: Path) -> bool:
        """Save the adapters, load them into a new model, and return whether the logits are bitwise equal."""
        # The embeddings are frozen, and "auto" would query the Hub for the vocabulary size.
        self.model.save_pretrained(folder, save_embedding_layers=False)
        record = BaseRecord.of_model(self.model)
        for config in folder.rglob("adapter_config.json"):
            record.write(config.parent)

        first, *others = self.names
        path = folder if first == "default" else folder / first
        reloaded = PeftModel.from_pretrained(share_weights(self.base), path, adapter_name=first)
        for name in others:
            reloaded.load_adapter(folder / name, adapter_name=name)
        use_backend(reloaded)
        logits = []
        for model in (self.model, reloaded):
            with all_adapters(model, k, len(self.names)), torch.no_grad():
                logits.append(model(input_ids=data.held_out[:1]).logits)
        return torch.equal(*logits)


def _now(device: torch.device) -> float:
    if device.type == "cuda":
        torch.cuda.synchronize(device)
    return time.perf_counter()


@contextlib.contextmanager
def all_adapters(model: nn.Module, k: int, n: int) -> Iterator[None]:
    """Switch to evaluation mode, with all ``n`` adapters active and scaled by ``k / n``."""
    model.eval()
    with whole_pool(model, KPoolLoraConfig(n_adapters=n, k_active=k)) if n > 1 else contextlib.nullcontext():
        yield


@dataclass
class Baseline:
    """PEFT's fastest dtype on this machine, and the measurement that chose it."""

    dtype: str
    tokens: int
    seconds: dict[str, float]  # of a PEFT step on that many tokens, by dtype
    bfloat16: dict[str, float]  # seconds of a short bfloat16 step, by backend


def choose_baseline(base: Any, batch: Tensor, options: argparse.Namespace) -> Baseline:
    """Time PEFT in float32, bfloat16 and the model's dtype. A float32 model is compared only with float32."""

    def measure(backend: str, dtype: str, batch: Tensor) -> float:
        runner = Runner(backend, share_weights(base, DTYPES[dtype]), ["default"], options)
        return min(runner.step(batch, runner.names)[1] for _ in range(2))  # the first step also allocates memory

    loaded, short = dtype_name(base.dtype), batch[:1, :SHORT_STEP_TOKENS]
    seconds = {dtype: measure(PEFT, dtype, short) for dtype in dict.fromkeys(["float32", "bfloat16", loaded])}
    bfloat16 = {PEFT: seconds["bfloat16"], TSUGI: measure(TSUGI, "bfloat16", short)}
    close = [dtype for dtype in seconds if seconds[dtype] < 3 * min(seconds.values())]
    if options.compact and batch.is_cpu:  # an emulated dtype only falls further behind on a full batch
        close = [dtype for dtype in close if DTYPES[dtype] not in SLOW_DTYPES] or close
    if loaded == "float32" or len(close) == 1:
        return Baseline(loaded if loaded == "float32" else close[0], short.numel(), seconds, bfloat16)
    seconds = {dtype: measure(PEFT, dtype, batch) for dtype in close}  # a short step is dominated by overhead
    return Baseline(min(seconds, key=seconds.__getitem__), batch.numel(), seconds, bfloat16)


def time_passes(peft: Runner, candidates: dict[str, Passes], batch: Batch) -> dict[str, float]:
    """Return the seconds of a step with each candidate, except those whose loss differs from the first one's."""
    tolerance = TOLERANCE if peft.dtype == "float32" else TOLERANCE_16_BIT
    losses: list[float] = []
    seconds: dict[str, float] = {}
    for name, passes in candidates.items():
        peft.passes = passes
        loss, time_s = peft.step(batch, peft.names)
        peft.reset()

        losses.append(loss)
        differs = abs(loss - losses[0]) > tolerance  # not for NaN, which the training run reports
        if not differs:
            seconds[name] = time_s
    return seconds


def compare(title: str, peft: Runner, ours: Runner, data: Data | ChatRows, k: int, steps: int) -> Comparison:
    """Train both runners on the same batches with ``k`` active adapters, alternating which runs first."""
    runs = [(runner, Curve(runner.dtype)) for runner in (peft, ours)]
    evaluations = {steps, steps // 2} if steps >= 12 else {steps}
    for runner, curve in runs:
        runner.reset()
        if runner.initial_loss is None:  # B starts at zero, so this is the same for every k
            runner.initial_loss = runner.held_out_loss(data, k)
        curve.held_out[0] = runner.initial_loss
    bar = progress(steps, title, data.batches(steps))
    for step, batch in enumerate(bar):
        active = [ours.names[(step * k + i) % len(ours.names)] for i in range(k)]
        for runner, curve in reversed(runs) if step % 2 else runs:
            if step == 0:  # measuring the memory slows a step, so it happens during the warmup
                with peak_memory(runner.model) as peak:
                    loss, seconds = runner.step(batch, active)
                curve.peak_mb = peak.megabytes
            else:
                loss, seconds = runner.step(batch, active)
            curve.loss.append(finite(loss, f"the loss with {runner.backend}", step))
            curve.seconds.append(seconds)
            if step + 1 in evaluations:
                curve.held_out[step + 1] = runner.held_out_loss(data, k)
        status = (f"{runner.backend} {curve.loss[-1]:.4f} {curve.step_time:.2f} s" for runner, curve in runs)
        bar.set_postfix_str(", ".join(status), refresh=False)
    return Comparison(runs[0][1], runs[1][1], str(data), ours.options.dropout)
