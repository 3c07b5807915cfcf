"""Find the GGUF file that a model's name means: a path, a file on the Hub, or a model in Ollama's store."""

import contextlib
import os
import re
from pathlib import Path
from typing import NamedTuple

from huggingface_hub import hf_hub_download

from ..errors import UnsupportedError
from .manifest import DIGEST, Manifest, read_manifest

OLLAMA = "ollama:"
#: The file in a merged model's folder.
GGUF_FILE = "model.gguf"
_ON_HUB = re.compile(r"(?:(?:https://)?(?:hf|huggingface)\.co/)?(\w[\w.-]*/[\w.-]+)/(?:(?:blob|resolve)/([^/]+)/)?(.+)")
#: The host and the namespace of a name that has none.
_LIBRARY = ("registry.ollama.ai", "library")
#: Ollama's service on Linux runs as a user of its own.
_STORES = ("~/.ollama/models", "/usr/share/ollama/.ollama/models", "/var/lib/ollama/models", "/var/lib/ollama")


class Location(NamedTuple):
    path: Path
    #: What Ollama keeps beside the file.
    manifest: Manifest | None = None
    #: The Hub's commit or the name of Ollama's blob.
    revision: str = ""


def is_gguf_name(name: str) -> bool:
    if os.path.isdir(name):
        configs = (Path(name, each) for each in ("config.json", "adapter_config.json"))
        return Path(name, GGUF_FILE).is_file() and not any(map(Path.exists, configs))
    if name.startswith(OLLAMA) or name.lower().endswith(".gguf"):
        return True
    if not os.path.isfile(name):
        return False
    with open(name, "rb") as file:
        return file.read(4) == b"GGUF"


def locate(name: str, revision: str = "") -> Location:
    """A file on the Hub is downloaded. Ollama's store is only read, and its server need not run.

    Args:
        revision: That of an earlier ``Location`` of this name, which is preferred while it exists.
    """
    if name.startswith(OLLAMA):
        return _earlier_in_store(name, revision) or _in_store(name.removeprefix(OLLAMA))

    path = Path(name)
    if path.exists():
        return Location(path / GGUF_FILE if path.is_dir() else path)
    if path.parent.exists() or not (match := _ON_HUB.fullmatch(name)):
        raise UnsupportedError(
            "there is no such file. Pass a path, ollama:NAME, or OWNER/REPOSITORY/FILE.gguf on the Hub"
        )
    repository, named_revision, file = match.groups()
    if revision:
        with contextlib.suppress(Exception):  # it is gone, and the HTTP clients have no common base class
            return _on_hub(repository, file, revision)
    return _on_hub(repository, file, named_revision)


def _on_hub(repository: str, file: str, revision: str | None) -> Location:
    path = Path(hf_hub_download(repository, file, revision=revision))
    commit = re.search(r"/snapshots/([0-9a-f]{40})/", path.as_posix())
    return Location(path, revision=commit[1] if commit else "")


def _stores() -> list[Path]:
    chosen = os.environ.get("OLLAMA_MODELS", "").strip("\"' ")
    return [Path(each).expanduser() for each in ([chosen] if chosen else _STORES)]


def _manifests() -> list[Path]:
    return [each for store in _stores() if os.access(store, os.R_OK) for each in store.glob("manifests/*/*/*/*")]


def _earlier_in_store(name: str, blob: str) -> Location | None:
    """Return a blob that the name no longer has, with the prompt of another name that has it, or else of this name."""
    paths = [store / "blobs" / blob for store in _stores() if re.fullmatch(DIGEST, blob)]
    if (path := next(filter(os.path.isfile, paths), None)) is None:
        return None

    found = []
    with contextlib.suppress(UnsupportedError):
        found.append(_in_store(name.removeprefix(OLLAMA)))
    for manifest in _manifests():
        with contextlib.suppress(UnsupportedError):
            found += [each for each in [_read_manifest(manifest)] if each.revision == blob]

    closest = max(found, key=lambda each: each.revision == blob, default=Location(path))
    return closest._replace(path=path, revision=blob)


def _in_store(name: str) -> Location:
    *folders, last = name.lower().split("/")
    model, _, tag = last.partition(":")
    wanted = [*_LIBRARY[: max(2 - len(folders), 0)], *folders, model, tag or "latest"]

    manifests = _manifests()
    for manifest in manifests:
        if [part.lower() for part in manifest.parts[-4:]] == wanted:
            return _read_manifest(manifest)

    names = ", ".join(sorted(map(_short_name, manifests))) or "no models"
    raise UnsupportedError(
        f"Ollama's store has {names}. Run `ollama pull {name}`, or set OLLAMA_MODELS if the store is not {_stores()[0]}"
    )


def _short_name(manifest: Path) -> str:
    *folders, tag = manifest.parts[-4:]
    return "/".join(each for each in folders if each not in _LIBRARY) + f":{tag}"


def _read_manifest(manifest: Path) -> Location:
    found = read_manifest(manifest, manifest.parents[4] / "blobs")
    return Location(found.weights, found, found.weights.name)
