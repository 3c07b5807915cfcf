"""Write Ollama's Modelfile: that of the base with other weights, or one with a translation of the chat template."""

import shutil
from collections.abc import Iterator
from pathlib import Path

from ..gguf.read.manifest import Manifest
from ..gguf.text.modelfile_syntax import command, parameter, storable_template
from ..gguf.text.translation import find_markup, to_go
from ..models.source import ModelSource
from .inheritance import inheritance_of

__all__ = ["find_markup", "has_our_modelfile", "projector_files", "write_modelfile"]

_GREEDY = {"temperature": 0, "repeat_penalty": 1}
_PENALTIES = ("presence_penalty", "frequency_penalty")
#: Parameters of older models that Ollama ignores in a manifest, and refuses in a Modelfile.
_REMOVED = ("embedding_only", "num_gqa", "numa", "rope_frequency_base", "rope_frequency_scale", "tfs_z")


def has_our_modelfile(folder: Path) -> bool:
    file = folder / "Modelfile"
    return file.is_file() and b"`tsugi-kpool chat`" in file.read_bytes()


def projector_files(manifest: Manifest) -> dict[str, Path]:
    """Return the base's projectors by their names in the merged model's folder."""
    found = [file for file in manifest.projectors if file.is_file()]
    return {f"mmproj{f'-{number}' * (number > 1)}.gguf": file for number, file in enumerate(found, 1)}


def write_modelfile(
    folder: Path, source: ModelSource, weights: str, prompt_prefix: str = "", context: int | None = None
) -> Iterator[str]:
    """Write the file and the projectors that it names, and yield what the user should know about it.

    Args:
        weights: The model's GGUF file or folder, relative to the Modelfile.
        prompt_prefix: What must precede every prompt.
        context: The context length, if Ollama's default does not suit the model.
    """
    settings, inheritance = source.chat_settings(), inheritance_of(source)
    base = inheritance.manifest if inheritance else Manifest(Path(weights))
    system = settings.get("system") or (inheritance.kept_system if inheritance else "")
    if inheritance:
        yield from inheritance.losses(bool(settings.get("tools")))

    lines = [f"FROM {weights}"]
    for name, file in projector_files(base).items():
        shutil.copyfile(file, folder / name)
        lines.append(f"FROM ./{name}")

    if inheritance and inheritance.keeps_prompt:
        lines += _inherited_prompt(base, system)
        stops = [*base.stops, *_trained_stops(source)]
    else:
        template, mismatch = to_go(source.tokenizer, system, source.reasons)
        if mismatch and source.tokenizer.chat_template is not None:
            yield (
                f"the Modelfile's template does not match the tokenizer's for {mismatch}, so Ollama may answer "
                "differently there. llama-server runs the exact template"
            )
        lines.append(f'TEMPLATE """{prompt_prefix + template if template else "{{ .Prompt }}"}"""')
        lines += [command("SYSTEM", system)] if system and template else []
        stops = [*source.stops, *filter(None, [source.tokenizer.eos_token]), *base.stops]

    lines += [parameter("stop", stop) for stop in dict.fromkeys(stops)]
    lines += _parameters(base, context)
    lines += [f"REQUIRES {base.requires}"] if base.requires else []
    lines += [command("LICENSE", text) for text in base.licenses]
    (folder / "Modelfile").write_text("\n".join(lines) + "\n", encoding="utf-8", newline="")


def _inherited_prompt(base: Manifest, system: str) -> list[str]:
    lines = [command("TEMPLATE", storable_template(base.template))] if base.template else []
    lines += [command("SYSTEM", system)] if system else []
    lines += [f"RENDERER {base.renderer}"] if base.renderer else []
    lines += [f"PARSER {base.parser}"] if base.parser else []
    return lines


def _trained_stops(source: ModelSource) -> list[str]:
    """Return the stop tokens that training has added to those of the base."""
    assert source.gguf is not None
    added = [token for token in source.stop_ids if token not in source.gguf.stop_ids]
    return [*source.tokenizer.convert_ids_to_tokens(added)]


def _parameters(base: Manifest, context: int | None) -> list[str]:
    """Return the lines of all parameters but the stop strings."""
    values = {name: each[-1] for name, each in base.parameters.items() if each and name not in ("stop", *_REMOVED)}
    own = values.get("num_ctx")
    if context and not (isinstance(own, int | float) and own >= context):
        values["num_ctx"] = context

    greedy = _GREEDY | {name: 0 for name in _PENALTIES if name in values}
    lines = [parameter(name, value) for name, value in values.items() if name not in greedy]
    lines.append("# Greedy decoding, as in `tsugi-kpool chat`. Raise the temperature for varied answers.")
    return lines + [parameter(name, value) for name, value in greedy.items()]
