"""Find a model in Ollama's store, in either of its layouts, or else ask Ollama's server for it."""

import contextlib
import json
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from ..errors import UnsupportedError
from .manifest import DIGEST, Manifest, read_manifest, shown_manifest
from .server import ServerError, UnknownModel, show

#: The folders of names. Since 0.40, Ollama prefers the first, whose entries link to a manifest or to a list of them.
_LAYOUTS = ("manifests-v2", "manifests")
#: The host and the namespace of a name that has none, and what the newer layout calls that host.
_LIBRARY, _NEW_HOST = ("registry.ollama.ai", "library"), "ollama.com"
#: Ollama's service on Linux runs as a user of its own.
_STORES = ("~/.ollama/models", "/usr/share/ollama/.ollama/models", "/var/lib/ollama/models", "/var/lib/ollama")
_PERMISSION = "Ask for read access, which on Linux usually means joining the group ollama"
#: The host, the namespace, the model and the tag.
_Name = tuple[str, ...]


class Entry(NamedTuple):
    #: None for weights that no name has any more.
    manifest: Manifest | None
    #: Several for a split model.
    files: list[Path]


class _Names:
    """The names in all stores, and the folders that may have more but cannot be read."""

    def __init__(self) -> None:
        self.paths: dict[_Name, Path] = {}
        self.unreadable: list[Path] = []
        for store in _stores():
            for layout in _LAYOUTS:
                for path in self._below(store / layout, depth=4):
                    self.paths.setdefault(_normalized(path.parts[-4:]), path)

    def _below(self, folder: Path, depth: int) -> Iterator[Path]:
        try:
            children = sorted(folder.iterdir())
        except (FileNotFoundError, NotADirectoryError):
            return
        except OSError:
            self.unreadable.append(folder)
            return

        for child in children:
            yield from self._below(child, depth - 1) if depth > 1 else [child]


def has(name: str) -> bool:
    """Return whether a store on this machine has the model. The server is not asked."""
    return _parsed(name) in _Names().paths


def find(name: str) -> Entry:
    """``name`` is as ``ollama run`` takes it."""
    wanted, names = _parsed(name), _Names()
    if wanted in names.paths:
        return _read_entry(names.paths[wanted])
    try:
        manifest = shown_manifest(show(name))
    except ServerError as error:
        raise UnsupportedError(_explain_absence(name, names, error)) from None
    except PermissionError as error:
        raise UnsupportedError(f"Ollama keeps it in {error.filename}, which cannot be read. {_PERMISSION}") from error
    _require_access(manifest.weights)
    return Entry(manifest, [manifest.weights])


def find_earlier(name: str, blob: str) -> Entry:
    """Prefer a blob that the name once had. It gets the manifest of a name that has it now, or else of this name."""
    try:
        current = find(name)
    except UnsupportedError:
        if earlier := _with_blob(blob, None):
            return earlier
        raise
    return current if current.files[0].name == blob else _with_blob(blob, current) or current


def _with_blob(blob: str, current: Entry | None) -> Entry | None:
    for path in _Names().paths.values():
        with contextlib.suppress(UnsupportedError):
            if (entry := _read_entry(path)).files[0].name == blob:
                return entry

    folders = [store / "blobs" for store in _stores()]
    if current:  # which the server may have found elsewhere
        folders.append(current.files[0].parent)
    for folder in folders:
        if re.fullmatch(DIGEST, blob) and os.path.isfile(folder / blob):
            return Entry(current.manifest if current else None, [folder / blob])
    return None


def _stores() -> list[Path]:
    chosen = os.environ.get("OLLAMA_MODELS", "").strip("\"' ")
    return [Path(each).expanduser() for each in ([chosen] if chosen else _STORES)]


def _parsed(name: str) -> _Name:
    *folders, last = name.split("/")
    model, _, tag = last.partition(":")
    return _normalized((*_LIBRARY[: max(2 - len(folders), 0)], *folders, model, tag or "latest"))


def _normalized(name: _Name) -> _Name:
    host, *rest = (part.lower() for part in name)
    return (_LIBRARY[0] if host == _NEW_HOST else host, *rest)


def _short_name(path: Path) -> str:
    *folders, tag = path.parts[-4:]
    return "/".join(each for each in folders if each not in (*_LIBRARY, _NEW_HOST)) + f":{tag}"


def _explain_absence(name: str, names: _Names, of_server: ServerError) -> str:
    if names.unreadable and isinstance(of_server, UnknownModel):
        return f"{of_server}. Run `ollama pull {name}`"
    if names.unreadable:
        return f"Ollama's folder {names.unreadable[0]} cannot be read, and {of_server}. {_PERMISSION}"
    known = ", ".join(sorted(map(_short_name, names.paths.values()))) or "no models"
    return (
        f"Ollama's store has {known}. Run `ollama pull {name}`, or set OLLAMA_MODELS if the store is not "
        f"{_stores()[0]} ({of_server})"
    )


def _require_access(path: Path) -> None:
    """A missing file is left to its reader, which knows what it is for."""
    try:
        with contextlib.suppress(FileNotFoundError), path.open("rb"):
            pass
    except PermissionError as error:
        raise UnsupportedError(f"Ollama's file {path} cannot be read. {_PERMISSION}") from error


def _read_entry(path: Path) -> Entry:
    """A list has a manifest for each of Ollama's runners, of which only some may have been pulled."""
    blobs = path.parents[4] / "blobs"
    listed = _records(path, "manifests")
    if not listed:
        return _read_single(path, blobs)

    errors = []
    in_gguf = [child for child in listed if child.get("format", "gguf") == "gguf"]
    for child in sorted(in_gguf, key=lambda child: child.get("runner") != "llamacpp"):
        try:
            return _read_single(_blob(path, blobs, child), blobs)
        except UnsupportedError as error:
            errors.append(error)
    raise errors[0] if errors else UnsupportedError("Ollama has no GGUF file of it, only MLX. Choose another tag")


def _read_single(path: Path, blobs: Path) -> Entry:
    layers = _records(path, "layers")
    for layer in layers:
        _require_access(_blob(path, blobs, layer))

    manifest = read_manifest(path, blobs)
    return Entry(
        manifest, [_blob(path, blobs, layer) for layer in layers if str(layer["mediaType"]).endswith(".model")]
    )


def _records(path: Path, key: str) -> list[dict[str, object]]:
    _require_access(path)
    try:
        return [dict(record) for record in json.loads(path.read_bytes()).get(key) or ()]
    except (OSError, ValueError, TypeError, AttributeError) as error:
        raise _damaged(path, error) from error


def _blob(path: Path, blobs: Path, record: dict[str, object]) -> Path:
    digest = str(record.get("digest"))
    if not re.fullmatch(DIGEST, digest):
        raise _damaged(path, f"{digest!r} is no digest")
    return blobs / digest.replace(":", "-")


def _damaged(path: Path, cause: object) -> UnsupportedError:
    return UnsupportedError(f"its manifest {path} is damaged ({cause}). Pull the model again")
