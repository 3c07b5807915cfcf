"""Find the base model that an adapter or a checkpoint was trained on, although it has moved or its name was reused."""

import json
import os
from pathlib import Path
from typing import NamedTuple

from ...base_record import RECORD, BaseRecord
from ..errors import FinetuneError
from ..folder import base_model_folder
from ..gguf.read.location import OLLAMA, is_gguf_name
from .files import find_file


class Recorded(NamedTuple):
    """An adapter or a checkpoint, with the record of its base."""

    folder: Path
    record: BaseRecord

    def revision_of(self, base: str) -> str:
        """The revision belongs to the recorded name, which a user may have changed in the adapter's config."""
        return self.record.revision if base == self.record.name else ""


def recorded_in(adapter: str) -> Recorded | None:
    """Return None for the adapters of PEFT and of earlier releases, which have no record."""
    if (file := find_file(adapter, RECORD)) is None:
        return None
    try:
        return Recorded(file.parent, BaseRecord.read(file))
    except ValueError as error:
        raise FinetuneError(str(error)) from None


def base_of(adapter: str, config_file: Path) -> str:
    """Return an adapter's base model. A relative path in its config starts at the directory in which it was trained."""
    if not (base := json.loads(config_file.read_bytes()).get("base_model_name_or_path")):
        raise FinetuneError(f"{config_file} names no base model. Pass --base, or set its base_model_name_or_path")
    if os.path.exists(base) or base.startswith(OLLAMA):
        return base

    trained_at = base_model_folder(adapter) or ""
    places = [Path(trained_at)] if trained_at.endswith(Path(base).name) else []
    # These are guesses, which only a record can confirm.
    if (recorded := recorded_in(adapter)) and not recorded.revision_of(base):
        relative = Path(base).name if os.path.isabs(base) else base
        places += [folder / relative for folder in Path(adapter).resolve().parents]
    return next((str(place) for place in places if _is_model(place)), base)


def _is_model(path: Path) -> bool:
    return os.path.isfile(path / "config.json") or (os.path.exists(path) and is_gguf_name(str(path)))
