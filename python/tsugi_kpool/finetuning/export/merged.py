"""Write a merged model's folder: new weights beside the base model's own files, which older tools can read."""

import contextlib
import dataclasses
import json
import math
import re
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
from huggingface_hub import list_repo_files

from ...data import Report
from ...util import system
from ..config import FinetuneConfig
from ..console import Console
from ..disk import require_space
from ..errors import FinetuneError
from ..folder import CHAT_SETTINGS, LABELS
from ..gguf.read.manifest import TRAINED_TEMPLATE
from ..gguf.write import GGUF_FILE
from ..models.base_weights import require_base_of_merge
from ..models.checkpoint import Checkpoint
from ..models.files import find_file
from ..models.model import load_adapter
from ..models.source import ModelSource, open_model
from ..tasks import task_for, writes_text
from ..tasks.base import Row
from .engines import EngineFiles
from .merged_weights import Merger, base_checkpoint
from .modelfile import has_our_modelfile

_COPIED = re.compile(
    r"(?!adapter_|train|\w+_results|.*\.index\.json)([^/]+\.(json|jinja|model(\.v\d+)?|tiktoken|txt|py)|LICENSE|NOTICE)"
)
#: The files of an earlier model that must not stay beside a new one.
_REPLACED = ("model*.safetensors*", "chat_template.*", "config.json", "Modelfile", GGUF_FILE, LABELS)
_REPLACED_IN_GGUF = ("mmproj.gguf", "mmproj-[2-9].gguf", TRAINED_TEMPLATE)


class Merged(NamedTuple):
    #: The error of rounding, relative to the adapter's update.
    rounding: float
    #: The commands that run the model in other engines.
    commands: list[str]


def check_merge(
    options: FinetuneConfig, source: ModelSource, folder: Path, console: Console, dtype: str | None = None
) -> EngineFiles | None:
    """Refuse a disk that is too full for the merged model, and warn if a language model gets no GGUF file."""
    stored = getattr(torch, dtype) if dtype else None
    checkpoint = base_checkpoint(source, stored)
    if not writes_text(source):
        if options.gguf not in (None, "none"):
            raise FinetuneError(f"--gguf {options.gguf} is for causal language models, but {source.base} is an encoder")
        require_space(folder, checkpoint.nbytes(stored or torch.float32), "Free some space")
        return None

    engines = EngineFiles(source, checkpoint, folder, options.gguf, console)
    smaller = "none" if options.gguf == "q8_0" else "q8_0 or --gguf none"
    remedy = f"Free some space, or pass --gguf {smaller}" if engines.nbytes else "Free some space"
    require_space(folder, checkpoint.nbytes(stored) + engines.nbytes, remedy)
    return engines


def check_folder(folder: Path, adapter: Path, source: ModelSource) -> None:
    is_ours = folder == adapter / "merged" or has_our_modelfile(folder) or _is_our_classifier(folder)
    base = Path(source.base).resolve()
    if folder.resolve() in (adapter.resolve(), base.parent if base.is_file() else base) or (
        folder.exists() and not (folder.is_dir() and (is_ours or not any(folder.iterdir())))
    ):
        raise FinetuneError(f"{folder} already holds other files. Choose a new folder for the merged model")


def write_merged(
    options: FinetuneConfig,
    adapter: Path,
    folder: Path,
    console: Console,
    trained: ModelSource | None = None,
    dtype: str | None = None,
    rows: Sequence[Row] = (),
) -> Merged:
    """Merge a saved adapter into its base. A base in GGUF is then checked on these trained ``rows``.

    Args:
        trained: The model that this process has trained. Its GGUF file is still open, whatever has its name now.
    """
    options = dataclasses.replace(options, base=None if trained else options.base, chat_template=None, thinking=None)
    source = open_model(dataclasses.replace(options, model=str(adapter)), stored=trained.gguf if trained else None)
    check_folder(folder, adapter, source)

    with _replacing(folder) as staging, console.phase("merging", f"into {folder}"):
        for settings in filter(None, (find_file(str(adapter), name) for name in (CHAT_SETTINGS, LABELS))):
            shutil.copyfile(settings, staging / settings.name)

        if source.gguf:
            require_base_of_merge(source)
            return _write_gguf(options, source, staging, folder, rows, console)

        engines = check_merge(options, source, folder, console, dtype)  # which downloads the weights
        require_base_of_merge(source)
        if source.labels() and not writes_text(source):
            rounding = _write_classifier(options, source, staging, dtype)
        else:
            rounding = _write_language_model(options, source, staging, dtype, console)
        require_base_of_merge(source)  # its files are opened by name, and may have been replaced meanwhile
        if engines is not None:
            engines.write(staging, Checkpoint(str(staging), torch.float32))
    return Merged(rounding, engines.commands() if engines else [])


@contextlib.contextmanager
def _replacing(folder: Path) -> Iterator[Path]:
    """Yield a folder whose files then replace those of ``folder``. A failure leaves the previous model whole."""
    staging = folder.resolve().with_name(f".{folder.resolve().name}.partial")
    shutil.rmtree(staging, ignore_errors=True)
    staging.mkdir(parents=True)
    try:
        yield staging
        folder.mkdir(exist_ok=True)
        new = list(staging.iterdir())
        stale = [file for pattern in (*_REPLACED, *_REPLACED_IN_GGUF) for file in folder.glob(pattern)]
        for file in (*stale, *(folder / each.name for each in new)):
            if system.is_open_elsewhere(file):
                raise FinetuneError(f"{file} is open in another program. Close it, and run the same command again")

        for file in stale:
            file.unlink()
        for file in new:
            system.replace(file, folder / file.name)
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def _write_gguf(
    options: FinetuneConfig, source: ModelSource, staging: Path, folder: Path, rows: Sequence[Row], console: Console
) -> Merged:
    from .merged_gguf import GgufMerge  # which needs the gguf package

    rounding = GgufMerge(options, source, folder, console).write(staging, rows)
    engines = EngineFiles(source, None, folder, options.gguf, console)
    engines.write_modelfile(staging)
    return Merged(rounding, engines.commands())


def _is_our_classifier(folder: Path) -> bool:
    return all((folder / name).is_file() for name in (LABELS, CHAT_SETTINGS, "config.json"))


def _write_classifier(options: FinetuneConfig, source: ModelSource, folder: Path, dtype: str | None) -> float:
    """An encoder is small, and gets a new head and config, so it is merged in memory."""
    base = task_for(source, Report()).load(dataclasses.replace(options, dtype="float32"), torch.device("cpu"))
    before = {name: value.clone() for name, value in base.state_dict().items()}
    merged = load_adapter(base, str(source.adapter)).merge_and_unload()

    after, stored = merged.state_dict(), getattr(torch, dtype or "float32")
    changed = [name for name, value in before.items() if not torch.equal(value, after[name])]
    update = math.hypot(*(float((after[name] - before[name]).norm()) for name in changed))
    error = math.hypot(*(float((after[name] - after[name].to(stored)).norm()) for name in changed))
    merged.to(stored).save_pretrained(folder)
    source.tokenizer.save_pretrained(folder)
    return error / update if update else 0.0


def _write_language_model(
    options: FinetuneConfig, source: ModelSource, folder: Path, dtype: str | None, console: Console
) -> float:
    original = open_model(dataclasses.replace(options, model=source.base, base=None))
    merger = Merger(source, str(source.adapter), getattr(torch, dtype) if dtype else None)
    with console.phase("merging", "tensors", len(merger.checkpoint.keys)):
        merger.write(folder)
    for file in _files_of(source.base):
        if file.name != LABELS and not (folder / file.name).exists():
            shutil.copyfile(file, folder / file.name)
    _update_files(folder, source, original, merger, dtype)
    return merger.rounding


def _files_of(model: str) -> list[Path]:
    """Return a model's files, without its weights and without what an earlier training left beside them."""
    if not Path(model).is_dir():
        with contextlib.suppress(Exception):  # offline, the files that training needed are cached
            for name in filter(_COPIED.fullmatch, list_repo_files(model)):
                find_file(model, name)
    folder = (find_file(model, "config.json") or Path(model, "config.json")).parent
    return [file for file in folder.iterdir() if file.is_file() and _COPIED.fullmatch(file.name)]


def _update_files(folder: Path, source: ModelSource, original: ModelSource, merger: Merger, dtype: str | None) -> None:
    """Change in the copied files only what merging or training has changed."""

    def update(name: str, changes: dict[str, Any], removed: tuple[str, ...] = ()) -> None:
        file = folder / name
        values = json.loads(file.read_bytes()) if file.exists() else {}
        new = {key: value for key, value in (values | changes).items() if key not in removed}
        if new != values:
            file.write_text(json.dumps(new, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")

    config, tokenizer = json.loads((folder / "config.json").read_bytes()), source.tokenizer
    changes: dict[str, Any] = {"tie_word_embeddings": False} if merger.unties else {}
    changes |= {key: dtype for key in ("dtype", "torch_dtype") if dtype and key in config}
    changes |= {"text_config": config["text_config"] | changes} if "text_config" in config else {}
    update("config.json", changes, ("quantization_config",) * merger.checkpoint.is_dequantized)
    if source.stop_ids != original.stop_ids:
        update("generation_config.json", {"eos_token_id": source.stop_ids})
    if tokenizer.eos_token != original.tokenizer.eos_token:
        update("tokenizer_config.json", {"eos_token": tokenizer.eos_token})
        if (folder / "special_tokens_map.json").exists():
            update("special_tokens_map.json", {"eos_token": tokenizer.eos_token})
    if tokenizer.chat_template != original.tokenizer.chat_template:
        template = tokenizer.get_chat_template()
        (folder / "chat_template.jinja").write_text(template, encoding="utf-8", newline="")
        update("tokenizer_config.json", {"chat_template": template})
        if (folder / "chat_template.json").exists():
            update("chat_template.json", {"chat_template": template})
