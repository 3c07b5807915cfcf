"""Add to a merged model what llama.cpp and Ollama need, and give the commands that run it there."""

import functools
import re
from pathlib import Path
from typing import TYPE_CHECKING

from ...util import shell
from ..console import Console
from ..models.checkpoint import Checkpoint
from ..models.source import ModelSource
from ..scoring.score import sample_rows
from ..scoring.unseen import TRAINED_ROWS, TrainedRows
from .gguf import GGUF_FILE, UnsupportedError, convert
from .modelfile import write_modelfile

if TYPE_CHECKING:
    from .gguf.vocabulary import Vocabulary
    from .gguf.writer import GgufModel

#: The shortest context that Ollama chooses by itself.
_OLLAMA_CONTEXT = 4096
#: The most trained prompts whose tokens are compared.
_COMPARED_PROMPTS = 200


class EngineFiles:
    """The GGUF file and the Modelfile of the merged model in ``folder``. ``gguf`` is the value of ``--gguf``."""

    def __init__(self, source: ModelSource, base: Checkpoint, folder: Path, gguf: str | None, console: Console):
        """Warn of what the base model's checkpoint already shows."""
        self._source, self._folder, self._console = source, folder, console
        self._is_quantized = gguf == "q8_0"
        self._model = None if gguf == "none" else self._convert(base)

    @property
    def nbytes(self) -> int:
        return self._model.nbytes if self._model else 0

    def write(self, staging: Path, merged: Checkpoint) -> None:
        """Write the files into ``staging``, from which they will be moved to the folder."""
        self._model = self._model and self._convert(merged)
        if self._model is not None:
            progress = functools.partial(self._console.progress, label="GGUF", unit="tensors")
            try:
                self._model.write(staging / GGUF_FILE, progress)
            except UnsupportedError as error:
                self._refuse(error)
                self._model = None
            else:
                self._compare_tokens(self._model.vocabulary)

        weights = f"./{GGUF_FILE}" if self._model else "."
        prefix = self._model.vocabulary.prompt_prefix if self._model else ""
        self._console.warn(*write_modelfile(staging, self._source, weights, prefix, self._context()))

    def commands(self) -> list[str]:
        folder = self._folder
        home = folder.resolve().parent if (folder.parent / "adapter_config.json").exists() else folder.resolve()
        name = re.sub(r"[^a-z0-9]+", "-", home.name.lower()).strip("-") or "my-model"

        if self._model is None:
            first = [self._converter_command(), f"# then change the Modelfile's first line to FROM ./{GGUF_FILE}"]
        else:
            context = self._context()
            options = ["--alias", name, *(["-c", context] if context else [])]
            first = [shell.join(["llama-server", "-m", folder / GGUF_FILE, *options])]
        return [*first, shell.join(["ollama", "create", name, "-f", folder / "Modelfile"]), f"ollama run {name}"]

    def _convert(self, checkpoint: Checkpoint) -> "GgufModel | None":
        try:
            model = convert(self._source, checkpoint, self._is_quantized)
        except UnsupportedError as error:
            self._refuse(error)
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

    def _refuse(self, error: UnsupportedError) -> None:
        self._console.warn(
            f"the merged model gets no GGUF file, which llama.cpp and Ollama need, because {error}. "
            f"Try llama.cpp's converter: `{self._converter_command()}`"
        )

    def _converter_command(self) -> str:
        options = ["--outfile", self._folder / GGUF_FILE, *(["--outtype", "q8_0"] if self._is_quantized else [])]
        return shell.join(["python", "convert_hf_to_gguf.py", self._folder, *options])

    def _context(self) -> int | None:
        """Return the context length that the model needs, if a server's default may differ from it.

        llama.cpp chooses LongRoPE's frequencies by the length of the context, and transformers by that of the text.
        """
        trained = self._source.chat_settings().get("longest", 0)
        short = self._model and self._model.decoder.rope.short_context
        if short and trained <= short:
            return short
        if trained <= _OLLAMA_CONTEXT:
            return None
        needed = 2 ** (trained - 1).bit_length()
        return min(needed, self._model.decoder.context if self._model else self._source.context or needed)
