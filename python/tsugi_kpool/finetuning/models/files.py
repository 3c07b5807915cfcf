"""Find the files of a model in a folder or on the Hub, also those of an earlier revision."""

import contextlib
import json
import os
from collections.abc import Iterator
from pathlib import Path

from huggingface_hub import snapshot_download, try_to_load_from_cache
from transformers.utils import cached_file

from ..gguf.read.location import is_gguf_name

_SMALL_FILES = ["*.json", "*.jinja", "*.model", "*.model.v*", "*.tiktoken", "*.txt", "*.py", "LICENSE", "NOTICE"]


def find_file(model: str, name: str, revision: str | None = None) -> Path | None:
    """Return a file of a local or a Hub model, if it has one."""
    if is_gguf_name(model) and not os.path.isdir(model):
        return None
    with contextlib.suppress(OSError, ValueError):
        return Path(cached_file(model, name, revision=revision))
    return None


def possible_shards(model: str, revision: str | None = None) -> Iterator[list[str]]:
    """Yield the names of the weight files in each format, in the order in which transformers prefers them."""
    for name in ("model.safetensors", "pytorch_model.bin"):
        index = find_file(model, f"{name}.index.json", revision)
        yield sorted(set(json.loads(index.read_bytes())["weight_map"].values())) if index else [name]


def weight_files(model: str, revision: str | None = None) -> list[Path]:
    """Return all weight files, which a Hub model downloads, or none if any is missing."""
    for shards in possible_shards(model, revision):
        files = [find_file(model, shard, revision) for shard in shards]
        if all(files):
            return list(filter(None, files))
    return []


def local_folder(model: str) -> Path | None:
    """Return a model's own folder, or its current snapshot in the Hub's cache, without a request."""
    if os.path.isdir(model):
        return Path(model)
    with contextlib.suppress(OSError, ValueError):
        if isinstance(file := try_to_load_from_cache(model, "config.json"), str):
            return Path(file).parent
    return None


def at_revision(model: str, revision: str) -> str:
    """Return the folder of an earlier revision of a Hub model. If that is current or gone, return the name."""
    current = find_file(model, "config.json")
    if current is not None and current.parent.name == revision:
        return model
    config = find_file(model, "config.json", revision)
    if config is None or not weight_files(model, revision):
        return model

    with contextlib.suppress(Exception):  # offline, the files that training needed are cached
        snapshot_download(model, revision=revision, allow_patterns=_SMALL_FILES, ignore_patterns="*/*")
    return str(config.parent)
