"""The forms of a call, and the small batches and modes with which probes stand in for them."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from ..base.arguments import Inputs
from ..probing.probe import noise

#: The relative error of a token's hidden state up to which two passes agree. At the sizes of real models, rounding
#: gives up to 2e-5, and one wrong layer among 80 gives 5e-2.
TOLERANCE = 1e-3


@dataclass(frozen=True)
class CallForm:
    """What a call consists of. Models derive missing arguments in their own ways, so each form gets its own probe."""

    has_mask: bool = True
    has_positions: bool = False
    #: The names of those that the call has.
    token_types: tuple[str, ...] = ()
    #: The width of ``inputs_embeds``, or None for ``input_ids``.
    width: int | None = None
    options: tuple[tuple[str, object], ...] = (("use_cache", False),)
    #: The model's attention windows that are shorter than the batch, in ascending order.
    windows: tuple[int, ...] = ()
    is_decoder: bool = True
    is_causal: bool = True
    is_recurrent: bool = False

    @property
    def is_usual(self) -> bool:
        """False for a decoder that is made bidirectional."""
        return self.is_causal == self.is_decoder


def probe_batch(model: nn.Module, form: CallForm, has_gap: bool = False) -> Inputs:
    """Return three rows. The first two share a prefix, and the second is padded on the right.

    The third is padded on the left for a decoder, and may have a gap.
    """
    config = model.config.get_text_config()  # type: ignore[operator, union-attr]
    ids = (3 + 5 * torch.arange(24)).view(3, 8) % config.vocab_size
    ids[1, :3] = ids[0, :3]

    # Some models look for these tokens, for example to count positions.
    for name, column in (("pad_token_id", 4), ("eos_token_id", 5), ("bos_token_id", 6)):
        token = getattr(config, name, None)
        token = token[0] if isinstance(token, Sequence) and token else token
        if isinstance(token, int) and 0 <= token < config.vocab_size:
            ids[0, column] = token

    inputs: Inputs = dict(form.options) | {name: torch.zeros_like(ids) for name in form.token_types}
    if form.width is None:
        inputs["input_ids"] = ids
    else:
        inputs["inputs_embeds"] = noise(3, 8, form.width) * form.width**-0.5

    if form.has_mask:
        mask = inputs["attention_mask"] = torch.ones_like(ids)
        mask[1, 7 if form.is_causal else 6 :] = 0
        mask[2, :2] = not form.is_decoder
        mask[2, 4] = not has_gap
    if form.has_positions:
        last_row = [1, 1, 0, 1, 2, 3, 7, 8] if form.has_mask else [2, 3, 4, 0, 1, 2, 7, 8]
        is_one_sequence = not form.has_mask and form.is_causal and inputs.get("use_cache")
        inputs["position_ids"] = torch.tensor([range(8), range(8), range(2, 10) if is_one_sequence else last_row])
    return inputs


def first_tokens_of(shape: tuple[int, ...]) -> np.ndarray:
    is_first = np.zeros(shape, bool)
    is_first[:, 0] = True
    return is_first


def float_outputs(output: Mapping[str, object]) -> set[str]:
    """Return the names of those of a model's outputs that hold activations."""

    def has_floats(value: object) -> bool:
        if isinstance(value, tuple | list):
            return any(map(has_floats, value))
        return isinstance(value, Tensor) and value.is_floating_point()

    return {name for name, value in output.items() if has_floats(value)}


class WithoutDropout(TorchFunctionMode):
    """Skips dropout of single elements, whose distribution packing keeps. Other randomness ends the probe."""

    was_used = False

    def __torch_function__(
        self, function: Callable[..., object], types: object, args: tuple[Any, ...] = (), kwargs: Inputs | None = None
    ) -> object:
        kwargs = kwargs or {}
        if function is F.dropout:
            self.was_used |= bool(kwargs["p"] and kwargs["training"])
            return args[0]
        if kwargs.get("dropout_p"):
            self.was_used = True
            kwargs = kwargs | {"dropout_p": 0.0}
        return function(*args, **kwargs)


class FarIntoTheRow(TorchFunctionMode):
    """Shifts every range over the packed row, as if many sequences came before.

    A model that numbers the tokens itself may do so only for an effect that begins after thousands of them.
    """

    def __init__(self, length: int):
        super().__init__()
        self._length = length

    def __torch_function__(
        self, function: Callable[..., Any], types: object, args: tuple[object, ...] = (), kwargs: Inputs | None = None
    ) -> object:
        result = function(*args, **(kwargs or {}))
        return result + 2**20 if function is torch.arange and len(result) == self._length else result
