"""The functions of Liger-Kernel that a rewrite can run beside, because they treat each token as the model's own do.

Probes run on the CPU, where Triton does not. So a twin (``twin.py``) computes the same formulas with torch.
"""

import inspect
from collections.abc import Callable
from types import FunctionType

import torch
import torch.nn.functional as F
from torch import Tensor, nn

_PACKAGE = "liger_kernel.transformers."
#: The forward of a causal LM, which computes the usual loss without logits.
_FUSED_LOSS = "lce_forward"


def _norm(module: nn.Module, x: Tensor) -> Tensor:
    return F.rms_norm(x, x.shape[-1:])


def _mlp(module: nn.Module, x: Tensor) -> Tensor:
    gate, up, down, *_ = module.children()
    return down(F.silu(gate(x)) * up(x))


def _rope(q: Tensor, k: Tensor, cos: Tensor, sin: Tensor) -> tuple[Tensor, Tensor]:
    def rotate(states: Tensor) -> Tensor:
        first, second = states.chunk(2, -1)
        return states * cos[:, None] + torch.cat((-second, first), -1) * sin[:, None]

    return rotate(q), rotate(k)


_SUBSTITUTES: dict[str, Callable[..., object]] = {
    "LigerRMSNorm.forward": _norm,
    "LigerSwiGLUMLP.forward": _mlp,
    "LigerGEGLUMLP.forward": _mlp,
    "liger_rotary_pos_emb": _rope,
}


def _name_of(function: object) -> str:
    """Return the name of a function of Liger, or an empty string. A wrapper copies a name, but not the globals."""
    function = getattr(function, "__func__", function)
    is_ligers = isinstance(function, FunctionType) and function.__globals__.get("__name__", "").startswith(_PACKAGE)
    return getattr(function, "__qualname__", "") if is_ligers else ""


def is_known(function: object) -> bool:
    return _name_of(function) in (*_SUBSTITUTES, _FUSED_LOSS)


def forward_in_torch(cls: type[nn.Module]) -> Callable[..., object] | None:
    """Return a forward for this class that calls none of Liger's kernels, or None if its own calls none."""
    if substitute := _SUBSTITUTES.get(_name_of(cls.forward)):
        return substitute

    # Liger replaces RoPE in the namespace of a model's code, which all threads share. So the forward gets a copy.
    forward = inspect.unwrap(cls.forward)
    names = getattr(forward, "__globals__", {})
    called = {name: _name_of(names.get(name)) for name in forward.__code__.co_names} if names else {}
    replaced = {name: _SUBSTITUTES[origin] for name, origin in called.items() if origin in _SUBSTITUTES}
    if not replaced:
        return None
    copy = FunctionType(forward.__code__, names | replaced, None, forward.__defaults__, forward.__closure__)
    copy.__kwdefaults__ = forward.__kwdefaults__
    return copy
