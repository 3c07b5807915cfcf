"""Keeps one run in the output folders of a job, whose machines may share a folder or have one each.

The lowest rank that sees a folder is its *owner*. It locks the folder, and receives the checkpoints that it lacks.
"""

import contextlib
import hashlib
import secrets
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple, NoReturn

from peft.utils import SAFETENSORS_WEIGHTS_NAME
from transformers.trainer import TRAINER_STATE_NAME

from ...comm.errors import format_ranks
from ...comm.job import all_ranks
from ...util.texts import other_setting
from .. import folder
from ..console import Console
from ..disk import write_whole
from ..errors import FinetuneError
from .recovery import clear_unusable, describe_damage, obstacle_to_resuming


class _Contents(NamedTuple):
    """What the folder of one owner holds."""

    step: int
    settings: dict[str, object]
    #: A hash for each file or checkpoint that a resumed run needs, by its path in the folder. Empty without a run.
    parts: dict[str, str]
    #: Whether it has a finished adapter that this job would replace.
    has_result: bool
    wants_run: bool


class OutputFolders:
    """All ranks must create it, and call :meth:`claim` and :meth:`share_run`, together."""

    def __init__(self, out: Path, saves_on_each_node: bool):
        self._out = out
        self._ranks = all_ranks()
        self._owners = self._find_owners() if self._ranks.size > 1 else [0]
        self.is_owner = self._owners[self._ranks.rank] == self._ranks.rank
        self.saves_results = self._ranks.rank == 0 or (saves_on_each_node and self.is_owner)

    def _find_owners(self) -> list[int]:
        """Each rank leaves a file, and looks for those of the others. Paths and host names would not tell."""
        what = "find the shared folders"
        folder.create(self._out)
        marker = self._out / f".rank-{secrets.token_hex(8)}"
        marker.touch()
        try:
            names = self._ranks.gather_objects(what, marker.name)
            owner = next(rank for rank, name in enumerate(names) if (self._out / name).exists())
            return self._ranks.gather_objects(what, owner)
        finally:
            marker.unlink()

    def first_of(self, ranks: Sequence[int]) -> int | None:
        """Return the first of these ranks that shares this rank's folder."""
        return next((rank for rank in ranks if self._owners[rank] == self._owners[self._ranks.rank]), None)

    def locked(self) -> contextlib.AbstractContextManager[None]:
        return folder.locked(self._out) if self.is_owner else contextlib.nullcontext()

    @contextlib.contextmanager
    def claim(self, settings: dict[str, object], steps: int, overwrite: bool) -> Iterator[None]:
        """Lock the folders for a run with these settings. Refuse them if they hold another run, or a damaged one."""
        what = "check the output folder"
        with self.locked():
            # Machines may have the model at different paths, and may get other ranks when they resume.
            of_ranks = self._ranks.gather_objects(what, settings)
            conflicts = [folder.conflict(self._out, each) for each in of_ranks if self.saves_results and not overwrite]
            own = conflicts[0] if conflicts and all(conflicts) else None
            for rank, conflict in enumerate(self._ranks.gather_objects(what, own)):
                if conflict:
                    self._refuse(rank, conflict)

            if self.is_owner:
                if overwrite:
                    folder.delete_run(self._out)
                folder.record(self._out, of_ranks[0])
            self._check_checkpoints(steps)
            yield

    def _check_checkpoints(self, steps: int) -> None:
        own = obstacle_to_resuming(self._out, steps) if self.is_owner else None
        for rank, obstacle in enumerate(self._ranks.gather_objects("check the checkpoints", own)):
            if obstacle:
                raise FinetuneError(f"{self._name_of(rank)} cannot be resumed, because {obstacle}")

    def clear_unusable(self, console: Console) -> None:
        """Clear away what a kill or a bad copy has left. No rank may write to the folder until all have called it."""
        if self.is_owner:
            clear_unusable(self._out, console)

    def share_run(self, console: Console, is_wanted: bool = True) -> None:
        """Copy the newest checkpoint of any folder to those that lack it, if their owners want it."""
        self._ranks.barrier("complete the checkpoint")
        if len(set(self._owners)) == 1:
            return

        own = self._contents(is_wanted) if self.is_owner else None
        found = {rank: each for rank, each in enumerate(self._ranks.gather_objects("find the checkpoint", own)) if each}
        source = max(found, key=lambda rank: (found[rank].step, len(found[rank].parts)))
        newest = found[source]

        for rank, contents in found.items():
            if newest.parts and _has_other_run(contents, newest):
                self._refuse(rank, f"holds a different run from that of rank {source}")

        for name, digest in newest.parts.items():
            receivers = [rank for rank, each in found.items() if each.wants_run and each.parts.get(name) != digest]
            if receivers:
                self._copy(name, source, receivers, console)
        self._ranks.barrier("store the checkpoint")

    def delete_copies(self) -> None:
        """Once rank 0 has the finished run, delete it elsewhere, so that removing that one folder removes the run."""
        if self.is_owner and not self.saves_results and not folder.has_model(self._out):
            folder.delete_run(self._out)

    def _contents(self, wants_run: bool) -> _Contents:
        out = self._out
        settings = folder.settings_in(out)
        is_failed = settings.pop("failed", False)
        settings.pop("model folder", None)

        parts = {}
        if folder.has_run(out) and settings:
            parts[folder.SETTINGS] = "present"
        if run_id := folder.noted_run(out)[0]:
            parts[f"checkpoints/{folder.RUN}"] = run_id
        for checkpoint in _needed_checkpoints(out):
            weights = (checkpoint / SAFETENSORS_WEIGHTS_NAME).read_bytes()
            parts[f"checkpoints/{checkpoint.name}"] = hashlib.sha256(weights).hexdigest()

        has_result = self.saves_results and folder.has_model(out) and not is_failed
        return _Contents(folder.last_checkpoint(out)[1], settings, parts, has_result, wants_run)

    def _copy(self, name: str, source: int, receivers: list[int], console: Console) -> None:
        """Copy a file or a checkpoint, which is incomplete until its state file has arrived."""
        what, ranks, path = "copy the checkpoint", self._ranks, self._out / name
        is_checkpoint = path.name.startswith("checkpoint-")
        if is_checkpoint:
            console.say("copying", f"{path.name} from rank {source} to {format_ranks(receivers)}")
            own = sorted(path.glob("[!.]*.*"), key=lambda file: file.name == TRAINER_STATE_NAME)
            files = [path / each for each in ranks.broadcast_object(what, [file.name for file in own], source)]
        else:
            files = [path]

        if is_checkpoint and ranks.rank in receivers:
            _prepare_to_receive(path, source, console)
        for file in files:
            with ranks.patiently():
                data = ranks.broadcast_object(what, file.read_bytes() if ranks.rank == source else None, source)
            if ranks.rank in receivers:
                write_whole(file, data)

    def _refuse(self, rank: int, conflict: str) -> NoReturn:
        raise FinetuneError(
            f"{self._name_of(rank)} {conflict}. Choose another folder, or pass --overwrite to start again"
        )

    def _name_of(self, rank: int) -> str:
        whose = f" of rank {rank}" if len(set(self._owners)) > 1 else ""
        return f"--out {self._out}{whose}"


def _needed_checkpoints(out: Path) -> list[Path]:
    """Return the best checkpoint, if its adapter is whole, and the newest."""
    newest, _ = folder.last_checkpoint(out)
    if newest is None:
        return []

    best = folder.best_checkpoint(out)
    if best is None or best == newest or folder.damaged_files(best, folder.ADAPTER_FILES):
        return [newest]
    return [best, newest]


def _prepare_to_receive(checkpoint: Path, source: int, console: Console) -> None:
    """Delete its state file and its damaged files. The files of this machine's ranks stay, as the source lacks them."""
    damage = folder.damaged_files(checkpoint)
    if damage and not folder.is_unfinished(checkpoint):
        console.warn(f"{describe_damage(checkpoint, damage)}, so that of rank {source} is used")

    for name in (TRAINER_STATE_NAME, *damage):
        (checkpoint / name).unlink(missing_ok=True)


def _has_other_run(contents: _Contents, newest: _Contents) -> bool:
    is_occupied = contents.has_result or folder.SETTINGS in contents.parts
    return is_occupied and contents.parts != newest.parts and bool(other_setting(contents.settings, newest.settings))
