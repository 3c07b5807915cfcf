"""What the model around a decoder reads of its output. Packing may leave out only the padding that nobody reads."""

import contextlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass

import torch.nn.functional as F
from torch import Tensor, nn
from transformers.utils import ModelOutput

from ...core.refusal import Refusal
from .arguments import Inputs

IGNORED = -100
BYPASSED = Refusal("the model calls the parts of its decoder by itself")
#: Replaces a decoder's pass. It gets a function that runs that pass.
Intercept = Callable[[Callable[[], ModelOutput]], ModelOutput]


@dataclass(frozen=True)
class Caller:
    """The model that is calling a decoder."""

    decoder: nn.Module
    #: [rows, length], true where a label or a pooler reads. None if that may be anywhere.
    read: Tensor | None = None
    #: Whether the outputs of the other positions reach nobody. The user's program cannot tell a packed pass then.
    hides_the_rest: bool = False
    intercept: Intercept | None = None
    #: The output layer, if TRL multiplies by its weight.
    fused_head: nn.Module | None = None
    #: Whether a cache would reach nobody either.
    hides_the_cache: bool = False
    #: Whether all this was concluded from the call stack.
    is_guess: bool = False

    @classmethod
    def under_trainer(cls, decoder: nn.Module, read: Tensor | None) -> "Caller":
        return cls(decoder, read, hides_the_rest=True, hides_the_cache=True, is_guess=True)


current: ContextVar[Caller | None] = ContextVar("caller", default=None)


@contextlib.contextmanager
def calling(caller: Caller | None) -> Iterator[None]:
    token = current.set(caller)
    try:
        yield
    finally:
        current.reset(token)


def caller_of(decoder: nn.Module) -> Caller | None:
    caller = current.get()
    return caller if caller is not None and caller.decoder is decoder else None


def has_labels(inputs: Inputs) -> bool:
    return isinstance(inputs.get("labels"), Tensor) or isinstance(inputs.get("shift_labels"), Tensor)


def targets_of(inputs: Inputs) -> Tensor:
    """Return the label that each position of a causal LM predicts."""
    shifted = inputs.get("shift_labels")
    return F.pad(inputs["labels"], (0, 1), value=IGNORED)[..., 1:] if shifted is None else shifted
