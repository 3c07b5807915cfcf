"""``load_gguf``: a GGUF model for PEFT and TRL."""

import os

import torch
from transformers import PreTrainedModel, PreTrainedTokenizerBase

from ...backend.core.plan import FLOATS
from ..errors import loading
from .model import choose_dtype
from .source import open_gguf


def load_gguf(
    model: str | os.PathLike[str], *, dtype: torch.dtype | None = None, device: str | torch.device = "cpu"
) -> tuple[PreTrainedModel, PreTrainedTokenizerBase]:
    """Load a frozen causal language model and its tokenizer from a GGUF file, without decoding its weights.

    Args:
        model: A path, ``OWNER/REPOSITORY/FILE.gguf`` on the Hub, or ``ollama:NAME`` in the local store of Ollama.
        dtype: The dtype of the activations. By default, it is the fastest on this device.
        device: On the CPU, the weights stay in the mapped file, which must not change while the model is in use.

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

    name, device = os.path.expanduser(model), torch.device(device)
    stored = open_gguf(name)
    with loading(name):
        return stored.load(device, dtype or choose_dtype(None, device, stored.config.model_type)), stored.tokenizer
