"""``tsugi-kpool demo``: fine-tune a model with PEFT's layers and with ours, and compare speed and loss.

The main comparisons train one LoRA adapter against PEFT's fastest configuration, on dense text and on chat rows. Shorter
runs follow: several active adapters, MoE, local SGD on two processes, and a K-of-N pool.
"""

import argparse
import importlib.util
import json
import math
import statistics
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from ... import ops
from ..._version import __version__
from ...backend.swap import use_backend
from ...ops.selftest import dtype_name
from ...pool.members import member_names
from ..common import CommandError, first_line
from ..doctor import fallback_reason
from ..machine import machine
from ..workload import DTYPES, Data, load, load_tokenizer, share_weights, small_moe
from .attached import STEPS_PER_TEXT, WORLD_SIZE, train_local_sgd, train_pool
from .chat_rows import ChatRows
from .comparison import (
    PEFT,
    TOLERANCE,
    TSUGI,
    WARMUP_STEPS,
    Comparison,
    Runner,
    choose_baseline,
    compare,
    time_passes,
)
from .passes import candidates_for
from .plots import plot_comparisons, plot_pool

SINGLE, MOE = "LoRA", "MoE"  # keys of "runs" in results.json
CHAT = "chat"  # a key beside "runs"
TOKENS_PER_STEP = 512  # default for the single adapter
CHAT_ROWS = 6
#: Training amplifies rounding, so after some dozen steps, even two batchings of PEFT can exceed the tolerance.
CHECKED_CHAT_STEPS = 16
#: With --compact: the tokens of a dense step, the most steps of the runs other than the chat, and the length in the last two.
COMPACT_TOKENS, COMPACT_STEPS, COMPACT_LENGTH = 256, 4, 32


def main(options: argparse.Namespace) -> int:
    started = time.perf_counter()
    check_options(options)
    print(f"tsugi-kpool {__version__} on {machine(options.device)}", flush=True)
    demo = Demo(options)
    demo.single_adapter()
    demo.chat()
    written = "demo.png, results.json, lora/ (the adapter)"
    if not (options.quick or options.compact):
        demo.several_adapters()
        written += f", adapters/ ({options.adapters} adapters)"
    if not options.quick:
        demo.attached_runs()
        written += ", pool.png, exported/ (the pool as one adapter)"
    demo.write_results()

    print(f"\nFinished in {time.perf_counter() - started:.0f} s. Wrote to {options.out}: {written}")
    print(f"\n{demo.headline(CHAT)}.\n{demo.headline(SINGLE)}.\nTo use it, add after get_peft_model:\n")
    print("    import tsugi_kpool; tsugi_kpool.use_backend(model, packing=True, logits=False)\n")
    for failure in demo.failures:
        print(f"demo: check failed: {failure}", file=sys.stderr)
    return 1 if demo.failures else 0


def check_options(options: argparse.Namespace) -> None:
    """Reject invalid options before the model is loaded."""
    if not ops.available():
        raise CommandError(ops.unavailable_reason)
    for flag, k in (("--active", options.active), *(("--also", k) for k in options.also)):
        if not 1 <= k <= options.adapters:
            raise CommandError(f"{flag} {k} must be between 1 and --adapters {options.adapters}")
    if options.pool_active > options.pool_adapters:
        raise CommandError(f"--pool-active {options.pool_active} exceeds --pool-adapters {options.pool_adapters}")
    if options.experts < 0:
        raise CommandError(f"--experts {options.experts} must be 0 or more")
    missing = [name for name in ("transformers", "matplotlib", "tqdm") if not importlib.util.find_spec(name)]
    if missing:
        raise CommandError(f"the demo needs {' and '.join(missing)}: pip install {' '.join(missing)}")
    try:
        torch.empty(1, device=options.device)
    except (RuntimeError, AssertionError) as error:
        raise CommandError(f"--device {options.device} cannot be used: {first_line(error)}") from error
    dtype = options.dtype or "float32"
    if reason := fallback_reason(options.device, DTYPES[dtype], torch.float32):
        raise CommandError(f"--device {options.device} with --dtype {dtype} is not accelerated by this build: {reason}")
    try:
        options.out.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise CommandError(f"--out {options.out} cannot be written: {error.strerror}") from error


class Demo:
    """The stages of the demo, in order. Each prints its results and records them for results.json."""

    def __init__(self, options: argparse.Namespace):
        self.base, self.texts, (self.model_name, title) = load(
            options.model, options.text, options.device, options.dtype
        )
        self.tokens = self.texts[title] if title in self.texts else torch.cat(list(self.texts.values()))
        dense_tokens = COMPACT_TOKENS if options.compact else TOKENS_PER_STEP
        self.single_batch = options.batch or math.ceil(dense_tokens / options.length)
        self.chat_batch = options.batch or CHAT_ROWS
        self.other_steps = min(options.steps, COMPACT_STEPS) if options.compact else options.steps
        # The later stages are small, and run in float32 so that their checks can be tight.
        defaults = {"batch": options.batch or 1, "dtype": options.dtype or "float32"}
        self.options = argparse.Namespace(**vars(options) | defaults)
        self.runs: dict[str, Comparison] = {}
        self.failures: list[str] = []
        self.results: dict[str, Any] = {
            "version": __version__,
            "torch": torch.__version__,
            "machine": machine(options.device),
            "model": self.model_name,
            "text": title,
            "options": {k: str(v) if isinstance(v, Path) else v for k, v in vars(self.options).items() if k != "command"},
            "calls_by_tsugi": 0,
            "calls_by_peft": Counter(),
            "reloaded_logits_identical": True,
        }  # fmt: skip

    def headline(self, title: str) -> str:
        run = self.runs[title]
        speed = "as fast as" if run.speedup == "as fast" else f"{run.speedup} the speed of"
        data, batching = ("Chat rows", f", {self.batching}") if title == CHAT else ("Dense text", "")
        text = f"{data} in {run.ours.dtype}: {speed} PEFT ({run.peft.dtype}{batching})"
        if run.ours.peak_mb and run.peft.peak_mb:
            text += f", in {run.ours.peak_mb / run.peft.peak_mb:.0%} of its memory"
        return text

    def single_adapter(self) -> None:
        options, data = self.options, self._data(self.tokens, self.single_batch)
        ours = Runner(TSUGI, self.base, ["default"], options)
        print(
            f"\n== One LoRA adapter on dense text: r={options.r}, {options.targets}, {data} tokens per step, {ours.dtype}"
        )
        if not ours.report.accelerated:
            print(ours.report)
            raise CommandError("no LoRA layer of this model can be accelerated; see the reasons above")
        self.baseline = choose_baseline(self.base, next(data.batches(1)), options)
        times = ", ".join(f"{seconds:.2f} s in {dtype}" for dtype, seconds in self.baseline.seconds.items())
        why = "the model's dtype" if ours.dtype == "float32" else "its fastest dtype on this machine"
        print(f"A PEFT step on {self.baseline.tokens} tokens takes {times}.")
        print(f"Baseline: PEFT in {self.baseline.dtype}, {why}.", flush=True)
        peft = Runner(PEFT, share_weights(self.base, DTYPES[self.baseline.dtype]), ours.names, options)
        run = compare(SINGLE, peft, ours, data, 1, self.other_steps)
        self.results |= {
            "layers_accelerated": len(ours.report.accelerated),
            "layers": len(ours.report.layers),
            "baseline": {key: value for key, value in vars(self.baseline).items() if key != "bfloat16"},
            "bfloat16": self.baseline.bfloat16,
        }
        self._record({SINGLE: run}, ours, ours.save_and_reload(data, 1, options.out / "lora"))

    def chat(self) -> None:
        options = self.options
        rows = ChatRows(self._data(self.tokens, self.chat_batch), load_tokenizer(options.model))
        print(f"\n== The same on chat rows: {rows.describe(options.steps)}", flush=True)
        peft, ours = self._runners(self.base, ["default"], options)
        ours.report = use_backend(ours.model, packing=True, logits=False)

        candidates = candidates_for(peft.base)
        seconds = time_passes(peft, candidates, next(rows.batches(1)))
        self.batching = min(seconds, key=seconds.__getitem__)
        peft.passes = candidates[self.batching]
        self.results["baseline"]["chat"] = seconds
        print("A PEFT step takes", ", ".join(f"{value:.2f} s {name}" for name, value in seconds.items()) + ".")
        print(f"Baseline: PEFT in {peft.dtype}, {self.batching}.", flush=True)

        run = compare(CHAT, peft, ours, rows, 1, options.steps)
        if options.steps > CHECKED_CHAT_STEPS:
            run.checked_steps = CHECKED_CHAT_STEPS
        print(ours.report)
        self._record({CHAT: run}, ours)

    def several_adapters(self) -> None:
        options, data = self.options, self._data(self.tokens, self.options.batch)
        self.base = share_weights(self.base, DTYPES[options.dtype])
        moe = ", and one adapter on a small random MoE model" if options.experts else ""
        print(f"\n== K of {options.adapters} adapters active{moe}: {data} tokens per step, {options.dtype}")
        peft, ours = self._runners(self.base, list(member_names("default", options.adapters)), options)
        by_k = {options.active: compare(f"K={options.active}", peft, ours, data, options.active, options.steps)}
        reloads = ours.save_and_reload(data, options.active, options.out / "adapters")
        for k in sorted(set(options.also) - {options.active}):
            by_k[k] = compare(f"K={k}", peft, ours, data, k, options.short_steps)
        runs = {f"K={k}": by_k[k] for k in sorted(by_k)}
        if options.experts:
            base, tokens = small_moe(options.experts, self.tokens, options.dtype)
            no_dropout = argparse.Namespace(**vars(options) | {"dropout": 0.0})  # PEFT rejects dropout on experts
            runners = self._runners(base, ["default"], no_dropout)
            runs[MOE] = compare(MOE, *runners, self._data(tokens, options.batch), 1, options.short_steps)
        self._record(runs, ours, reloads)

    def attached_runs(self) -> None:
        options = argparse.Namespace(**vars(self.options) | {"steps": self.other_steps})
        if options.compact:
            options.length = min(options.length, COMPACT_LENGTH)
            options.pool_steps = min(options.pool_steps, COMPACT_STEPS)
        self.base = share_weights(self.base, DTYPES[options.dtype])

        if options.device == "cpu":
            self.local_sgd(options)
        self.pool(options)

    def local_sgd(self, options: argparse.Namespace) -> None:
        print(f"\n== Local SGD: {WORLD_SIZE} processes train one adapter for {options.steps} steps", flush=True)
        run = train_local_sgd(self.base, self.tokens, options)
        alone = "" if run.alone is None else f" (one process: {run.alone:.4f})"
        print(f"Held-out loss: {run.before:.4f} -> {run.together:.4f}{alone}")
        print(f"Sent per process: {run.megabytes:.1f} MB (DDP: {run.ddp_megabytes:.1f} MB)")
        self.results["together"] = vars(run)

    def pool(self, options: argparse.Namespace) -> None:
        texts = self.texts
        if len(texts) == 1:
            texts = {f"part {i + 1}": part for i, part in enumerate(self.tokens.tensor_split(4))}
        if options.compact:
            trained = math.ceil(options.pool_steps / STEPS_PER_TEXT)
            texts = dict(list(texts.items())[:trained])
        print(f"\n== Pool: {options.pool_active} of {options.pool_adapters} adapters active, {options.routing} routing")
        run = train_pool(self.base, texts, options)
        for title in run.before:
            print(f"Held-out loss on {title}: {run.before[title]:.4f} -> {run.after[title]:.4f}")
        print(f"An SVD export of rank {options.r} would keep {run.svd_energy:.1%} of the energy.")
        before, after = run.ends
        self._check(after < before, f"the pool's mean held-out loss decreases: {before:.4f} -> {after:.4f}")
        text = f"the exported pool's logits in PEFT differ by {run.concat_difference:.1e}"
        if options.dtype == "float32":
            self._check(run.concat_difference <= TOLERANCE, f"{text} (tolerance {TOLERANCE:g})")
        else:
            print(f"[--] {text}; not checked in {options.dtype}")
        self.results["pool"] = vars(run)
        plot_pool(run, self.model_name, options)

    def write_results(self) -> None:
        self.results["runs"] = {
            title: {
                "ratio": statistics.median(run.ratios),
                "largest_difference": run.difference,
                "batch": run.batch,
                **{name: {"seconds_a_step": curve.step_time, **vars(curve)} for name, curve in run.curves.items()},
            }
            for title, run in self.runs.items()
        }
        self.results[CHAT] = self.results["runs"].pop(CHAT)
        (self.options.out / "results.json").write_text(json.dumps(self.results, indent=1) + "\n")
        chat_first = {CHAT: self.runs[CHAT]} | self.runs
        plot_comparisons(chat_first, f"{self.model_name}. {self.headline(CHAT)}", self.results, self.options)

    def _data(self, tokens: Tensor, batch: int) -> Data:
        options = self.options
        windows = 1 if options.compact else Data.HELD_OUT_WINDOWS
        return Data(tokens, batch=batch, length=options.length, seed=options.seed, held_out_windows=windows)

    def _runners(self, base: Any, names: list[str], options: argparse.Namespace) -> tuple[Runner, Runner]:
        """Return PEFT's runner and ours. For a 16-bit model, PEFT runs in the baseline's dtype."""
        dtype = "float32" if dtype_name(base.dtype) == "float32" else self.baseline.dtype
        return Runner(PEFT, share_weights(base, DTYPES[dtype]), names, options), Runner(TSUGI, base, names, options)

    def _record(self, runs: dict[str, Comparison], ours: Runner, reloads: bool | None = None) -> None:
        """Print, check and store the comparisons of one stage."""
        self.runs |= runs
        self.results["calls_by_tsugi"] += ours.report.fast_calls
        self.results["calls_by_peft"].update(ours.report.fallback_calls)
        print(
            f"\n{'':6}{'backend':<13}{'dtype':<10}{'steps':>5}  {'held-out loss':<18}{'peak MB':>8}{'s/step':>8}{'speedup':>9}"
        )
        stalled = []
        for title, run in runs.items():
            for name, curve in run.curves.items():
                before, after = curve.ends
                label, speedup = (title, "") if name == PEFT else ("", run.speedup)
                row = f"{label:<6}{name:<13}{curve.dtype:<10}{len(curve.loss):>5}  {f'{before:.4f} -> {after:.4f}':<18}"
                peak = "" if curve.peak_mb is None else f"{curve.peak_mb:,.0f}"
                print(f"{row}{peak:>8}{curve.step_time:8.2f}{speedup:>9}".rstrip())
                stalled += [] if after < before else [f"{name} at {title}"]
        print(f"Median wall-clock times, after {WARMUP_STEPS} warmup steps.")
        self._check(not stalled, f"held-out loss decreases{', except for ' + ', '.join(stalled) if stalled else ''}")
        for title, run in runs.items():
            text = f"{title}: the losses of the two backends differ by at most {run.difference:.1e}"
            if run.checked_steps:
                text += f" in the first {run.checked_steps} steps"
            if run.tolerance is None:
                print(f"[--] {text}; not checked, since their dropout masks differ")
            else:
                self._check(run.difference <= run.tolerance, f"{text} (tolerance {run.tolerance:g})")
        if reloads is not None:
            self.results["reloaded_logits_identical"] &= reloads
            self._check(reloads, "saved and reloaded adapters give bitwise equal logits")

    def _check(self, passed: bool, text: str) -> None:
        print(f"[{'ok' if passed else 'FAILED'}] {text}", flush=True)
        if not passed:
            self.failures.append(text)
