"""``tsugi-kpool pull``: write an elastic run's global adapter as a PEFT checkpoint."""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import json
from pathlib import Path

from ..runlog.export import FILES, write_adapter
from ..runlog.ledger import Ledger
from ..runlog.log import Index, RunLog, Superseded
from ..runlog.status import newest_entry
from .common import CommandError
from .elastic import StoredRuns, note, open_runs

#: Records the origin of the files in a folder, so that a later pull of the same run may replace them.
ORIGIN = "elastic_run.json"
_ATTEMPTS = 5  # a live run may compact its log during a read


def main(options: argparse.Namespace) -> int:
    folder = options.into
    if folder.exists() and not folder.is_dir():
        raise CommandError(f"--into {folder} is a file; pass a folder")
    origin = None if options.overwrite else _origin_of(folder)
    with open_runs(options.address, options.key_file) as runs:
        log = _load(runs, runs.find(options.run), options.version)
    ledger = log.state.ledger
    if origin is not None and not ledger.is_related(origin):
        raise CommandError(
            f"--into {folder} holds run {origin.id}, not {ledger.id}. Pass another folder or --overwrite"
        )
    missing = write_adapter(log.description, log.state.weights, folder)
    facts = {"run": ledger.id, "ancestors": ledger.ancestors, "version": ledger.version, "steps": ledger.steps}
    (folder / ORIGIN).write_text(json.dumps(facts | {"sha256": _digests(folder)}, indent=2), encoding="utf-8")
    print(f"Wrote version {ledger.version} (step {ledger.steps:,}) of run {ledger.id} to {folder}.")
    if not ledger.steps and (others := [each for each in runs.numbers if each != ledger.id]):
        note(f"this run has taken no steps. --run selects another: {', '.join(others)}")
    elif ledger.status == "training" and options.version is None:
        note("the run has not finished")
    if log.state.is_damaged:
        note("the adapter lacks the deltas in the invalid objects above")
    if not (folder / "adapter_config.json").exists():
        note("the run does not train one PEFT adapter; load parameters.safetensors with load_state_dict(strict=False)")
    elif (folder / "parameters.safetensors").exists():
        note("trained parameters that PEFT does not save are in parameters.safetensors")
    if missing:
        shown = ", ".join(missing[:3]) + (f" and {len(missing) - 3} more" if len(missing) > 3 else "")
        raise CommandError(
            f"the checkpoint is incomplete, because a run stores only trained parameters. It lacks {shown}. Copy them from a "
            "worker's save_pretrained"
        )
    return 0


def _load(runs: StoredRuns, run_id: str, version: int | None) -> RunLog:
    objects = runs.objects
    for _ in range(_ATTEMPTS):
        index = Index.read(objects)
        if not (snapshots := index.snapshots.get(run_id)):
            break
        horizon, newest = snapshots[-2:][0], max(newest_entry(objects, run_id), snapshots[-1])
        if version is not None and version not in snapshots and not horizon <= version <= newest:
            known = [
                *(each for each in snapshots if each < horizon),
                f"{horizon} to {newest}" if horizon < newest else newest,
            ]
            raise CommandError(f"--version is {version}, but run {run_id} has only {', '.join(map(str, known))}")
        with contextlib.suppress(Superseded):
            log = RunLog.open(objects, index, runs.numbers[run_id], version)
            if log is not None and version in (None, log.state.ledger.version):
                return log
    raise CommandError(f"run {run_id} at {objects.store} changed while it was being read. Try again")


def _origin_of(folder: Path) -> Ledger | None:
    """Return the run that ``folder`` was pulled from, or None if it is empty. Raises CommandError for any other folder."""
    if not folder.exists() or not any(folder.iterdir()):
        return None
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        facts = json.loads((folder / ORIGIN).read_text(encoding="utf-8"))
        if facts["sha256"] == _digests(folder):
            return Ledger(facts["run"], tuple(facts["ancestors"]))
    raise CommandError(f"--into {folder} has files that pull did not write. Pass another folder or --overwrite")


def _digests(folder: Path) -> dict[str, str]:
    return {
        name: hashlib.sha256((folder / name).read_bytes()).hexdigest() for name in FILES if (folder / name).exists()
    }
