"""pytest plugin that runs PEFT's own tests on the tsugi backend and counts accelerated and fallback calls.

With pytest-xdist, the controller sums the workers' counts.
"""

import functools
import importlib.machinery
import importlib.util
import os
import subprocess
import sys
import types
from collections import Counter
from pathlib import Path

import pytest
from peft.tuners.lora import layer as peft_layers

import tsugi_kpool
from tsugi_kpool import ops
from tsugi_kpool.backend.core.calls import CALLS
from tsugi_kpool.backend.core.plan import IDLE, Plan
from tsugi_kpool.backend.report import inspection
from tsugi_kpool.cli.machine import processor

# Minimum counts, so that fallbacks cannot hide failures. Slightly below PEFT 0.21's, since its tests change between
# versions.
MIN_PASSED = 5_000
MIN_CALLS = {"forwards on the operations": 500, "lora_experts": 500, "with dropout": 10}
# Run every Nth test. Calls are unevenly distributed, so half of the proportional minimum is enough.
EVERY = int(os.environ.get("TSUGI_EVERY", "1"))

# Substrings of the expected fallback reasons.
EXCLUDED = ("MultiheadAttention", "Conv1d", "Conv3d", "convolution")

# Non-idle forward calls, by operator and by fallback reason.
_operations: Counter[str] = Counter()
_by_peft: Counter[str] = Counter()
_dropout_calls = 0
_seen = 0


def _stub(name: str, attribute: str) -> None:
    """Stub a package that PEFT's test files import but the selected tests do not use."""
    if importlib.util.find_spec(name) is None:
        module = types.ModuleType(name)
        module.__spec__ = importlib.machinery.ModuleSpec(name, loader=None)
        setattr(module, attribute, type(attribute, (), {}))  # asked for with isinstance
        sys.modules[name] = module


def _count_draws() -> None:
    draw_rng = ops.draw_rng

    def counting(device="cpu"):
        global _dropout_calls
        _dropout_calls += 1
        return draw_rng(device)

    ops.draw_rng = counting


def _count_operations() -> None:
    def counting(compute):
        def wrapped(plan, layer, x):
            result = compute(plan, layer, x)
            if plan.op:  # empty if the call fell back
                _operations[plan.op] += 1
            return result

        return wrapped

    kinds = [Plan]
    for kind in kinds:
        kinds += kind.__subclasses__()
        if kind is not Plan and "compute" in vars(kind):
            kind.compute = counting(kind.compute)


def _count_layers_left_alone() -> None:
    """Count the forwards of PEFT's layers that are not swapped."""

    def counting(forward):
        @functools.wraps(forward)
        def wrapped(self, *args, **kwargs):
            if CALLS not in self.__dict__ and not self.disable_adapters and not self.merged:
                if any(name in self.r for name in self.active_adapters):
                    _by_peft[inspection.unsupported_reason(self, False) or "not swapped"] += 1
            return forward(self, *args, **kwargs)

        return wrapped

    for cls in vars(peft_layers).values():
        if isinstance(cls, type) and issubclass(cls, peft_layers.LoraLayer) and "forward" in vars(cls):
            cls.forward = counting(cls.forward)


def pytest_configure(config):
    _stub("datasets", "load_dataset")
    _stub("diffusers", "StableDiffusionPipeline")
    _count_draws()
    _count_operations()
    _count_layers_left_alone()
    config.tsugi_report = tsugi_kpool.use_backend()


class _Accessed(dict):
    """Report every model as cached, so that PEFT's tests do not go online."""

    def __contains__(self, model_id):
        return True

    def __missing__(self, model_id):
        return 0


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items):
    items[:] = items[::EVERY]


def pytest_collection_finish(session):
    sys.modules["tests.testing_utils"]._HUB_MODEL_ACCESSES = _Accessed()


def pytest_report_teststatus(report, config):
    # Print a periodic count instead of 5,000 dots.
    global _seen
    if report.when == "teardown":
        _seen += 1
        if _seen % 1000 == 0:
            print(f"{_seen:,} tests", file=sys.stderr, flush=True)
    if report.passed:
        return ("passed" if report.when == "call" else "", "", "")
    if report.skipped:
        return "skipped", "", ""
    return None


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node, error):
    global _dropout_calls
    operations, by_peft, dropout_calls = getattr(node, "workeroutput", {}).get("calls", ({}, {}, 0))
    _operations.update(operations)
    _by_peft.update(by_peft)
    _dropout_calls += dropout_calls


def _shortfalls(config) -> list[str]:
    passed = len(config.pluginmanager.get_plugin("terminalreporter").stats.get("passed", ()))
    found = [("passed tests", passed, MIN_PASSED)]
    counts = (_operations.total(), _operations["lora_experts"], _dropout_calls)
    found += [(what, count, least) for (what, least), count in zip(MIN_CALLS.items(), counts, strict=True)]
    if EVERY > 1:
        found = [(what, count, least // (2 * EVERY)) for what, count, least in found]
    return [f"{what}: {count:,}, expected at least {least:,}" for what, count, least in found if count < least]


def pytest_sessionfinish(session, exitstatus):
    fallback = session.config.tsugi_report.fallback_calls
    _by_peft.update({reason: count for reason, count in fallback.items() if reason not in IDLE})
    if hasattr(session.config, "workeroutput"):
        session.config.workeroutput["calls"] = dict(_operations), dict(_by_peft), _dropout_calls
    elif exitstatus == 0 and _shortfalls(session.config):
        session.exitstatus = 1


def _coverage() -> str:
    """Return a Markdown table of non-idle forward calls by operator and fallback reason."""
    excluded = {reason for reason in _by_peft if any(name in reason for name in EXCLUDED)}
    left_out = sum(_by_peft[reason] for reason in excluded)
    counted = _operations.total() + _by_peft.total() - left_out
    lines = [
        f"PEFT's own tests made {counted + left_out:,} forwards of LoRA layers with an adapter to compute. {left_out:,} of them",
        "stay with PEFT by intention: convolutions over more than one pixel, and torch.nn.MultiheadAttention. Of the other",
        f"{counted:,}, **{_operations.total() / max(counted, 1):.1%}** ran on the operations.",
        "",
        "| computed by | forwards | share |",
        "| --- | ---: | ---: |",
    ]
    rows = [(name, count, f"{count / counted:.1%}") for name, count in _operations.most_common()]
    for reason, count in _by_peft.most_common():
        rows.append((f"PEFT: {reason}", count, "by intention" if reason in excluded else f"{count / counted:.1%}"))
    return "\n".join([*lines, *(f"| {name} | {count:,} | {share} |" for name, count, share in rows)]) + "\n"


def pytest_terminal_summary(terminalreporter, exitstatus, config):
    coverage = _coverage()
    terminalreporter.write_line(f"\n{coverage}\nwith dropout: {_dropout_calls:,}")
    if "TSUGI_COVERAGE" in os.environ:
        describe = ["git", "describe", "--always", "--dirty", "--exclude=*"]
        commit = subprocess.run(describe, cwd=Path(__file__).parent, capture_output=True, text=True).stdout.strip()
        source = f"Written by `tests/peft_suite/run.py --coverage` at commit {commit or 'unknown'} on {processor()}."
        Path(os.environ["TSUGI_COVERAGE"]).write_text(f"{coverage}\n{source}\n")
    for line in _shortfalls(config):
        terminalreporter.write_line(f"too few {line}", red=True)
