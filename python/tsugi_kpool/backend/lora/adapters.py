"""Read active adapters one at a time: the slow path for what ``plan.read_adapters`` does not cover.

Many PEFT variants are plain LoRA with derived factors: a trained diagonal between A and B (KaSA), block-diagonal
factors (BD-LoRA), a tensor as scaling. Autograd differentiates through the derivation.
"""

from dataclasses import dataclass
from typing import Any, cast

import torch
from torch import Tensor, nn

from ..core.plan import DTYPES, INACTIVE, PARAMETER, class_name, is_hooked, is_plain
from ..core.refusal import Refusal

_VARIANTS = "peft.tuners.lora.variants."


@dataclass(slots=True)
class Adapter:
    """One adapter, s B A drop(x) + bias. It uses DoRA if ``magnitude`` is set."""

    name: str
    a: Tensor
    b: Tensor
    scaling: float
    p: float = 0.0
    bias: Tensor | None = None
    magnitude: Tensor | None = None
    own_base: bool = False  # DoRA recomputes W x for this adapter instead of using the running sum

    def is_plain(self) -> bool:
        return is_plain(self.a) and is_plain(self.b)


def read_each(layer: Any, read: Any = None, factors: str = "lora_A") -> list[Adapter] | Refusal:
    """Return the active adapters in PEFT's order, without DoRA magnitudes, or a fallback reason."""
    adapters = []
    for name in layer.active_adapters:
        if name in getattr(layer, factors):
            adapter = (read or _read)(layer, name)
            if isinstance(adapter, Refusal):
                return adapter
            adapters.append(adapter)
    dtypes = {factor.dtype for adapter in adapters for factor in (adapter.a, adapter.b)}
    return DTYPES if len(dtypes) > 1 else adapters or INACTIVE


def _read(layer: Any, name: str) -> Adapter | Refusal:
    modules = layer._modules
    A, B, dropout = (modules[part]._modules[name] for part in ("lora_A", "lora_B", "lora_dropout"))
    if is_hooked(A) or is_hooked(B) or is_hooked(dropout):
        return Refusal("hooks on a submodule of an adapter")
    a, b = _weight(A), _weight(B)
    if isinstance(a, Refusal) or isinstance(b, Refusal):
        return a if isinstance(a, Refusal) else cast(Refusal, b)
    if A._parameters.get("bias") is not None:
        return Refusal("an adapter's A has a bias")
    variant = layer.lora_variant.get(name)
    if variant is not None and not is_dora(variant):
        changed = _variant_a(layer, name, variant, a)
        if changed is None:
            return Refusal(f"LoRA variant {type(variant).__name__}")
        a = changed
    scaling, p, bias = read_scaling(layer, name), read_dropout(dropout), B._parameters.get("bias")
    if isinstance(scaling, Refusal):
        return scaling
    if isinstance(p, Refusal):
        return p
    if bias is not None:
        bias = bias * scaling
    if isinstance(scaling, Tensor):
        b, scaling = b * scaling, 1.0
    return Adapter(name, a, b, scaling, p, bias)


def kind_of(variant: Any) -> str:
    """Return the class name of a PEFT variant. Third-party classes keep their module prefix and so match nothing."""
    return class_name(type(variant)).removeprefix(_VARIANTS)


def is_dora(variant: Any) -> bool:
    return kind_of(variant) == "DoraLinearVariant"


def _variant_a(layer: Any, name: str, variant: Any, a: Tensor) -> Tensor | None:
    """Return the variant's effective A, or None if the variant cannot be expressed as plain LoRA."""
    kind = kind_of(variant)
    if kind in ("MiCALinearVariant", "BdLoraLinearVariant"):
        return a
    if kind == "KasaLinearVariant" and name not in layer._lora_kasa_truncation_deferred:
        return a * layer.lora_diag[name].unsqueeze(1)
    # MonteCLoRA samples A in training.
    if kind == "MontecloraLinearVariant" and not layer.training and name in layer.lora_monteclora_sampler:
        return a
    # VeLoRA saves a compressed input and has a custom backward in training.
    if kind == "VeloraLinearVariant" and not (layer.training and torch.is_grad_enabled()):
        return a
    return None


def is_replicated(tensor: Any) -> bool:
    """Return whether this is a fully replicated DTensor."""
    return class_name(type(tensor)) == "torch.distributed.tensor.DTensor" and all(
        placement.is_replicate() for placement in tensor.placements
    )


def _weight(module: Any) -> Tensor | Refusal:
    cls = type(module)
    if class_name(cls) == f"{_VARIANTS}BlockDiagonalLinear":
        return module.weight_as_blockdiagonal_matrix()
    if cls is not nn.Linear and cls is not nn.Conv2d:
        return Refusal("an adapter's A or B is not a plain nn.Linear")
    weight = module._parameters.get("weight")
    if not (is_plain(weight) or (cls is nn.Linear and is_replicated(weight))) or weight.ndim < 2:
        return PARAMETER
    return weight if cls is nn.Linear else weight.flatten(1)


def read_scaling(layer: Any, name: str) -> float | Tensor | Refusal:
    scaling = layer.scaling[name]
    if isinstance(scaling, (float, int)):
        return float(scaling)
    # prepare_model_for_compiled_hotswap makes it a tensor, so that a new value does not trigger recompilation.
    is_scalar = isinstance(scaling, Tensor) and scaling.ndim == 0
    return scaling if is_scalar else Refusal("an adapter's scaling is neither a number nor a tensor of one")


def read_dropout(dropout: nn.Module) -> float | Refusal:
    """Return the dropout rate in the current mode, or a fallback reason."""
    if type(dropout) is nn.Identity:
        return 0.0
    if type(dropout) is nn.Dropout and dropout.p < 1.0 and not dropout.inplace:
        return float(dropout.p) if dropout.training else 0.0
    return Refusal("lora_dropout is not nn.Dropout with p below 1")
