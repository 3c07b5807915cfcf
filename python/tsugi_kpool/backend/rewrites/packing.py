"""Runs a decoder on a packed batch (``layout.py``), and probes whether that gives the results of the padded one.

The decoder gets one row of tokens with their positions. Only ``attention.py`` tells the sequences apart, so packing
needs a model whose tokens interact through nothing else. Callers get padded outputs.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from transformers import PreTrainedModel
from transformers.utils import ModelOutput

from ..calls import DecoderCalls
from ..plan import is_capturing
from . import attention, last_layer
from .arguments import Inputs
from .layout import Layout
from .probe import Mismatch, agree, noise
from .rewrite import CAPTURED
from .twin import TwinBuilder

INPUTS = ("input_ids", "inputs_embeds", "attention_mask", "position_ids")
#: Arguments that pass through a decoder, and that SDPA ignores.
_UNUSED = (
    "labels",
    "shift_labels",
    "num_items_in_batch",
    "logits_to_keep",
    "cu_seq_lens_q",
    "cu_seq_lens_k",
    "seq_idx",
)
#: Outputs that would have the packed shape, or that would be copies outside the loss's graph.
OUTPUTS = ("output_attentions", "output_hidden_states", "output_router_logits")
GENERATES = "the pass generates with a cache"
NOT_PADDING = "attention_mask does not just mark the padding"
#: The relative error of a token's hidden state up to which two passes agree. At the sizes of real models, rounding
#: gives up to 2e-5, and one wrong layer among 80 gives 5e-2.
TOLERANCE = 1e-3


def tokens_of(inputs: Inputs) -> Any:
    return inputs.get("input_ids") if inputs.get("inputs_embeds") is None else inputs["inputs_embeds"]


def option(decoder: PreTrainedModel, inputs: Inputs, name: str) -> Any:
    return getattr(decoder.config.get_text_config(), name, None) if inputs.get(name) is None else inputs[name]


def decline(decoder: PreTrainedModel, calls: DecoderCalls, inputs: Inputs) -> str | None:
    if calls.packing is False:
        return "packing is False"
    if is_capturing():
        return CAPTURED
    if any(inputs.get(name) is not None for name in ("cache", "past_key_values")) and not torch.is_grad_enabled():
        return GENERATES

    # The config asks for a cache by default, which training does not need.
    drops_cache = calls.packing and decoder.training and not inputs.get("use_cache")
    if option(decoder, inputs, "use_cache") and not drops_cache:
        return "the pass returns a cache; pass use_cache=False"
    return refuse_arguments(decoder, inputs, INPUTS)


def refuse_arguments(decoder: PreTrainedModel, inputs: Inputs, known: tuple[str, ...]) -> str | None:
    """Return why a call cannot be packed because of its outputs, its shapes, or a tensor that is not ``known``."""
    for name in OUTPUTS:
        if option(decoder, inputs, name) not in (None, False):
            return f"the pass has {name}"
    for name, value in inputs.items():
        if not isinstance(value, int | None) and name not in known and name not in _UNUSED:
            return f"the pass has {name}"
    return _refuse_shapes(inputs)


def _refuse_shapes(inputs: Inputs) -> str | None:
    tokens, mask, positions = tokens_of(inputs), inputs.get("attention_mask"), inputs.get("position_ids")
    shape = tokens.shape[:2]
    if tokens.is_meta or (mask is not None and not (type(mask) is Tensor and mask.shape == shape)):
        return NOT_PADDING
    if positions is not None and positions.shape not in (shape, (1, shape[1])):
        return f"position_ids has the shape {list(positions.shape)}"
    return None


def refuse_masked_tokens(backbone: PreTrainedModel, inputs: Inputs, padding: np.ndarray, *names: str) -> str | None:
    """Return a refusal if a masked position has a token other than the config's of these names.

    Such a token is there to be read, like those with which ColBERT expands a query.
    """
    if inputs.get("input_ids") is None:
        return None

    config = backbone.config.get_text_config()
    masked = np.unique(inputs["input_ids"].cpu().numpy()[padding]).tolist()
    fillers = [token for name in names for token in np.ravel(getattr(config, name, [])).tolist()]
    others = [token for token in masked if token not in fillers]
    if not others or (len(masked) == 1 and getattr(config, "pad_token_id", None) is None):
        return None
    return "masked positions hold tokens that the caller may read; if those are padding, set config.pad_token_id"


class Batch:
    """The sequences of a padded batch, on the host.

    Attributes:
        real: [rows, length], false for padding.
        starts: True for the first token of each sequence.
        leading: True for the padding before a row's first token.
    """

    def __init__(self, inputs: Inputs):
        self._inputs = inputs
        mask, given = inputs.get("attention_mask"), inputs.get("position_ids")
        shape = tokens_of(inputs).shape[:2]
        self.real = np.ones(shape, bool) if mask is None else mask.bool().cpu().numpy()
        self.positions = np.broadcast_to(np.arange(shape[1]) if given is None else given.cpu().numpy(), shape)

        # Without a mask, transformers starts a new sequence wherever the positions jump.
        follows = self.real[:, :-1] if mask is not None else np.diff(self.positions) == 1
        self.starts = self.real & ~np.pad(follows, ((0, 0), (1, 0)))
        self.leading = ~self.real.cumsum(1).astype(bool)

    def layout(self, device: torch.device, shares_prefixes: bool, isolated: np.ndarray | None) -> Layout:
        keys = np.arange(self.real.size)  # which all differ
        if shares_prefixes and self._inputs.get("inputs_embeds") is None:
            keys = self._inputs["input_ids"].cpu().numpy().astype(np.int64) << 32 | self.positions
        return Layout(self.real, self.starts, keys, device, isolated)


def run_packed(forward: Callable[..., ModelOutput], inputs: Inputs, layout: Layout) -> ModelOutput:
    tokens = tokens_of(inputs)
    positions = inputs.get("position_ids")
    if positions is None:
        positions = torch.arange(tokens.shape[1], device="cpu")

    packed = {
        "input_ids" if inputs.get("inputs_embeds") is None else "inputs_embeds": layout.pack(tokens),
        "position_ids": layout.pack(positions.expand(tokens.shape[:2])),
        "attention_mask": attention.packed_mask(layout.device),
        attention.LAYOUT: layout,
        "use_cache": False,
        "return_dict": True,
    }
    output = forward(**inputs | packed)
    output["last_hidden_state"] = layout.unpack(output.last_hidden_state)
    return output


def float_outputs(output: Mapping[str, object]) -> set[str]:
    """Return the names of those of a model's outputs that hold activations."""

    def has_floats(value: object) -> bool:
        if isinstance(value, tuple | list):
            return any(map(has_floats, value))
        return isinstance(value, Tensor) and value.is_floating_point()

    return {name for name, value in output.items() if has_floats(value)}


# ---- the probe -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class CallForm:
    """What a call consists of. Models derive missing arguments in their own ways, so each form gets its own probe."""

    has_mask: bool = True
    has_positions: bool = False
    #: The width of ``inputs_embeds``, or None for ``input_ids``.
    width: int | None = None
    options: tuple[tuple[str, object], ...] = (("use_cache", False),)
    #: The model's attention windows that are shorter than the batch, in ascending order.
    windows: tuple[int, ...] = ()


@dataclass(frozen=True)
class Packing:
    """What a probe has shown to be equal, beyond skipping padding."""

    #: False with dropout, because each row must draw its own mask.
    shares_prefixes: bool
    computes_left_padding: bool
    narrows_last_layer: bool


def verify(find_block: last_layer.FindBlock, decoder: nn.Module, form: CallForm) -> Packing:
    """Compare a packed and a padded pass of the decoder's twin, or raise :class:`Mismatch`."""
    twin = TwinBuilder({window: 3 + rank for rank, window in enumerate(form.windows)}).twin_of(decoder)
    inputs = probe_batch(decoder, form)
    batch = Batch(inputs)
    isolated = batch.leading & np.roll(batch.real, -1, 1)
    layout = batch.layout(torch.device("cpu"), True, isolated)

    with torch.no_grad(), WithoutDropout() as dropout:
        padded = twin.forward(**inputs, return_dict=True)
        if others := float_outputs(padded) - {"last_hidden_state"}:
            raise Mismatch(f"the decoder returns {min(others)}")
        try:
            with FarIntoTheRow(len(layout.kept)):
                packed = run_packed(twin.forward, inputs, layout)
        except Exception as error:
            raise Mismatch(
                "the probe failed on a packed batch: the model has attention or layers of its own"
            ) from error

    def agrees_at(output: ModelOutput, positions: np.ndarray) -> bool:
        chosen = torch.from_numpy(positions)
        return agree(output.last_hidden_state[chosen], padded.last_hidden_state[chosen], TOLERANCE)

    if not agrees_at(packed, batch.real):
        raise Mismatch("the probe gave a different result: the model has its own positions, masks or layers")

    read = batch.real & (np.arange(batch.real.shape[1]) % 2 == 1)
    narrow = last_layer.narrowed(find_block, twin, last_layer.select(layout, read, math.nan))
    try:
        with torch.no_grad(), WithoutDropout():
            narrows = agrees_at(run_packed(narrow.forward, inputs, layout), read)
    except Exception:  # the block takes other arguments, or has other results
        narrows = False
    return Packing(not dropout.was_used, agrees_at(packed, isolated), narrows)


def probe_batch(model: nn.Module, form: CallForm) -> Inputs:
    """Return three rows. The first two share a prefix, the second is padded on the right, and the third on the left."""
    config = model.config.get_text_config()  # type: ignore[operator, union-attr]
    ids = (3 + 5 * torch.arange(24)).view(3, 8) % config.vocab_size
    ids[1, :3] = ids[0, :3]

    # Some models look for these tokens, for example to count positions.
    for name, column in (("pad_token_id", 4), ("eos_token_id", 5), ("bos_token_id", 6)):
        token = getattr(config, name, None)
        token = token[0] if isinstance(token, Sequence) and token else token
        if isinstance(token, int) and 0 <= token < config.vocab_size:
            ids[0, column] = token

    inputs: Inputs = dict(form.options)
    if form.width is None:
        inputs["input_ids"] = ids
    else:
        inputs["inputs_embeds"] = noise(3, 8, form.width) * form.width**-0.5

    if form.has_mask:
        inputs["attention_mask"] = torch.tensor([[1] * 8, [1] * 7 + [0], [0] * 2 + [1] * 6])
    if form.has_positions:
        last_row = [1, 1, 0, 1, 2, 3, 7, 8] if form.has_mask else [2, 3, 4, 0, 1, 2, 7, 8]
        is_one_sequence = not form.has_mask and inputs["use_cache"]
        inputs["position_ids"] = torch.tensor([range(8), range(8), range(2, 10) if is_one_sequence else last_row])
    return inputs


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
