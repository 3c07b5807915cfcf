"""What Ollama keeps beside a model's weights: from its store, from ``/api/show``, or from a merged model's folder."""

import dataclasses
import json
import re
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ..errors import UnsupportedError
from ..text.modelfile_syntax import commands_in

DIGEST = r"sha256[:-][0-9a-fA-F]{64}"
#: Beside a merged GGUF file: the trained template, which may differ from the one inside the file.
TRAINED_TEMPLATE = "model.jinja"
#: The layers that a merged model inherits, or that Ollama ignores.
_KNOWN_LAYERS = {"model", "template", "prompt", "system", "params", "license", "projector", "embed"}
#: From this many billion parameters on, Ollama's renderer "gemma4" means "gemma4-large".
_LARGE_GEMMA = 12


@dataclass(frozen=True)
class Manifest:
    """The parts of an Ollama model. A plain GGUF file has only the weights."""

    weights: Path
    #: In Go's syntax.
    template: str = ""
    system: str = ""
    #: The names of Ollama's own code that replaces the template, and that finds reasoning and tool calls in a reply.
    renderer: str = ""
    parser: str = ""
    #: The oldest version of Ollama that runs the model.
    requires: str = ""
    #: Each parameter has a list of values, because "stop" can have several.
    parameters: Mapping[str, list[object]] = field(default_factory=dict)
    licenses: tuple[str, ...] = ()
    projectors: tuple[Path, ...] = ()
    #: The kinds of layers that a merged model cannot inherit.
    other_layers: tuple[str, ...] = ()
    #: In a merged model's folder, the Jinja template with which it was trained.
    trained_template: str = ""

    @property
    def stops(self) -> list[str]:
        return [str(stop) for stop in self.parameters.get("stop", []) if stop]


def read_manifest(path: Path, blobs: Path) -> Manifest:
    """Read a manifest that has ``layers``, whose files are in the folder ``blobs``."""
    try:
        content = json.loads(path.read_bytes())
        layers = defaultdict[str, list[Path]](list)
        for layer in content["layers"] or ():
            layers[layer["mediaType"].rpartition(".")[2]].append(_blob(blobs, layer["digest"]))
        _check(layers.get("model", []), "adapter" in layers, "messages" in layers)

        digest = (content.get("config") or {}).get("digest")
        config = _blob(blobs, digest) if digest else None
        return _of_layers(layers, json.loads(config.read_bytes()) if config and config.exists() else {})
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise UnsupportedError(f"its manifest {path} is damaged ({error}). Pull the model again") from error


def shown_manifest(reply: Mapping[str, Any]) -> Manifest:
    """Read a reply of ``/api/show``. Its Modelfile names the server's files, but does not always quote its texts."""
    modelfile, system = reply.get("modelfile") or "", reply.get("system") or ""
    for name in ("template", "system"):
        if text := reply.get(name):
            modelfile = re.sub(rf'(?m)^{name.upper()} ("*){re.escape(text)}\1$', f"{name.upper()} shown", modelfile)
    commands = _commands(modelfile.partition("\nLICENSE ")[0])
    names = commands["FROM"]
    weights = [*map(Path, names[:1])]
    if not any(map(Path.is_file, weights)):
        raise UnsupportedError(f"Ollama's server has no GGUF file of it that can be read here (it names {names})")
    _check(weights, "ADAPTER" in commands, bool(reply.get("messages")))

    found = _of_commands(commands, Path())
    return dataclasses.replace(
        found,
        template=reply["template"] if found.template == "shown" else found.template,
        system=system,
        renderer=_sized(found.renderer, (reply.get("details") or {}).get("parameter_size")),
        requires=reply.get("requires") or "",
        licenses=(reply["license"],) if reply.get("license") else (),
    )


def manifest_beside(weights: Path) -> Manifest:
    """Return what a merge into a GGUF base has written beside its file. Other files have nothing."""
    modelfile, template = weights.with_name("Modelfile"), weights.with_name(TRAINED_TEMPLATE)
    if not (modelfile.is_file() and template.is_file()):
        return Manifest(weights)

    try:
        commands = _commands(modelfile.read_bytes().decode())
        trained = template.read_bytes().decode()
    except (OSError, ValueError) as error:
        raise UnsupportedError(f"{modelfile} or {template} cannot be read ({error})") from error
    if commands["FROM"][:1] != [f"./{weights.name}"]:
        return Manifest(weights)
    return dataclasses.replace(_of_commands(commands, weights.parent), trained_template=trained)


def _blob(blobs: Path, digest: str) -> Path:
    if not re.fullmatch(DIGEST, digest):
        raise ValueError(f"{digest!r} is no digest")
    return blobs / digest.replace(":", "-")


def _check(weights: list[Path], has_adapter: bool, has_messages: bool) -> None:
    if not weights:
        raise UnsupportedError("Ollama has no GGUF file of it, as for cloud and MLX models. Choose another tag")
    if not weights[-1].is_file():
        raise UnsupportedError(f"its weights {weights[-1]} are missing. Pull the model again")
    if has_adapter or has_messages:
        line = "an ADAPTER" if has_adapter else "MESSAGE lines"
        raise UnsupportedError(f"it has {line}, which training would ignore. Choose the model that it is made from")


def _of_layers(layers: defaultdict[str, list[Path]], config: Mapping[str, Any]) -> Manifest:
    def last_text(*kinds: str) -> str:
        files = [file for kind in kinds for file in layers[kind]]
        return files[-1].read_bytes().decode() if files else ""

    parameters = json.loads(last_text("params") or "{}") or {}
    others = tuple(sorted(layers.keys() - _KNOWN_LAYERS))
    return Manifest(
        weights=layers["model"][-1],
        template=last_text("prompt", "template"),
        system=last_text("system"),
        renderer=_sized(config.get("renderer") or "", config.get("model_type")),
        parser=config.get("parser") or "",
        requires=config.get("requires") or "",
        parameters={name: value if isinstance(value, list) else [value] for name, value in parameters.items()},
        licenses=tuple(file.read_bytes().decode(errors="replace") for file in layers["license"]),
        projectors=tuple(layers["projector"]),
        other_layers=others,
    )


def _commands(modelfile: str) -> defaultdict[str, list[str]]:
    commands = defaultdict[str, list[str]](list)
    for name, value in commands_in(modelfile):
        commands[name].append(value)
    return commands


def _of_commands(commands: defaultdict[str, list[str]], folder: Path) -> Manifest:
    parameters: dict[str, list[object]] = {}
    for name, values in commands.items():
        if name.islower():
            parameters[name] = [*values] if name == "stop" else [_number(values[-1])]

    weights, *projectors = (folder / name for name in commands["FROM"])
    texts = ("".join(commands[name][-1:]) for name in ("TEMPLATE", "SYSTEM", "RENDERER", "PARSER", "REQUIRES"))
    template, system, renderer, parser, requires = texts
    others = ("draft",) if commands["DRAFT"] else ()
    licenses = tuple(commands["LICENSE"])
    return Manifest(
        weights, template, system, renderer, parser, requires, parameters, licenses, tuple(projectors), others
    )


def _number(text: str) -> object:
    try:
        return json.loads(text)
    except ValueError:
        return text


def _sized(renderer: str, size: str | None) -> str:
    billions = re.fullmatch(r"(\d+)(\.\d+)?B", size or "")
    is_large = renderer == "gemma4" and billions is not None and int(billions[1]) >= _LARGE_GEMMA
    return "gemma4-large" if is_large else renderer
