"""Reads the bytes behind a tensor of any kind: plain, sparse, quantized or a subclass."""

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from ..util.warn import warn_user
from .fingerprint import fingerprint


def as_hex(value: Tensor) -> str:
    return f"{int(value) % 2**64:016x}"


def stored_bits(tensor: Tensor) -> str:
    """Return a fingerprint that includes a quantized weight's scales, or a description if the values are unreadable."""
    if hasattr(tensor, "placements") and hasattr(tensor, "device_mesh"):
        return f"in parts, {tensor.placements} of {list(tensor.device_mesh.shape)}"
    if is_lazy(tensor):
        return "not initialised"
    if tensor.is_meta:
        return "without memory"
    try:
        return " ".join(as_hex(fingerprint(part)) for part in stored_parts(tensor))
    except Exception as error:  # a third-party tensor type may raise anything
        kind = f"a {type(tensor).__qualname__} of layout {tensor.layout}"
        warn_user(
            f"attach: {kind} cannot be compared between ranks, so make sure that it is the same on all: its values "
            f"cannot be read ({type(error).__name__}: {str(error).partition(chr(10))[0]})"
        )
        return f"of {kind}, which is not inspected"


def stored_parts(tensor: Tensor) -> list[Tensor]:
    if hasattr(tensor, "__tensor_flatten__"):  # tensor subclasses, such as torchao's
        names, _ = tensor.__tensor_flatten__()
        return [part for name in names for part in stored_parts(getattr(tensor, name))]
    if tensor.layout is not torch.strided:  # sparse, or MKLDNN's
        return [tensor.to_dense()]
    if tensor.is_quantized:
        if tensor.qscheme() in (torch.per_tensor_affine, torch.per_tensor_symmetric):
            return [tensor, torch.tensor([tensor.q_scale(), tensor.q_zero_point()], dtype=torch.float64)]
        return [tensor, tensor.q_per_channel_scales(), tensor.q_per_channel_zero_points()]
    extra = [getattr(tensor, "SCB", None)]  # bitsandbytes, 8 bits
    state = getattr(tensor, "quant_state", None)  # and 4 bits
    while state is not None:
        extra += [getattr(state, "absmax", None), getattr(state, "code", None), getattr(state, "offset", None)]
        state = getattr(state, "state2", None)
    return [tensor, *(part for part in extra if isinstance(part, Tensor))]
