"""Runs commands side by side until a deadline. Each has a process of its own, so a crash or a hang ends only that."""

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from benches.gpu import results
from tsugi_kpool.cli.bench.anonymous import anonymous

_POLL_S = 0.2


@dataclass(frozen=True)
class Job:
    name: str
    command: Sequence[str]
    environment: Mapping[str, str] = field(default_factory=dict)

    def with_variables(self, **variables: str) -> "Job":
        return Job(self.name, self.command, {**self.environment, **variables})

    def with_folder(self, variable: str, folder: Path) -> "Job":
        """Put a folder first on a search path."""
        others = self.environment.get(variable) or os.environ.get(variable)
        return self.with_variables(**{variable: f"{folder}{os.pathsep}{others}" if others else str(folder)})


@dataclass(frozen=True)
class _Running:
    job: Job
    process: subprocess.Popen[bytes]
    start: float


@dataclass(frozen=True)
class Runner:
    """Adds a row to the results for each job that ends. A job's output goes to a file in ``logs``."""

    results: Path
    logs: Path
    #: The working directory of the jobs.
    folder: Path
    #: The time of ``time.monotonic`` at which all jobs are ended.
    deadline: float

    def run(self, jobs: Sequence[Job], at_once: int, on_progress: Callable[[], None]) -> None:
        waiting = list(jobs)
        running: list[_Running] = []
        try:
            while (waiting or running) and time.monotonic() < self.deadline:
                while waiting and len(running) < at_once:
                    running += self._start(waiting.pop(0))
                time.sleep(_POLL_S)

                for each in [each for each in running if each.process.poll() is not None]:
                    running.remove(each)
                    self._finish(each, self._failure_of(each))
                on_progress()
        finally:
            for each in running:
                self._finish(each, "it did not end within the stage's time limit")

        for job in waiting:
            results.append(self.results, {"job": job.name, "failure": "the stage's time limit was reached before it"})
        on_progress()

    def _log_of(self, job: Job) -> Path:
        return self.logs / f"{self.results.stem}-{job.name.replace(' ', '-')}.log"

    def _start(self, job: Job) -> list[_Running]:
        environment = {**os.environ, results.FILE_VARIABLE: str(self.results), **job.environment}
        with self._log_of(job).open("wb") as log:
            try:
                process = subprocess.Popen(
                    job.command,
                    cwd=self.folder,
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )
            except FileNotFoundError:
                results.append(self.results, {"job": job.name, "failure": f"{job.command[0]} is not on the PATH"})
                return []
        return [_Running(job, process, time.monotonic())]

    def _failure_of(self, ended: _Running) -> str | None:
        status = ended.process.returncode
        if status == 0:
            return None
        lines = self._log_of(ended.job).read_text(errors="replace").strip().splitlines() or ["no output"]
        return f"exit status {status}: {anonymous(lines[-1])}"

    def _finish(self, ended: _Running, failure: str | None) -> None:
        """Also end the processes that the job has started, which would disturb later timings."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(ended.process.pid, signal.SIGKILL)
        ended.process.wait()

        row = {"job": ended.job.name, "seconds": round(time.monotonic() - ended.start)}
        results.append(self.results, row | {"failure": failure} if failure else row)
