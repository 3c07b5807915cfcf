"""Schema, validation and file I/O for a pool's state.

A state is a dict of numbers, strings, lists and tensors. It includes a version and a checksum of its content, so it can
be verified however it was stored. checkpoint.py checks whether a state matches a pool.
"""

import contextlib
import errno
import hashlib
import io
import os
import pickle
import re
import struct
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from ..ops.statistics import LENGTH
from ..util import system
from ..util.warn import warn_user

#: Current state version. Version 1 had no checksum, and stored the version only in the aggregator's state.
VERSION = 2

Path_ = str | os.PathLike
State = dict[str, Any]

CORRUPTED = "the state is corrupted or was modified, so nothing was loaded: use an earlier checkpoint"
OTHER_POOL = "nothing was loaded: load it into a pool with the same configuration as the saved one"


Kinds = dict[str, tuple[type, ...]]
_NONE, _ROW = type(None), (list, tuple)

#: Allowed types of each adapter field.
_ADAPTER: Kinds = {
    "numel": (int,),
    "sum": (Tensor, _NONE),
    "stats": (Tensor,),
    "loss": (Tensor,),
    "anchor": (Tensor, _NONE),
    "flight": (dict, _NONE),
    "held": (int,),
    "first_step": (int,),
    "bound": (int,),
    "planned": (int,),
    "wanted": (int,),
    "trend": (*_ROW, _NONE),
    "highest_lr": (float,),
    "agreed": (*_ROW, _NONE),
    "drift_ms": (float, _NONE),
    "lr_factor": (float,),
    "landed": (*_ROW, _NONE),
    "nothing_finite": (bool,),
    "came_to_nothing": (bool,),
    "rows_without_finite": (*_ROW, _NONE),  # None in older states
    "rest": (*_ROW, _NONE),
    "trained": (*_ROW, _NONE),
}
ADAPTER_FIELDS = tuple(_ADAPTER)
_AGGREGATOR: Kinds = {
    "version": (int,),
    "world_size": (int,),
    "rank": (int,),
    "hold_action": (str,),
    "agreement": (str, _NONE),  # version 1 stored neither agreement nor capacity
    "capacity": (int, _NONE),
    "epoch": (int,),
    "step": (int,),
    "drift_ms": (float, _NONE),
    "agreed_losses": _ROW,
    "pending": (*_ROW, _NONE),
    "adapters": _ROW,
}
_ROUTER: Kinds = {"strategy": (str,), "n": (int,), "k": (int,), "seed": (int,), "losses": _ROW}
#: Defaults for pool fields added during version 2.
LATER_OF_POOL: dict[str, Any] = {"weights": None, "chosen": None, "wire_dtype": None}
#: Defaults for adapter fields added since version 1.
LATER = {
    "flight": None,
    "nothing_finite": False,
    "came_to_nothing": False,
    "rows_without_finite": None,
    "rest": None,
    "highest_lr": 0.0,
    "trained": None,
}


def without_buffers(mode: str, sizes: list[int]) -> dict[str, Any]:
    """Return the fields that the format requires of an engine that holds no gradients, for adapters of these sizes."""
    adapter = {name: None if _NONE in kinds else kinds[0]() for name, kinds in _ADAPTER.items()}
    adapter |= {"stats": torch.zeros(LENGTH).double(), "loss": torch.zeros(2).double(), "lr_factor": 1.0}
    return dict.fromkeys(("capacity", "drift_ms", "pending")) | {
        "version": VERSION,
        "hold_action": mode,
        "agreement": "none",
        "agreed_losses": [None] * len(sizes),
        "adapters": [adapter | {"numel": size, "rows_without_finite": [0]} for size in sizes],
    }


def _shown(value: Any) -> str:
    if isinstance(value, Tensor):
        return f"a tensor of shape {list(value.shape)} and {value.dtype}"
    if isinstance(value, (list, tuple, dict)):
        return f"a {type(value).__name__} of length {len(value)}"
    text = repr(value)
    return text if len(text) <= 60 else f"{text[:57]}..."


def check_extra(value: Any, name: str) -> None:
    """Raise ValueError unless ``value`` is a dict of JSON scalars with string keys."""
    if type(value) is not dict:
        raise ValueError(f"{name} is {_shown(value)}, expected a dict")
    for key, item in value.items():
        if type(key) is not str:
            raise ValueError(f"a key of {name} is {_shown(key)}, expected a str")
        if type(item) not in (int, float, str, bool, _NONE):
            raise ValueError(f"{name}[{key!r}] is {_shown(item)}, expected a number, a string, True, False or None")


def _check_fields(value: Any, kinds: Kinds, name: str) -> None:
    """Raise ValueError if ``value`` has missing, unknown or mistyped fields, or a non-finite tensor."""
    if not isinstance(value, dict):
        raise ValueError(f"{name} is {_shown(value)}, expected a dict")
    for key in {**kinds, **value}:
        if key not in value or key not in kinds:
            raise ValueError(f"{name}.{key} is {'missing' if key in kinds else 'unknown to this version'}")
        item = value[key]
        if type(item) not in kinds[key] or (isinstance(item, Tensor) and not bool(torch.isfinite(item).all())):
            raise ValueError(f"{name}.{key} is {_shown(item)}, which is invalid")


def _check_aggregator_fields(state: Any) -> None:
    """Validate an aggregator state that has no checksum against the schema."""
    _check_fields(state, _AGGREGATOR, "aggregator")
    for i, entry in enumerate(state["adapters"]):
        _check_fields(entry, _ADAPTER, f"adapters[{i}]")
        for key, length in {"sum": entry["numel"], "anchor": entry["numel"], "stats": LENGTH, "loss": 2}.items():
            if entry[key] is not None and entry[key].shape != (length,):
                raise ValueError(f"adapters[{i}].{key} is {_shown(entry[key])}, expected {length} elements")


def checksum(state: dict[str, Any]) -> str:
    """Hash everything in ``state`` except its ``checksum`` field."""
    digest = hashlib.blake2b(digest_size=16)
    _feed(digest, {key: value for key, value in state.items() if key != "checksum"})
    return digest.hexdigest()


def _feed(digest: Any, value: Any) -> None:
    """Hash ``value`` with type and length prefixes, so that the encoding is unambiguous. Tuples hash as lists."""
    if isinstance(value, dict):
        digest.update(b"d%d:" % len(value))
        for key in sorted(value):
            _feed(digest, key)
            _feed(digest, value[key])
    elif isinstance(value, (list, tuple)):
        digest.update(b"l%d:" % len(value))
        for item in value:
            _feed(digest, item)
    elif isinstance(value, Tensor):
        digest.update(f"t{value.dtype}{list(value.shape)}:".encode())
        digest.update(value.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy())
    elif type(value) is float:
        digest.update(b"f" + struct.pack("<d", value))
    else:
        text = repr(value).encode()
        digest.update(f"{type(value).__name__}{len(text)}:".encode() + text)


def _check_version(state: Any, name: str) -> None:
    version = state.get("version") if isinstance(state, dict) else None
    if type(version) is int and version > VERSION:
        raise ValueError(
            f"{name}version is {version}, but this tsugi-kpool supports versions up to {VERSION}: upgrade tsugi-kpool. "
            "Nothing was loaded"
        )


def _upgrade_v1(state: dict[str, Any]) -> dict[str, Any]:
    """Upgrade a version 1 pool state, using placeholders for fields that it did not store."""
    aggregator = _upgraded(state["aggregator"])
    _check_aggregator_fields(aggregator)
    _check_fields(state["router"], _ROUTER, "router")
    unknown: dict[str, Any] = {"checksum": None, "parameters": None, "counts": None, "telemetry": None, "extra": {}}
    # If interrupted during a collective, version 1 advanced only the aggregator's step.
    if state["step"] not in (aggregator["step"], aggregator["step"] + 1):
        raise ValueError(f"step is {_shown(state['step'])}, but aggregator.step is {aggregator['step']}")
    now = {"version": VERSION, "aggregator": aggregator, "step": aggregator["step"] + 1, "wire_dtype": "float32"}
    return {**unknown, **LATER_OF_POOL, **state, **now, "active": list(state["active"])}


def _upgraded(state: dict[str, Any]) -> dict[str, Any]:
    """Add the fields that are missing from an older aggregator state."""
    if state.get("version") == 1:
        state = {"agreement": None, "capacity": None, **state, "version": VERSION}
    adapters = state.get("adapters")
    if isinstance(adapters, (list, tuple)):
        adapters = [{**LATER, **entry} if isinstance(entry, dict) else entry for entry in adapters]
        state = {**state, "adapters": adapters}
    return state


def checked(state: Any, source: str = "state") -> dict[str, Any]:
    """Validate a ``Pool.state_dict()`` and upgrade it to the current version. ``source`` names it in errors.

    Raises:
        ValueError: If it is not a pool state, is corrupted, or comes from a newer version.
    """
    if not isinstance(state, dict):
        raise ValueError(f"{source} is {_shown(state)}, expected the result of pool.state_dict()")
    if not {"aggregator", "router"} <= state.keys() and "version" not in state:
        raise ValueError(f"{source} is not a pool state: expected the keys 'aggregator' and 'router'")
    _check_version(state, f"{source}: ")
    _check_version(state.get("aggregator"), f"{source}: aggregator.")
    try:
        if not {"version", "checksum"} & state.keys():
            return _upgrade_v1(state)
        if (stored := state.get("checksum")) != (found := checksum(state)):
            raise ValueError(f"checksum is {_shown(stored)}, but the content hashes to {found!r}")
    except Exception as error:  # arbitrary values can raise any exception
        raise ValueError(f"{source}: {str(error) or type(error).__name__}: {CORRUPTED}") from None
    return {**LATER_OF_POOL, **state, "aggregator": _upgraded(state["aggregator"])}


def checked_aggregator(state: Any) -> dict[str, Any]:
    """Validate and upgrade an ``Aggregator.state_dict()``, which has no checksum."""
    if not isinstance(state, dict):
        raise ValueError(f"state is {_shown(state)}, expected the result of Aggregator.state_dict()")
    _check_version(state, "state: ")
    try:
        state = _upgraded(state)
        _check_aggregator_fields(state)
    except Exception as error:
        raise ValueError(f"state: {str(error) or type(error).__name__}: {CORRUPTED}") from None
    return state


def parts(state: Any) -> list[Any]:
    """Return a list of per-rank states from one state, a list, or the result of ``state_dict(all_ranks=True)``."""
    if isinstance(state, dict) and "ranks" in state:
        _check_version(state, "state: ")
        state = state["ranks"]
    if isinstance(state, dict) and isinstance(state.get("aggregator"), (list, tuple)):
        # Version 1 accepted one rank's state holding a list of all ranks' aggregator states.
        state = [{**state, "aggregator": each} for each in state["aggregator"]]
        state = [{**each, "checksum": checksum(each)} if "version" in each else each for each in state]
    if isinstance(state, (list, tuple)):
        if not state:
            raise ValueError("state is an empty list, expected one state per rank")
        return list(state)
    return [state]


def warn_of_repeated_steps(leading: int, common: int) -> None:
    """Say that a run resumes after ``common`` steps, although a rank had taken ``leading``."""
    warn_user(
        f"the state was saved after a rank had taken {leading} steps, but has only {common} steps of every rank. "
        f"Training resumes at step {common}, so that no batch is skipped. Take the data position from current_step"
    )


def check_same_step(steps: Mapping[int, int]) -> None:
    """Raise ValueError unless all ranks are at the same step. ``steps`` maps each rank to its next step."""
    if len(set(steps.values())) > 1:
        each = ", ".join(f"rank {rank} is at step {step}" for rank, step in steps.items())
        raise ValueError(
            f"the ranks' states differ in step: {each}. Nothing was loaded: use an earlier checkpoint in which all "
            "ranks are at the same step"
        )


def file_of(path: Path_, rank: int, world_size: int) -> Path:
    """Return a rank's state file: a fixed name if ``path`` is a directory, else ``path`` with any rank suffix."""
    folder = os.fspath(path).endswith(os.sep)
    path = Path(path)
    is_file = path.suffix or path.exists() or any(path.parent.glob(f"{path.name}_rank[0-9]*"))
    if folder or path.is_dir() or not is_file:
        return path / f"kpool_state_rank{rank}.pt"
    return path if world_size == 1 else path.with_name(f"{path.stem}_rank{rank}{path.suffix}")


def backup_path(path: Path) -> Path:
    """Return the path of the previous state, which is kept in case the model for the new one was never saved."""
    return path.with_name(f".{path.name}.before")


def write(state: dict[str, Any], path: Path, *, keep: bool = True) -> None:
    """Write ``state`` atomically. With ``keep``, move the old file to :func:`backup_path`; otherwise leave that backup.

    Raises:
        OSError: If writing fails. The existing file is unchanged.
    """
    buffer = io.BytesIO()
    torch.save(state, buffer)
    partial, before = path.with_name(f".{path.name}.partial"), backup_path(path)
    replaced = False
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        replaced = keep and path.exists()
        if replaced:  # delete the backup first, so that at most two copies are on disk
            before.unlink(missing_ok=True)
        with partial.open("wb") as file:
            file.write(buffer.getbuffer())
            file.flush()
            os.fsync(file.fileno())
        if replaced:
            try:
                os.link(path, before)
            except OSError:  # the file system has no hard links
                os.replace(path, before)
        system.replace(partial, path)
    except BaseException as error:
        with contextlib.suppress(OSError):  # it may not exist
            partial.unlink()
        with contextlib.suppress(OSError):
            if replaced and not path.exists():
                os.replace(before, path)
            elif replaced and path.samefile(before):
                before.unlink()
        if isinstance(error, OSError):
            reason = error.strerror or str(error)
            text = f"the pool's state could not be written to {path} ({reason}); any existing file is unchanged"
            raise OSError(error.errno or errno.EIO, text) from error
        raise
    with contextlib.suppress(OSError):  # persist the rename, if the file system can fsync a directory
        system.sync_folder(path.parent)


def read(path: Path_) -> dict[str, Any]:
    """Load and validate a state file without executing code from it.

    Raises:
        OSError: If the file cannot be read.
        ValueError: If it is not a state or is corrupted. The message names the file and the field.
    """
    path = Path(path)
    data = _bytes(path)
    if not data:
        raise ValueError(f"{path} is empty: {CORRUPTED}")
    try:
        held = torch.load(io.BytesIO(data), map_location="cpu", weights_only=True)
    except pickle.UnpicklingError as error:
        if "GLOBAL" in str(error):
            raise ValueError(
                f"{path} is not a pool state: it contains objects that cannot be loaded with weights_only=True"
            ) from error
        raise ValueError(f"{path} is not a valid torch.save file: {CORRUPTED}") from error
    except Exception as error:  # torch.load raises many exception types on invalid input
        first = (str(error).strip().splitlines() or [type(error).__name__])[0][:120]
        what = "is truncated or corrupted" if data[:2] == b"PK" else "is truncated or was not written by pool.save()"
        raise ValueError(f"{path} {what} ({first}): {CORRUPTED}") from error
    if isinstance(held, dict) and held.keys() == {"step", "parameters", "pool"}:  # version 1 KPoolCallback file
        state = checked(held["pool"], str(path))
        extra = {"step": held["step"], "parameters": held["parameters"]}
        check_extra(extra, f"{path}: file")
        return {**state, "extra": extra}
    return checked(held, str(path))


def _bytes(path: Path) -> bytes:
    try:
        if path.exists() and not path.is_file():
            raise OSError(errno.EISDIR if path.is_dir() else errno.EINVAL, "not a file")
        return path.read_bytes()
    except OSError as error:
        text = f"the pool's state could not be read from {path} ({error.strerror or error}); nothing was loaded"
        raise type(error)(error.errno or errno.EIO, text) from error


def read_all(path: Path_ | Iterable[Path_], rank: int, world_size: int) -> list[dict[str, Any]]:
    """Read this rank's state, or all ranks' states if the world size has changed.

    ``path`` is the argument of ``pool.save``, a single file, or all ranks' files in rank order.
    """
    if not isinstance(path, (str, os.PathLike)):
        files = list(path)
        if not files:
            raise ValueError("path is an empty list, expected all ranks' files")
        return [read(file) for file in files]
    own, alone, first = (file_of(path, *each) for each in ((rank, world_size), (0, 1), (0, 2)))
    if alone.exists() and first.exists() and alone != first:
        raise ValueError(
            f"found both a single-process state, {alone}, and a multi-rank state, {first}: delete the older one"
        )
    # The saved world size may differ, but rank 0's file always exists.
    found = next((file for file in (own, alone, first) if file.exists()), own)
    state = read(found)
    saved = state["aggregator"]["world_size"]
    if saved == 1 or Path(path).is_file():
        return [state]
    if saved == world_size:
        return [state if found == own else read(own)]
    return [read(file_of(path, r, saved)) for r in range(saved)]


def read_candidates(path: Path_ | Iterable[Path_], rank: int, world_size: int) -> dict[Path, list[dict[str, Any]]]:
    """Read this rank's recovery candidates after a crash during saving: its state files and their backups.

    ``path`` is as in :func:`read_all`. Raises OSError or ValueError if a file cannot be read.
    """
    seen: dict[Path, list[dict[str, Any]]] = {}
    for number, file in sorted(set(_files(path))):
        if number % world_size != rank:
            continue  # another rank reads it
        states = [read(each) for each in (file, backup_path(file)) if each.exists()]
        if states:
            seen[file] = states
    return seen


def _files(path: Path_ | Iterable[Path_]) -> Iterable[tuple[int, Path]]:
    """Yield (rank, file) for a checkpoint, including files of which only the :func:`backup_path` backup exists."""
    if not isinstance(path, (str, os.PathLike)):
        yield from enumerate(map(Path, path))
        return
    first = file_of(path, 0, 2)
    yield 0, file_of(path, 0, 1)
    start, end = map(re.escape, first.name.rsplit("_rank0", 1))
    for name in os.listdir(first.parent) if first.parent.exists() else ():
        if found := re.fullmatch(rf"({start}_rank(\d+){end})|\.({start}_rank(\d+){end})\.before", name):
            yield int(found[2] or found[4]), first.with_name(found[1] or found[3])
