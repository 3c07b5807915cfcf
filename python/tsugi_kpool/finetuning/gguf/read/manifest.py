"""What Ollama keeps beside a model's weights, from a manifest in its store or from a reply of ``/api/show``."""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..errors import UnsupportedError

DIGEST = r"sha256[:-][0-9a-fA-F]{64}"


@dataclass(frozen=True)
class Manifest:
    """The parts of an Ollama model. A plain GGUF file has only the weights."""

    weights: Path
    #: In Go's syntax.
    template: str = ""
    system: str = ""


def read_manifest(path: Path, blobs: Path) -> Manifest:
    """Read a manifest that has ``layers``, whose files are in the folder ``blobs``."""
    layers: dict[str, Path] = {}
    try:
        for layer in json.loads(path.read_bytes())["layers"] or ():
            layers[layer["mediaType"].rpartition(".")[2]] = _blob(blobs, layer["digest"])
        texts = {kind: layers[kind].read_bytes().decode() for kind in ("template", "system") if kind in layers}
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise UnsupportedError(f"its manifest {path} is damaged ({error}). Pull the model again") from error

    if "model" not in layers:
        raise UnsupportedError("Ollama has no GGUF file of it, as for cloud and MLX models. Choose another tag")
    if not layers["model"].is_file():
        raise UnsupportedError(f"its weights {layers['model']} are missing. Pull the model again")
    for kind, line in ("adapter", "an ADAPTER"), ("messages", "MESSAGE lines"):
        if kind in layers:
            raise UnsupportedError(f"it has {line}, which training would ignore. Choose the model that it is made from")
    return Manifest(layers["model"], **texts)


def shown_manifest(reply: Mapping[str, Any]) -> Manifest:
    """Read a reply of ``/api/show``, whose Modelfile names the server's files."""
    files = re.findall(r"^FROM (.+)$", reply.get("modelfile", ""), re.MULTILINE)
    if not files or not Path(files[0]).is_file():
        raise UnsupportedError(f"Ollama's server has no GGUF file of it that can be read here (it names {files})")
    return Manifest(Path(files[0]), reply.get("template", ""), reply.get("system", ""))


def _blob(blobs: Path, digest: str) -> Path:
    if not re.fullmatch(DIGEST, digest):
        raise ValueError(f"{digest!r} is no digest")
    return blobs / digest.replace(":", "-")
