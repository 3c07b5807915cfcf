"""Write an adapter as a GGUF file, and give the command that serves it."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from ...util import shell
from ..errors import FinetuneError
from ..gguf.errors import UnsupportedError
from ..gguf.families import decoder_of
from ..gguf.text.template import chat_templates
from ..gguf.write.adapter import check_served, read_factors, write_adapter
from ..models.source import ModelSource
from .engines import was_trained_without_reasoning

ADAPTER_FILE = "adapter.gguf"


@contextlib.contextmanager
def converting(source: ModelSource) -> Iterator[None]:
    try:
        yield
    except UnsupportedError as error:
        raise FinetuneError(f"the adapter {source.adapter} cannot be converted to GGUF: {error}") from error


def write_gguf_adapter(source: ModelSource, path: Path) -> None:
    """Convert ``source.adapter``, and put its chat template beside it."""
    with converting(source):
        decoder = source.gguf.decoder if source.gguf else decoder_of(source.config, source.trust_remote_code)
        factors = read_factors(str(source.adapter), decoder)
        check_served(factors, decoder)
    path.parent.mkdir(parents=True, exist_ok=True)
    write_adapter(path, source.gguf.file.architecture if source.gguf else decoder.architecture, factors)
    if template := _template(source):
        path.with_suffix(".jinja").write_text(template, encoding="utf-8", newline="")


def convert_in_place(source: ModelSource) -> str:
    """Write the file into the adapter's folder, and return its name. A failure leaves none of an earlier adapter."""
    path = Path(str(source.adapter), ADAPTER_FILE)
    path.unlink(missing_ok=True)
    write_gguf_adapter(source, path)
    return ADAPTER_FILE


def _template(source: ModelSource) -> str | None:
    return chat_templates(source.tokenizer, source.chat_settings().get("system"), "").get("default")


def serving_commands(source: ModelSource, path: Path) -> list[str]:
    """Return the commands that serve what :func:`write_gguf_adapter` has written."""
    command = ["llama-server", "-m", str(source.gguf.file.path) if source.gguf else "BASE.gguf", "--lora", str(path)]
    if _template(source):
        command += ["--chat-template-file", str(path.with_suffix(".jinja"))]
    if was_trained_without_reasoning(source):
        command += ["--reasoning", "off"]
    return [] if source.gguf and source.gguf.is_only_for_ollama else [shell.join([*command, "--temp", "0"])]
