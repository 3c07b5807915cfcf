"""``load_gguf``: a GGUF model for PEFT and TRL."""

import os

import torch
from transformers import PreTrainedModel, PreTrainedTokenizerBase

from ...backend.core.plan import FLOATS
from ...backend.frozen import read_ahead
from ...util.warn import warn_user
from ..errors import loading
from .decoding import decode_all, decode_if_room
from .model import choose_dtype
from .source import open_gguf

#: The share of a GPU's free memory that decoded weights take by default. The caller's batches are unknown.
_DECODED_SHARE = 0.5


def load_gguf(
    model: str | os.PathLike[str],
    *,
    dtype: torch.dtype | None = None,
    device: str | torch.device = "cpu",
    decode: bool | None = None,
) -> tuple[PreTrainedModel, PreTrainedTokenizerBase]:
    """Load a frozen causal language model and its tokenizer from a GGUF file.

    Args:
        model: A file or its folder, ``OWNER/REPOSITORY:Q4_K_M`` or ``OWNER/REPOSITORY/FILE.gguf`` on the Hub, or
            ``ollama:NAME`` in the local store of Ollama.
        dtype: The dtype of the activations. By default, it is the fastest on this device.
        device: On the CPU, the weights stay in the mapped file, which must not change while the model is in use.
        decode: Whether to decode the weights once, into ``dtype``, instead of in every pass. By default, a GPU does so
            if they then take at most half of its free memory, unless there are several ranks, which must all agree.

    Returns:
        The model, and the tokenizer with the prompts of its engine. It has no chat template if those are not known.

    Raises:
        FinetuneError: The file is missing or damaged, or its architecture or tokenizer is not supported.
    """
    if not isinstance(model, str | os.PathLike):
        raise TypeError(f"load_gguf: model is {model!r:.60}, expected a path or a name")
    if dtype not in (None, *FLOATS):
        raise ValueError(
            f"load_gguf: dtype is {dtype!r}, expected torch.float32, torch.bfloat16, torch.float16 or None"
        )
    if not isinstance(decode, bool | None):
        raise TypeError(f"load_gguf: decode is {decode!r:.60}, expected True, False or None")

    name, device = os.path.expanduser(model), torch.device(device)
    stored = open_gguf(name)
    for difference in stored.differences:
        warn_user(difference)

    with loading(name):
        base = stored.load(device, dtype or choose_dtype(None, device, stored.config.model_type))
        if decode:
            decode_all(base)
        elif decode is None and not _has_other_ranks():
            decode_if_room(base, _DECODED_SHARE)
    read_ahead.enable(base, base.get_output_embeddings().weight)
    return base, stored.tokenizer


def _has_other_ranks() -> bool:
    has_group = torch.distributed.is_available() and torch.distributed.is_initialized()
    return (torch.distributed.get_world_size() if has_group else int(os.environ.get("WORLD_SIZE", 1))) > 1
