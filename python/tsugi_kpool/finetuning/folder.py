"""The output folder: which run it belongs to, and the checkpoint from which that run resumes."""

from __future__ import annotations

import contextlib
import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from filelock import FileLock, Timeout

from ..common import CommandError

_SETTINGS, _RUN = "train_settings.json", "elastic_run.json"


def checkpoints_in(out: Path) -> Path:
    return out / "checkpoints"


@contextlib.contextmanager
def claim(out: Path, settings: dict[str, Any], overwrite: bool) -> Iterator[None]:
    """Lock the folder for a run with these settings. Refuse it if it holds anything of another run."""
    if out.exists() and not out.is_dir():
        raise CommandError(f"--out {out} is a file, expected a folder")
    out.mkdir(parents=True, exist_ok=True)
    try:
        lock = FileLock(out / ".lock").acquire(timeout=0)
    except Timeout:
        raise CommandError(f"--out {out} is in use by another process. Give each worker its own folder") from None
    with lock:
        if not overwrite and (conflict := _conflict(out, settings)):
            raise CommandError(f"--out {out} {conflict}. Choose another folder, or pass --overwrite to start again")
        if overwrite and checkpoints_in(out).exists():
            for checkpoint in checkpoints_in(out).glob("checkpoint-*"):
                shutil.rmtree(checkpoint)
            (checkpoints_in(out) / _RUN).unlink(missing_ok=True)
        if not _has_run(out):
            (out / _SETTINGS).write_text(json.dumps(settings, indent=2) + "\n", encoding="utf-8")
        yield


def _has_run(out: Path) -> bool:
    return bool(last_checkpoint(out)[1] or noted_run(out, 0))


def _conflict(out: Path, settings: dict[str, Any]) -> str | None:
    if not _has_run(out):
        has_model = (out / "adapter_config.json").exists() or (out / "config.json").exists()
        return "already holds an adapter or a model" if has_model else None
    stored = _read_json(out / _SETTINGS)
    for name, value in settings.items():
        if stored.get(name) != value:
            change = "other data" if name == "data" else f"{name} {stored.get(name)}, not {value}"
            return f"holds a run with {change}"
    return None


def last_checkpoint(out: Path) -> tuple[Path | None, int]:
    """Return the newest complete checkpoint and its step. ``Trainer`` writes its state file last."""
    files = checkpoints_in(out).glob("checkpoint-*/trainer_state.json")
    steps = {file.parent: step for file in files if (step := _read_json(file).get("global_step"))}
    return max(steps.items(), key=lambda item: item[1], default=(None, 0))


def note_run(out: Path, run_id: str, steps: int) -> None:
    """Record the elastic run that this worker has joined, because it may be killed before its first checkpoint."""
    checkpoints_in(out).mkdir(parents=True, exist_ok=True)
    (checkpoints_in(out) / _RUN).write_text(json.dumps({"id": run_id, "steps": steps}) + "\n", encoding="utf-8")


def noted_run(out: Path, steps: int) -> str | None:
    """Return the id of the recorded run, if it was planned with at least this many steps."""
    noted = _read_json(checkpoints_in(out) / _RUN)
    return noted.get("id") if noted.get("steps", -1) >= steps else None


def _read_json(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_bytes()))
    except (OSError, ValueError, TypeError):
        return {}
