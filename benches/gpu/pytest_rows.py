"""A plugin of pytest that records each failure as it comes, and the counts of all tests at the end."""

import os
from collections import Counter

import pytest

from benches.gpu.results import record
from tsugi_kpool.cli.bench.anonymous import anonymous

_outcomes: Counter[str] = Counter()


def _is_worker() -> bool:
    """pytest-xdist passes its workers' reports on to the main process."""
    return "PYTEST_XDIST_WORKER" in os.environ


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if _is_worker() or (report.passed and report.when != "call"):
        return
    _outcomes[report.outcome] += 1
    if report.failed:
        errors = [line for line in report.longreprtext.splitlines() if line.startswith("E ")]
        record(test=report.nodeid, failure=anonymous((errors or [report.longreprtext])[0].lstrip("E "))[:300])


def pytest_sessionfinish() -> None:
    if not _is_worker():
        record(**{outcome: _outcomes[outcome] for outcome in ("passed", "failed", "skipped")})
