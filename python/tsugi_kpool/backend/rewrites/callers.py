"""What the model around a decoder reads of its output. Packing may leave out only the padding that nobody reads."""

import contextlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from transformers import PreTrainedModel
from transformers.utils import ModelOutput

from .packing import Inputs, tokens_of

IGNORED = -100
BYPASSED = "the model calls the parts of its decoder by itself"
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


def positions_read(model: PreTrainedModel, inputs: Inputs) -> Tensor | None:
    """Return the positions that this call's loss depends on, or None if it may depend on all."""
    mask, labels = inputs.get("attention_mask"), inputs.get("labels")
    if not isinstance(mask, Tensor) or mask.ndim != 2:
        return None

    if any(cls.__name__.endswith("ForSequenceClassification") for cls in type(model).__mro__):
        return _pooled(model, inputs, mask)
    if not (model.can_generate() or type(model).__name__.endswith("ForTokenClassification")):
        return None
    if not has_labels(inputs):
        # The caller has labels of its own. As collators write them, a row's first token is predicted from left padding.
        return F.pad(mask, (0, 1))[:, 1:].bool()

    read = targets_of(inputs) != IGNORED
    if isinstance(labels, Tensor) and labels.shape == read.shape:
        read = read | (labels != IGNORED)  # some models do not shift their labels
    return read


def _pooled(model: PreTrainedModel, inputs: Inputs, mask: Tensor) -> Tensor:
    """A classifier reads the first token, or the last that is not its config's padding, whatever the mask says."""
    padding_token = model.config.get_text_config().pad_token_id
    columns = torch.arange(mask.shape[1], device=tokens_of(inputs).device)
    if padding_token is None or inputs.get("input_ids") is None:
        last = columns[-1:].expand(len(mask))
    else:
        last = (columns * (inputs["input_ids"] != padding_token)).argmax(1)
    return (columns == last[:, None]) | (columns == 0)
