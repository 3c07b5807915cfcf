"""What the writer needs to know of a model that it converts, and of its weights."""

from typing import Any, Protocol

import torch
from transformers import PretrainedConfig, PreTrainedTokenizerBase


class Source(Protocol):
    """A model without its weights."""

    @property
    def config(self) -> PretrainedConfig: ...

    @property
    def tokenizer(self) -> PreTrainedTokenizerBase: ...

    @property
    def trust_remote_code(self) -> bool: ...

    @property
    def stop_ids(self) -> list[int]: ...

    def chat_settings(self) -> dict[str, Any]: ...


class Stored(Protocol):
    @property
    def dtype(self) -> torch.dtype: ...


class Checkpoint(Protocol):
    """A model's weights, which are read one at a time."""

    keys: dict[str, str]

    def __getitem__(self, key: str) -> torch.Tensor: ...

    def stored(self, key: str) -> Stored: ...
