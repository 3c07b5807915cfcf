"""Writes a run's weights as a PEFT checkpoint, without a model."""

import contextlib
import hashlib
import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import cast

import torch
from safetensors.torch import save_file
from torch import Tensor

from ..base_record import PLAIN_STARTS, RECORD, BaseRecord
from ..comm.base_model import BaseModel
from ..comm.errors import SyncError
from ..util import system
from .calibration import calibration_of
from .experiment import Experiment
from .ledger import Ledger
from .log import RunLog
from .objects import Head

#: The files that :func:`write_adapter` creates or removes.
FILES = "adapter_model.safetensors", "adapter_config.json", "parameters.safetensors"
#: The files that a run of ``train`` stores. A name from the run is never used as a path.
SETTINGS = "chat_settings.json", "chat_template.jinja", "generation_config.json", "labels.json"
#: Records the origin of the files in a folder, so that a later pull of the same run may replace them.
ORIGIN = "elastic_run.json"


def pull(log: RunLog, folder: Path, overwrite: bool) -> None:
    """Write the state of ``log`` into a folder that holds nothing else."""
    if folder.exists() and not folder.is_dir():
        raise ValueError(f"--into {folder} is a file; pass a folder")
    ledger, origin = log.state.ledger, None if overwrite else _origin_of(folder)
    if origin is not None and not ledger.is_related(origin):
        raise ValueError(f"--into {folder} holds run {origin.id}, not {ledger.id}. Pass another folder or --overwrite")
    calibration = calibration_of(log)
    missing = write_adapter(log.description, log.state.weights, folder, calibration.divisors)
    stored = calibration.files or log.description.get("files") or {}
    digests = _digests(folder, _write_settings(log, stored, folder))
    if RECORD in stored:  # that of `train` has longer samples, and the revision
        (folder / RECORD).write_text(stored[RECORD], encoding="utf-8", newline="")
    facts = {"run": ledger.id, "ancestors": ledger.ancestors, "version": ledger.version, "steps": ledger.steps}
    (folder / ORIGIN).write_text(json.dumps(facts | {"sha256": digests}, indent=2), encoding="utf-8")
    if log.state.is_damaged:
        log.objects.warn("the adapter lacks the deltas in the invalid objects above")
    if not (folder / "adapter_config.json").exists():
        log.objects.warn(
            "the run does not train one PEFT adapter; load parameters.safetensors with load_state_dict(strict=False)"
        )
    elif (folder / "parameters.safetensors").exists():
        log.objects.warn("trained parameters that PEFT does not save are in parameters.safetensors")
    if missing:
        shown = ", ".join(missing[:3]) + (f" and {len(missing) - 3} more" if len(missing) > 3 else "")
        raise SyncError(
            f"the checkpoint is incomplete, because a run stores only trained parameters. It lacks {shown}. Copy them from a "
            "worker's save_pretrained"
        )


def _origin_of(folder: Path) -> Ledger | None:
    """Return the run that ``folder`` was pulled from, or None if it is empty. Raises ValueError for any other folder."""
    if not folder.exists() or not any(folder.iterdir()):
        return None
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        facts = json.loads((folder / ORIGIN).read_text(encoding="utf-8"))
        if facts["sha256"] == _digests(folder, [name for name in SETTINGS if name in facts["sha256"]]):
            return Ledger(facts["run"], tuple(facts["ancestors"]))
    raise ValueError(f"--into {folder} has files that pull did not write. Pass another folder or --overwrite")


def _write_settings(log: RunLog, stored: Mapping[str, str], folder: Path) -> list[str]:
    """Write the system prompt, chat template, stop tokens and labels of ``train``, and return the files' names."""
    if not stored:
        experiment = Experiment.stored_in(log.description, if_binding=True)
        if experiment is not None and "--lora-r" in experiment.settings:
            log.objects.warn(
                "an earlier release began this run, so it holds no system prompt, chat template or stop tokens. Copy "
                f"those of {', '.join(SETTINGS)} that a worker's folder has"
            )
        return []

    for name in SETTINGS:
        if name in stored:
            (folder / name).write_text(stored[name], encoding="utf-8", newline="")
        else:
            (folder / name).unlink(missing_ok=True)
    return [name for name in SETTINGS if name in stored]


def _digests(folder: Path, settings: Sequence[str]) -> dict[str, str]:
    files = (folder / name for name in (*FILES, *settings))
    return {file.name: hashlib.sha256(file.read_bytes()).hexdigest() for file in files if file.exists()}


def write_adapter(
    description: Head, weights: Sequence[Tensor], folder: Path, divisors: Mapping[str, float] | None = None
) -> list[str]:
    """Write ``weights``, and return the keys of a full checkpoint that the run does not have, such as frozen buffers.

    If the run does not train one adapter of a PEFT model, the tensors are written to ``parameters.safetensors`` instead.
    """
    shapes = dict(map(tuple, description["names"]))
    values = torch.cat([each.cpu() for each in weights]).split([math.prod(shape) for _, shape in description["names"]])
    tensors = {name: each.view(shapes[name]) for (name, _), each in zip(description["names"], values)}
    folder.mkdir(parents=True, exist_ok=True)
    keys = {} if description["peft"] is None else description["peft"]["keys"]
    adapter, config, parameters = (folder / name for name in FILES)
    (folder / RECORD).unlink(missing_ok=True)
    if keys:
        saved = {key: tensors[name].clone() for key, name in keys.items() if name in tensors}
        for key in saved:
            saved[key] /= (divisors or {}).get(key, 1)
        _save(saved, adapter)
        config.write_text(json.dumps(description["peft"]["config"], indent=2, sort_keys=True), encoding="utf-8")
        if description["peft"]["config"].get("init_lora_weights", True) in PLAIN_STARTS:
            BaseRecord.of_description(cast(BaseModel, description)).write(folder)
    else:
        adapter.unlink(missing_ok=True)
        config.unlink(missing_ok=True)
    if others := {name: tensors[name].clone() for name in tensors.keys() - keys.values()}:
        _save(others, parameters)
    else:
        parameters.unlink(missing_ok=True)
    return [key for key, name in keys.items() if name not in tensors]


def _save(tensors: dict[str, Tensor], file: Path) -> None:
    partial = file.with_name(f".{file.name}.partial")
    save_file(tensors, partial, metadata={"format": "pt"})
    system.replace(partial, file)
