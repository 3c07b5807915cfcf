"""Add to a merged model what llama.cpp and Ollama need, and give the commands that run it there.

The engines are known to differ from transformers in these ways:

- llama.cpp b9222 does not normalize Qwen's text to NFC, or strip whitespace beside Phi-4's special tokens. For Tekken
  and Phi-4-mini, it knows only ASCII letter case, and splits words at combining marks, as in Hindi or Thai. With Llama
  2 or Mistral, start a raw prompt with a space. After Phi-3's special tokens, it strips only the whitespace of ASCII,
  whereas training strips all.
- Ollama 0.24 has its own code for the newer families. It differs with Qwen 3's YaRN, in Qwen3.5's combining marks, in
  runs of whitespace, and at the edge of a sliding window. For Gemma 4, it replaces the template by its own, and chooses
  that of the large models if the name contains a size such as ``31b``.
- With ``--gguf none``, the Modelfile names the safetensors. Ollama's own converter misreads several families and RoPE
  settings, and 0.34.1 removed it.
- The engines round the limits of gpt-oss's YaRN ramp, which transformers does not.
"""

import functools
import os
import re
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from ...data.tokens.templates import THINKING
from ...util import shell
from ..console import Console
from ..gguf.read.manifest import TRAINED_TEMPLATE
from ..gguf.text.prompts import SAMPLES, render
from ..gguf.write import GGUF_FILE, UnsupportedError, convert
from ..models.checkpoint import Checkpoint
from ..models.source import ModelSource
from ..scoring.score import sample_rows
from ..scoring.unseen import TRAINED_ROWS, TrainedRows
from .inheritance import inheritance_of
from .modelfile import projector_files, write_modelfile

if TYPE_CHECKING:
    from ..gguf.write.vocabulary import Vocabulary
    from ..gguf.write.writer import GgufModel

#: The shortest context that Ollama chooses by itself.
_OLLAMA_CONTEXT = 4096
#: The most trained prompts whose tokens are compared.
_COMPARED_PROMPTS = 200
_LLAMA_CPP, _CONVERTER = "https://github.com/ggml-org/llama.cpp", "convert_hf_to_gguf.py"


def warn_of_no_file(error: UnsupportedError, console: Console) -> None:
    console.warn(
        f"the merged model gets no GGUF file, which llama.cpp and Ollama need, because {error}. "
        f"llama.cpp's {_CONVERTER} may support it; its commands are printed after the merge"
    )


def was_trained_without_reasoning(source: ModelSource) -> bool:
    """Servers turn reasoning on, also where the template's default is off."""
    trained = render(source.tokenizer, SAMPLES[0], None, **source.thinking_variables)
    return trained != render(source.tokenizer, SAMPLES[0], None, **THINKING)


class EngineFiles:
    """The GGUF file and the Modelfile of the merged model in ``folder``. ``gguf`` is the value of ``--gguf``."""

    def __init__(self, source: ModelSource, base: Checkpoint | None, folder: Path, gguf: str | None, console: Console):
        """Warn of what the base model's checkpoint already shows. A base in GGUF has none, and needs no conversion."""
        self._source, self._folder, self._console = source, folder, console
        self._is_quantized = gguf == "q8_0"
        self._wants_file = gguf != "none"
        self._model = self._convert(base) if base and self._wants_file else None

    @property
    def _name(self) -> str:
        """That of the adapter's folder, if the merged model is inside it."""
        folder = self._folder.resolve()
        home = folder.parent if (self._folder.parent / "adapter_config.json").exists() else folder
        return re.sub(r"[^a-z0-9]+", "-", home.name.lower()).strip("-") or "my-model"

    @property
    def nbytes(self) -> int:
        return self._model.nbytes if self._model else 0

    def write(self, staging: Path, merged: Checkpoint) -> None:
        """Write the files into ``staging``, from which they will be moved to the folder."""
        self._model = self._model and self._convert(merged)
        if self._model is not None:
            progress = functools.partial(self._console.progress, label="GGUF", unit="tensors")
            try:
                with self._console.ending_phases():
                    self._model.write(staging / GGUF_FILE, self._name, progress)
            except UnsupportedError as error:
                warn_of_no_file(error, self._console)
                self._model = None
            else:
                self._compare_tokens(self._model.vocabulary)
        self.write_modelfile(staging)

    def write_modelfile(self, staging: Path) -> None:
        weights = f"./{GGUF_FILE}" if self._wants_file else "."
        prefix = self._model.vocabulary.prompt_prefix if self._model else ""
        self._console.warn(*write_modelfile(staging, self._source, weights, prefix, self._context()))

    def commands(self) -> list[str]:
        if not self._wants_file:
            return []

        name, folder = self._name, self._folder
        server: list[str | int | Path] = ["llama-server", "-m", folder / GGUF_FILE, "--alias", name]
        chat = ["ollama", "run", name]
        if inheritance := inheritance_of(self._source):
            if projectors := [*projector_files(inheritance.manifest)]:
                server += ["--mmproj", folder / projectors[0]]
            if inheritance.needs_template_file(bool(self._source.chat_settings().get("tools"))):
                server += ["--chat-template-file", folder / TRAINED_TEMPLATE]
        if context := self._context():
            server += ["-c", context]
        if was_trained_without_reasoning(self._source):
            server += ["--reasoning", "off"]
            chat += ["--think=false"]

        stored = self._source.gguf
        serving = [] if stored and stored.is_only_for_ollama else [shell.join(server)]
        conversion = [] if self._model or stored else self._converter_commands()
        creation = shell.join(["ollama", "create", name, "-f", folder / "Modelfile"])
        return [*conversion, *serving, creation, shell.join(chat)]

    def _convert(self, checkpoint: Checkpoint) -> "GgufModel | None":
        try:
            model = convert(self._source, checkpoint, self._is_quantized)
        except UnsupportedError as error:
            warn_of_no_file(error, self._console)
            return None
        self._console.warn(*model.warnings)
        return model

    def _compare_tokens(self, vocabulary: "Vocabulary") -> None:
        """Warn if llama.cpp tokenizes the trained prompts differently, which depends on their language."""
        prompts = self._trained_prompts()
        different = [prompt for prompt in prompts if not vocabulary.has_same_tokens(prompt)]
        if different:
            example = min(different, key=len)[:60]
            self._console.warn(
                f"llama.cpp tokenizes {len(different)} of {len(prompts)} sampled training prompts differently from "
                f"transformers, such as {example!r}, which may change answers. "
                "Check the server with `tsugi-kpool evaluate --against`"
            )

    def _trained_prompts(self) -> list[str]:
        """Return a sample of the adapter's prompts. Only ``train`` records them."""
        try:
            rows = TrainedRows.beside(str(self._source.adapter))
        except (OSError, ValueError, KeyError, TypeError) as error:
            self._console.warn(f"{TRAINED_ROWS} is unreadable, so the tokens of its prompts are not checked: {error}")
            return []

        pairs = rows.pairs if rows else []
        chosen = sample_rows(range(len(pairs)), _COMPARED_PROMPTS)
        return [pairs[index].prompt for index in sorted(chosen)]

    def _converter_commands(self) -> list[str]:
        """The converter needs llama.cpp's source. Its own requirements file would replace torch and transformers."""
        home = Path(os.environ.get("LLAMA_CPP") or "llama.cpp")
        commands: list[list[str | Path]] = []
        if not (home / _CONVERTER).exists():
            commands.append(["git", "clone", "--depth", "1", _LLAMA_CPP, home])

        precision = ["--outtype", "q8_0"] if self._is_quantized else []
        commands.append([sys.executable, "-m", "pip", "install", "sentencepiece", "protobuf"])
        commands.append(
            [sys.executable, home / _CONVERTER, self._folder, "--outfile", self._folder / GGUF_FILE, *precision]
        )
        return [shell.join(command) for command in commands]

    def _context(self) -> int | None:
        """Return the context length that the model needs, if a server's default may differ from it.

        llama.cpp chooses LongRoPE's frequencies by the length of the context, and transformers by that of the text.
        """
        trained = self._source.chat_settings().get("longest", 0)
        converted = self._model or self._source.gguf
        short = converted and converted.decoder.rope.short_context
        if short and trained <= short:
            return short
        if trained <= _OLLAMA_CONTEXT:
            return None
        needed = 2 ** (trained - 1).bit_length()
        return min(needed, self._model.decoder.context if self._model else self._source.context or needed)
