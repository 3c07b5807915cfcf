"""Find the GGUF files that a model's name means: a path, a file on the Hub, or a model in Ollama's store."""

import contextlib
import os
import re
from collections.abc import Iterable
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from huggingface_hub import constants, hf_hub_download, list_repo_files

from ..errors import UnsupportedError
from . import store
from .manifest import Manifest

OLLAMA = "ollama:"
#: The file in a merged model's folder.
GGUF_FILE = "model.gguf"
_HUB = r"(?:https://)?(?:hf|huggingface)\.co/"
_REPOSITORY = rf"(?:{_HUB})?(\w[\w.-]*/[\w.-]+)"
_FILE_ON_HUB = re.compile(rf"{_REPOSITORY}/(?:(?:blob|resolve)/([^/]+)/)?(.+)")
#: The tag is a type of weights, such as Q4_K_M or UD-IQ2_XXS. Any other tag is more likely one of Ollama.
_TYPE_ON_HUB = re.compile(rf"{_REPOSITORY}:((?:UD-|i1-)?(?:[IT]?Q\d|B?FP?(?:16|32)|(?:MX|NV)FP4)\w*)", re.IGNORECASE)
#: The end of the name of each file of a split model.
_PART = re.compile(r"-(\d{5})-of-(\d{5})(?=\.gguf$)", re.IGNORECASE)
#: Files that accompany a model: a projector for images, an importance matrix, and a model for speculative decoding.
_COMPANION = re.compile(r"mmproj|^imatrix|^mtp-", re.IGNORECASE)


class Location(NamedTuple):
    path: Path
    #: What Ollama keeps beside the file.
    manifest: Manifest | None = None
    #: The Hub's commit or the name of Ollama's blob.
    revision: str = ""
    #: The other files of a split model.
    others: tuple[Path, ...] = ()


def is_gguf_name(name: str) -> bool:
    if os.path.isdir(name):
        return _is_gguf_folder(Path(name))
    if name.startswith(OLLAMA) or name.lower().endswith(".gguf"):
        return True
    if not os.path.isfile(name):
        return _TYPE_ON_HUB.fullmatch(name) is not None
    with open(name, "rb") as file:
        return file.read(4) == b"GGUF"


def _is_gguf_folder(folder: Path) -> bool:
    """A download from the Hub may have a config beside its GGUF files, but a checkpoint also has its own weights."""
    files = [path.name for path in folder.glob("*")]
    has_checkpoint = "config.json" in files and any(name.endswith((".safetensors", ".bin")) for name in files)
    return bool(_models_among(files)) and not has_checkpoint and "adapter_config.json" not in files


def locate(name: str, revision: str = "") -> Location:
    """A file on the Hub is downloaded. Ollama's store is only read, and its server need not run.

    Args:
        revision: That of an earlier ``Location`` of this name, which is preferred while it exists.
    """
    if name.startswith(OLLAMA):
        return _in_store(name.removeprefix(OLLAMA), revision)
    if os.path.exists(name):
        return _on_disk(Path(name))

    if match := _TYPE_ON_HUB.fullmatch(name):
        named_revision = None
    elif not Path(name).parent.exists() and (match := _FILE_ON_HUB.fullmatch(name)):
        named_revision = match[2]
    else:
        raise UnsupportedError(
            "there is no such file. Pass a path, ollama:NAME, or for the Hub OWNER/REPOSITORY:Q4_K_M or "
            "OWNER/REPOSITORY/FILE.gguf"
        )

    repository, wanted = match[1], match.groups()[-1]
    if revision:
        with contextlib.suppress(Exception):  # it is gone, and the HTTP clients have no common base class
            return _on_hub(repository, wanted, revision)
    return _on_hub(repository, wanted, named_revision)


def _in_store(name: str, blob: str) -> Location:
    manifest, (path, *others) = store.find_earlier(name, blob) if blob else store.find(name)
    return Location(path, manifest, path.name, tuple(others))


def _on_disk(path: Path) -> Location:
    if path.is_dir():
        models = _models_among(each.name for each in path.iterdir())
        if len(models) != 1 and GGUF_FILE not in models:
            raise UnsupportedError(f"the folder has the models {', '.join(models)}. Pass the path of one")
        path /= GGUF_FILE if GGUF_FILE in models else models[0]

    first, *others = (path.with_name(name) for name in _parts_of(path.name))
    if missing := [each for each in (first, *others) if not each.exists()]:
        raise UnsupportedError(f"it is split into {1 + len(others)} files, and {missing[0]} is missing")
    return Location(first, others=tuple(others))


def _parts_of(name: str) -> list[str]:
    """Return the names of all files of the model that has a file of this name."""
    match = _PART.search(name)
    if not match or not 0 < int(match[1]) <= int(match[2]):
        return [name]
    return [_PART.sub(f"-{number:05}-of-{match[2]}", name) for number in range(1, int(match[2]) + 1)]


def _models_among(names: Iterable[str]) -> list[str]:
    """Return the first file of each model."""
    files = (name for name in names if name.lower().endswith(".gguf") and not PurePosixPath(name).name.startswith("."))
    return sorted({_parts_of(name)[0] for name in files if not _COMPANION.search(PurePosixPath(name).name)})


def _on_hub(repository: str, wanted: str, revision: str | None) -> Location:
    """``wanted`` is the name of a file, or a type of weights."""
    if not wanted.lower().endswith(".gguf"):
        wanted = _of_type(repository, _models_among(_files_on_hub(repository, revision)), wanted)

    first, *others = _parts_of(wanted)
    path = Path(hf_hub_download(repository, first, revision=revision))
    commit = match[1] if (match := re.search(r"/snapshots/([0-9a-f]{40})/", path.as_posix())) else ""
    paths = tuple(Path(hf_hub_download(repository, name, revision=commit or revision)) for name in others)
    return Location(path, revision=commit, others=paths)


def _files_on_hub(repository: str, revision: str | None) -> list[str]:
    try:
        return list_repo_files(repository, revision=revision)
    except Exception:  # the HTTP clients have no common base class
        if cached := _cached_files(repository, revision):
            return cached
        raise


def _cached_files(repository: str, commit: str | None) -> list[str]:
    home = Path(constants.HF_HUB_CACHE, f"models--{repository.replace('/', '--')}")
    with contextlib.suppress(OSError):
        snapshot = home / "snapshots" / (commit or (home / "refs/main").read_text().strip())
        return [path.relative_to(snapshot).as_posix() for path in snapshot.rglob("*.gguf")]
    return []


def _of_type(repository: str, models: list[str], tag: str) -> str:
    """A repository may have a model both whole and split, and Unsloth's also a variant with the prefix UD."""
    ending = re.compile(rf"(^|[-._/]){re.escape(tag)}\.gguf$", re.IGNORECASE)
    found = [name for name in models if ending.search(_PART.sub("", name))]
    found = [name for name in found if f"-ud-{tag.lower()}" not in name.lower()] or found
    found = [name for name in found if not _PART.search(name) or _PART.sub("", name) not in found]
    if len(found) == 1:
        return found[0]

    if not models:
        raise UnsupportedError(f"its repository has no GGUF files. For its checkpoint, pass {repository} alone")
    count = "several files" if found else "no file"
    listed = ", ".join(found or models)
    raise UnsupportedError(
        f"its repository has {count} of the type {tag}. It has {listed}. Pass one as {repository}/FILE.gguf"
    )
