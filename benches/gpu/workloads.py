"""The contenders and the workloads of the benchmark of whole steps. Importing this module loads no library."""

import random
from collections.abc import Callable
from typing import NamedTuple

OURS = "tsugi-kpool"
UNSLOTH = "Unsloth"
PURE_PYTHON = "pure Python"
LIGER = "PEFT with Liger"
COMPILED = "compiled PEFT"
CONTENDERS = (OURS, UNSLOTH, LIGER, COMPILED, PURE_PYTHON)
COMPILING = (UNSLOTH, COMPILED)

#: The model of the stage "pretrained". The checkpoints with random weights get its tokenizer.
PRETRAINED = "HuggingFaceTB/SmolLM2-135M-Instruct"
_LONGEST_CHAT = 2048


class Batches(NamedTuple):
    rows: int
    #: Draws the length of a row.
    length: Callable[[random.Random], int]
    accumulation: int = 1
    timed_steps: int = 3


def _lognormal(mean: float, deviation: float) -> Callable[[random.Random], int]:
    return lambda draw: min(_LONGEST_CHAT, int(draw.lognormvariate(mean, deviation)))


BATCHES = {
    "dense": Batches(4, lambda _: 2048),
    "chat": Batches(16, _lognormal(6.0, 0.6), timed_steps=5),
    # The batch of Unsloth's notebooks, with rows as long as Alpaca's. Most steps come after the captures of graphs.
    "small": Batches(2, _lognormal(5.3, 0.5), accumulation=4, timed_steps=24),
    "long": Batches(1, lambda _: 16384),
}


class Setup(NamedTuple):
    """A model with its adapter, and the batches that are timed on it."""

    model: str
    batches: tuple[str, ...]
    is_nf4: bool = False
    is_checkpointed: bool = False
    dropout: float = 0.0

    @property
    def base(self) -> str:
        return f"{self.model} in NF4" if self.is_nf4 else self.model

    @property
    def name(self) -> str:
        return self.base + ", checkpointing" * self.is_checkpointed + ", dropout" * bool(self.dropout)


SETUPS = (
    Setup("1B", ("dense", "chat", "small")),
    Setup("1B", ("dense",), dropout=0.05),
    Setup("1B", ("long",), is_checkpointed=True),
    Setup("8B", ("dense", "small")),
    Setup("8B", ("dense", "small"), is_nf4=True, is_checkpointed=True),
    Setup("MoE", ("dense",)),
)
BASES = tuple(dict.fromkeys(setup.base for setup in SETUPS))


def folder_of(model: str, is_short: bool) -> str:
    """A short checkpoint has two layers, and serves to rehearse."""
    return f"{model}-short" if is_short else model
