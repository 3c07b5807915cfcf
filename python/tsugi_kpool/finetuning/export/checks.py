"""Find out before training whether its result can be merged."""

import dataclasses
import tempfile
from pathlib import Path

from peft import PeftModel

from ...data.tokens.encoder import any_of
from ..config import FinetuneConfig
from ..console import Console
from ..dataset import Examples
from ..errors import FinetuneError
from ..gguf.write import UnsupportedError, check_family
from ..models.source import ModelSource
from ..scoring.score import pairs_of
from ..tasks import writes_text
from .engines import warn_of_no_file
from .inheritance import Inheritance
from .merged import check_folder, check_merge
from .merged_weights import Merger

#: Methods that store the weights of all linear layers in a form that is not read here.
_PACKED = ("aqlm", "awq", "gptq", "hqq")


def check_config(
    options: FinetuneConfig, source: ModelSource, console: Console, examples: Examples | None = None
) -> None:
    """Check what is known before the weights are downloaded."""
    if source.gguf and examples:  # the adapter may also be merged later
        console.warn(*Inheritance(source, source.gguf, examples.system).losses(bool(examples.tools)))
        _warn_of_stop_strings(source.gguf.manifest.stops, examples, console)
    if not options.merge:
        return

    out = Path(options.out)
    check_folder(out / "merged", out, source)
    if (method := source.quantization.get("quant_method")) in _PACKED:
        raise FinetuneError(f"--merge cannot read the {method} weights of {source.base}. Train its 16-bit version")
    if writes_text(source) and options.gguf != "none":
        try:
            check_family(source)
        except UnsupportedError as error:
            warn_of_no_file(error, console)
    if examples and examples.tools and not (source.gguf and source.gguf.chat.is_from_manifest):
        console.warn("the Modelfile's template will have no tools, so those need llama-server, or Ollama 0.30 or later")


def _warn_of_stop_strings(stops: list[str], examples: Examples, console: Console) -> None:
    pattern = any_of(stops)
    for where, example in examples if stops else ():
        for pair in pairs_of(example):
            if match := pattern.search(pair.answer):
                console.warn(f"{where}: Ollama will end this answer at {match[0]!r}, a stop string of the base")
                return


def rehearse_merge(
    options: FinetuneConfig, source: ModelSource, model: PeftModel, folder: Path, console: Console
) -> None:
    """Prepare to merge the untrained adapter, which makes every check without reading a weight."""
    with console.phase("preparing", "the merge"):
        if not source.gguf:
            check_merge(options, source, folder, console)
        if not writes_text(source):
            return

        with tempfile.TemporaryDirectory(prefix=".partial-", dir=folder.parent, ignore_cleanup_errors=True) as adapter:
            model.save_pretrained(adapter)
            source = dataclasses.replace(source, adapter=adapter)
            if source.gguf:
                from .merged_gguf import GgufMerge  # which needs the gguf package

                GgufMerge(options, source, folder, console)
            else:
                Merger(source, adapter, None)
