"""Decode the weights of a GGUF model once, on a GPU that has room for them. It then runs as a dense model does.

``train`` decodes if that leaves room for the optimizer, the loss and a pass. The other commands do so if the weights
take at most 3/4 of the free memory. Otherwise each pass decodes one layer at a time, and generation does so for each
token. Types that only the CPU can decode are decoded once if they fit, even if the others do not.
"""

from collections.abc import Iterator, Sequence

import torch
from torch import nn
from transformers import PreTrainedModel

from ...backend.frozen.stored_weight import StoredWeight, block_formats
from ...comm.base_model import note_decoded, was_decoded
from ...ops.gguf_blocks import TORCH_FORMATS
from ...ops.selftest import dtype_name
from ...util.warn import warn_user
from .memory import free_memory

#: A module and the name of one of its parameters.
Place = tuple[nn.Module, str]


def decode_if_room(model: PreTrainedModel, share: float = 1.0, reserve: float = 0.0) -> None:
    """Decode all weights, or else those that each pass would copy to the CPU, or else none.

    Args:
        share: The share of the available memory that the model may take.
        reserve: The bytes that must stay free in addition.
    """
    places = [*_quantized(model)]
    if not places or model.device.type in ("cpu", "meta"):
        return

    present = sum(each.nbytes for each in model.parameters())
    room = share * (free_memory(model) + present) - reserve - present
    on_host = [place for place in places if _host_formats(place)]
    _decode(next((chosen for chosen in (places, on_host) if _growth(chosen) <= room), []))

    if formats := sorted({format for place in _quantized(model) for format in _host_formats(place)}):
        warn_user(
            f"the {' and '.join(formats)} weights do not fit on {model.device} in {dtype_name(model.dtype)}, so the "
            "CPU decodes them in every pass, which is very slow. Use a file in a format such as Q4_K_M or Q3_K_M"
        )


def decode_all(model: nn.Module) -> None:
    _decode([*_quantized(model)])


def _decode(places: Sequence[Place]) -> None:
    """Replace one weight at a time, which frees its blocks. Tied weights stay tied."""
    ties: dict[int, list[Place]] = {}
    for place in places:
        ties.setdefault(id(_weight_at(place)), []).append(place)

    for tied in ties.values():
        with torch.inference_mode(False):
            values = nn.Parameter(_weight_at(tied[0]).dequantize(), requires_grad=False)
        for module, name in tied:
            note_decoded(module, name)
            setattr(module, name, values)


def describe_decoding(model: nn.Module) -> str:
    """Say when a GPU decodes this model's weights. Return an empty string for any other model or device."""
    if places := [*_quantized(model)]:
        advice = "there is no room to decode the weights once, so each pass decodes them"
        return "" if _weight_at(places[0]).is_cpu else advice
    return "the weights were decoded once" if was_decoded(model) else ""


def _quantized(model: nn.Module) -> Iterator[Place]:
    for module in model.modules():
        yield from ((module, name) for name, each in module._parameters.items() if block_formats(each))


def _host_formats(place: Place) -> set[str]:
    """Return the formats of a weight that only the CPU can decode."""
    return block_formats(_weight_at(place)) - TORCH_FORMATS.keys()


def _weight_at(place: Place) -> StoredWeight:
    return getattr(*place)


def _growth(places: Sequence[Place]) -> int:
    return sum(each.numel() * each.itemsize - each.nbytes for each in set(map(_weight_at, places)))
