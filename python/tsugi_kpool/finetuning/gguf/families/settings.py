"""What a GGUF file says about its decoder, with checks of each type and range."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TypeVar

import torch
from torch import Tensor

from ..errors import UnsupportedError

T = TypeVar("T")
#: Arguments of a config of transformers.
Fields = dict[str, object]
EMBEDDING, OUTPUT = "token_embd.weight", "output.weight"


@dataclass
class Settings:
    architecture: str
    #: By the key after ``ARCHITECTURE.``.
    values: Mapping[str, object]
    #: By the name of each tensor.
    shapes: Mapping[str, torch.Size]
    #: Reads the values of a small tensor.
    vector: Callable[[str], Tensor]

    def get(self, key: str, kind: type[T], default: T | None = None) -> T:
        """Return a value, which must exist unless it has a default."""
        value = self.values.get(key, default)
        if value is None:
            raise UnsupportedError(f"its metadata has no {self.architecture}.{key}")
        if not isinstance(value, kind):
            raise self.unexpected(key, f"a value of the type {kind.__name__}")
        return value

    def size(self, key: str, default: int | None = None) -> int:
        value = self.get(key, int, default)
        most = {"block_count": len(self.shapes), "context_length": 2**31}.get(key, 2**20)
        if not 0 < value <= most:
            raise self.unexpected(key, f"a number from 1 to {most:,}")
        return value

    def positive(self, key: str, default: float | None = None) -> float:
        """Return a number without the digits that float32 has added to it."""
        value = self.get(key, float, default)
        if not 0 < value < math.inf:
            raise self.unexpected(key, "a positive number")
        return float(f"{value:.7g}")

    def per_layer(self, key: str, default: int | None = None) -> list[int]:
        """Return a count or a flag for each layer. The file may give one for all."""
        value = self.get(key, object, default)
        values = value if isinstance(value, list) else [value] * self.layers
        valid = [each for each in values if isinstance(each, int) and 0 <= each <= 2**20]
        if len(valid) < max(len(values), self.layers) or not any(valid):
            raise self.unexpected(key, f"a positive number, or a value for each of {self.layers} layers")
        return valid[: self.layers]

    def shape(self, tensor: str) -> torch.Size:
        if tensor not in self.shapes:
            raise UnsupportedError(f"it has no tensor {tensor}")
        return self.shapes[tensor]

    def unexpected(self, key: str, expected: str) -> UnsupportedError:
        value = self.values.get(key)
        shown = f"{value:,}" if type(value) is int else f"{value!r:.60}"
        return UnsupportedError(f"its {self.architecture}.{key} is {shown}, expected {expected}")

    @property
    def layers(self) -> int:
        """The number of layers, without those for speculative decoding."""
        stored = self.size("block_count")
        speculative = self.get("nextn_predict_layers", int, 0)
        if not 0 <= speculative < stored:
            raise self.unexpected("nextn_predict_layers", f"fewer than its {stored} layers")
        return stored - speculative

    @property
    def head_dim(self) -> int:
        return self.size("attention.key_length", self.size("embedding_length") // self.size("attention.head_count"))

    @property
    def key_value_heads(self) -> list[int]:
        """A recurrent layer may have none."""
        return self.per_layer("attention.head_count_kv", self.size("attention.head_count"))
