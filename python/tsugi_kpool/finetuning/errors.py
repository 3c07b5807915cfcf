"""The exceptions of ``finetune``, and the translation of other libraries' errors into a cause and a remedy."""

import contextlib
import errno
import re
from collections.abc import Iterator
from pathlib import Path

from ..util.texts import first_line


class FinetuneError(RuntimeError):
    """Fine-tuning cannot start or continue. The message gives the cause and a remedy."""


class FullDisk(FinetuneError, OSError):
    """The output folder's disk is full. Programs may also catch it as an ``OSError``."""

    def __init__(self, message: str):
        super().__init__(message)
        self.errno = errno.ENOSPC


class Interrupted(KeyboardInterrupt):
    """Training has saved a checkpoint and stopped, because of the signal with this number."""

    def __init__(self, signal: int):
        super().__init__("training was interrupted and saved; the same call resumes it")
        self.signal = signal


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__


def _kinds(error: BaseException) -> set[str]:
    return {kind.__name__ for each in _chain(error) for kind in type(each).__mro__}


def is_unreachable(error: BaseException) -> bool:
    return bool(_kinds(error) & {"OfflineModeIsEnabled", "ConnectionError", "TransportError", "TimeoutError"})


def is_out_of_memory(error: BaseException) -> bool:
    """Recognize CUDA's exception, and the plain ``RuntimeError`` of the CPU and MPS allocators."""
    phrases = (
        "out of memory",
        "can't allocate memory",
        "cannot allocate memory",
        "not enough memory",
        "invalid buffer size",
        "os error 1455",  # the page file of Windows is too small to map a file
    )
    is_named = isinstance(error, MemoryError) or type(error).__name__ == "OutOfMemoryError"
    return is_named or any(phrase in str(error).lower() for phrase in phrases)


@contextlib.contextmanager
def loading(name: str) -> Iterator[None]:
    """Explain any failure to fetch or load the model ``name``."""
    try:
        yield
    except FinetuneError:
        raise
    except Exception as error:  # the HTTP clients and file formats have no common base class
        raise FinetuneError(f"the model {name} could not be loaded: {_explain(name, error)}") from error


def _explain(name: str, error: Exception) -> str:
    kinds = _kinds(error)
    text, cause = str(error), first_line(error).rstrip(".")
    if any(map(is_out_of_memory, _chain(error))):
        return "it does not fit in memory. Pass --load-in-4bit or --dtype bfloat16, or choose a smaller model"
    if absence := _explain_absence(name, error):
        return absence
    if "trust_remote_code" in text:
        return "it comes with its own Python code. Read that code, and if you trust it, pass --trust-remote-code"
    if "does not recognize this architecture" in text:
        return "this version of transformers does not know its architecture. Run `pip install -U transformers`"
    if "ImportError" in kinds:
        return f"{cause}. Install the missing package"
    if "No space left" in text:
        return "the disk is full. Free some space, or set HF_HOME to a folder on another disk"
    return f"{cause}. Check that it is a complete causal language model in the format of transformers"


def _explain_absence(name: str, error: Exception) -> str | None:
    kinds, text = _kinds(error), str(error)
    page = f"https://huggingface.co/{name.partition(':')[0]}"  # without a type such as Q4_K_M
    statuses = {getattr(getattr(each, "response", None), "status_code", None) for each in _chain(error)}
    if "GatedRepoError" in kinds or "gated repo" in text:
        return f"it is gated. Request access at {page}, and log in with `hf auth login`"
    if "HFValidationError" in kinds and re.fullmatch(r"[\w./-]{2,}:[\w.-]+", name):
        return f"there is no such folder. For a model of Ollama, pass ollama:{name}"
    if "ValueError" in kinds and "config.json" in text and re.fullmatch(r"(?i)[\w.-]+/[\w.-]*gguf", name):
        return f"it has no config.json. For one of its GGUF files, pass a type of weights, as in {name}:Q4_K_M"
    if "RemoteEntryNotFoundError" in kinds and name.endswith(".gguf"):
        return "its repository on the Hub has no such file. Check the name"
    if "HFValidationError" in kinds or (not Path(name).exists() and name.startswith((".", "/", "~"))):
        return "there is no such folder. Pass a model's folder, or a Hub name such as owner/name"
    if "RepositoryNotFoundError" in kinds or statuses & {401, 403}:
        return (
            f"it is not a folder, and the Hub does not have it or denies access. Check the name at {page}; for a private "
            "or gated model, log in with `hf auth login`"
        )
    if is_unreachable(error) or "LocalEntryNotFoundError" in kinds:
        return "it is not cached, and the Hub is unreachable. Check the network and HF_HUB_OFFLINE, or pass a folder"
    return None
