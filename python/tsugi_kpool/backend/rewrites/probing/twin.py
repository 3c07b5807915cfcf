"""A twin of a model for probes: the same modules, settings and code, with synthetic float32 weights on the CPU.

Whether a rewrite is equal depends on the code, not on the weights. Without the real ones, a probe is decisive for
16-bit and quantized models, needs no GPU, and gathers no shards. It takes little time even for a large model, because a
linear layer becomes a map of low rank. The twin has no hooks and its own buffers, so it leaves the model as it was.
"""

import copy
import math
from collections import OrderedDict
from collections.abc import Callable, Sequence
from types import MethodType
from typing import cast

import torch
import torch.nn.functional as F
from peft.tuners.tuners_utils import BaseTunerLayer
from peft.utils.other import AuxiliaryTrainingWrapper
from torch import Tensor, nn
from transformers import PretrainedConfig

from ...core.calls import CALLS
from ...core.plan import class_name, is_linear, original_class
from ...core.sharding import shape_of
from . import liger
from .probe import Mismatch, noise
from .provenance import QUANTIZERS, package_of

#: The attributes of configs and modules that limit how far attention reaches.
WINDOWS = ("sliding_window", "attention_chunk_size")
#: Marks the config of a twin in which "sdpa" stands for a FlashAttention.
FOR_FLASH = "_tsugi_for_flash"
#: ModernBERT's config has twice its window under this name.
_BOTH_SIDES = "local_attention"
_FP8_LINEAR = "transformers.integrations.finegrained_fp8.FP8Linear"
_RANK = 8
#: The number of offsets at which synthetic tensors begin in one run of random values.
_OFFSETS = 2**12
#: The most elements of a tensor that a twin may compute with. A larger one is left without data, so using it fails.
MAX_ELEMENTS = 2**24
_LEFT_OUT = {CALLS, "forward", "_old_forward", "_hf_hook", "_compiled_call_impl", "_output_capturing_hooks_installed"}


class LowRankLinear(nn.Module):
    """Stands for a linear layer and its adapters. Every output depends on every input, and keeps about its scale."""

    def __init__(self, weight: Tensor, down: Tensor, up: Tensor, bias: Tensor | None):
        super().__init__()
        self.out_features, self.in_features = weight.shape
        vars(self).update(weight=weight, bias=bias, factors=(down, up))  # some models read the weight's dtype

    def forward(self, x: Tensor) -> Tensor:
        down, up = vars(self)["factors"]
        return F.linear(F.linear(x.float(), down), up, vars(self)["bias"])


def _experts(hidden_states: Tensor, top_k_index: Tensor, top_k_weights: Tensor) -> Tensor:
    """Stands for transformers' usual experts, which treat each token alone. Their routers may not."""
    return hidden_states.tanh() * top_k_weights.square().sum(-1, keepdim=True)


class TwinBuilder:
    """Builds the twin of one model.

    Args:
        windows: The values of :data:`WINDOWS` that shrink, in ascending order, so that a short batch reaches them.
        stubs: Modules whose twins have no children, and this function for their forward.
        device: With "meta", the twin computes only shapes.
    """

    def __init__(
        self,
        windows: Sequence[int] = (),
        stubs: dict[nn.Module, Callable[..., object]] | None = None,
        device: str = "cpu",
    ):
        self._windows, self._stubs = _shrunk(windows), stubs or {}
        self._is_meta = device == "meta"
        self._twins: dict[int, object] = {}  # of the modules and configs, by id
        self._values: dict[int, Tensor] = {}  # by the length of the rows that they are scaled for
        self._offset = 0

    def twin_of(self, module: nn.Module) -> nn.Module:
        if id(module) not in self._twins:
            self._twins[id(module)] = self._build(module)
        return cast(nn.Module, self._twins[id(module)])

    def _build(self, module: nn.Module) -> nn.Module:
        if isinstance(module, BaseTunerLayer):
            base = module.get_base_layer()
            features = features_of(base)
            return self.linear(*features, _has_bias(module)) if features else self.twin_of(base)
        if isinstance(module, AuxiliaryTrainingWrapper):
            return self.twin_of(module.original_module)
        if features := features_of(module):
            return self.linear(*features, _has_bias(module))

        twin = self.copy_without_children(module)
        if module in self._stubs:
            vars(twin)["forward"] = self._stubs[module]
        elif hasattr(module, "_apply_gate"):
            vars(twin)["forward"] = _experts
        else:
            children = module._modules.items()
            twin._modules.update({name: None if child is None else self.twin_of(child) for name, child in children})
        return twin

    def linear(self, in_features: int, out_features: int, has_bias: bool = False) -> nn.Module:
        down = self._draw(_RANK * in_features, in_features).view(_RANK, in_features)
        up = self._draw(out_features * _RANK, _RANK).view(out_features, _RANK)
        bias = self._draw(out_features, 16) if has_bias else None
        return LowRankLinear(self._synthetic(out_features, in_features), down, up, bias)

    def copy_without_children(self, module: nn.Module) -> nn.Module:
        twin: nn.Module = object.__new__(original_class(module))
        self._twins[id(module)] = twin
        own = vars(twin)
        for name, value in vars(module).items():
            if name in _LEFT_OUT or name in module._modules:  # the latter is from copies.py
                continue
            if name == "_modules" or (isinstance(value, dict) and "hooks" in name):
                own[name] = OrderedDict()
            elif name == "_kernel_funcs":  # the Hub's kernels may need a GPU
                own[name] = {key: type(function)() for key, function in value.items()}
            elif isinstance(value, MethodType) and value.__self__ is module:
                own[name] = MethodType(value.__func__, twin)
            else:
                own[name] = self._copy(name, value)

        if forward := liger.forward_in_torch(type(twin)):
            own["forward"] = MethodType(forward, twin)
        self._make_synthetic(twin)
        return twin

    def _make_synthetic(self, twin: nn.Module) -> None:
        own = vars(twin)
        # Gemma 4 has this scale in its norms' weights. Without it, a deep twin would amplify every rounding.
        if type(own.get("scaling")) is float and type(own.get("head_dim")) is int:
            own["scaling"] = min(own["scaling"], own["head_dim"] ** -0.5)
        if isinstance(twin, nn.Embedding):  # which reads only the rows that it needs
            own["_parameters"]["weight"] = self._synthetic(twin.num_embeddings, twin.embedding_dim)

    def _copy(self, name: str, value: object) -> object:
        if isinstance(value, Tensor):
            return self._copy_tensor(value)
        if type(value) is int and name in WINDOWS:
            return self._windows.get(value, value)
        if type(value) is int and name == _BOTH_SIDES and value // 2 in self._windows:
            return 2 * self._windows[value // 2]
        if isinstance(value, dict) and (type(value) in (dict, OrderedDict) or name == "_parameters"):
            return {key: self._copy(key, item) for key, item in value.items()}
        if isinstance(value, PretrainedConfig):
            return self._copy_config(value)
        return copy.copy(value) if type(value) in (list, set) else value

    def _copy_config(self, config: PretrainedConfig) -> object:
        if id(config) not in self._twins:
            twin = self._twins[id(config)] = object.__new__(type(config))
            vars(twin).update({name: self._copy(name, value) for name, value in vars(config).items()})
            if "flash" in str(vars(config).get("_attn_implementation_internal")):  # which needs a GPU
                vars(twin).update({"_attn_implementation_internal": "sdpa", FOR_FLASH: True})
            if windows_of(twin) != {self._windows.get(window, window) for window in windows_of(config)}:
                raise Mismatch("the model derives its window in its own way")
        return self._twins[id(config)]

    def _copy_tensor(self, tensor: Tensor) -> Tensor:
        """Buffers keep their values, because masks and the frequencies of RoPE are part of a model's definition."""
        shape = shape_of(tensor)
        if self._is_meta or shape.numel() > MAX_ELEMENTS:
            return torch.empty(
                shape, dtype=torch.float32 if tensor.is_floating_point() else tensor.dtype, device="meta"
            )
        if not tensor.is_floating_point():
            return tensor.detach().to("cpu", copy=True)
        if not (isinstance(tensor, nn.Parameter) or tensor.is_meta):
            return tensor.detach().to("cpu", torch.float32, copy=True)
        if len(shape) > 1:
            return self._synthetic(*shape)
        return 1 + self._draw(shape.numel(), 16).view(shape)

    def _synthetic(self, *shape: int) -> Tensor:
        """Return a random weight of any shape. Its rows overlap in memory."""
        return self._draw(sum(shape), shape[-1]).as_strided(shape, [1] * len(shape))

    def _draw(self, count: int, fan_in: int) -> Tensor:
        """Return random values for a product over ``fan_in`` inputs that keeps their scale."""
        if self._is_meta:
            return torch.empty(count, dtype=torch.float32, device="meta")
        if len(self._values.get(fan_in, ())) < count + _OFFSETS:
            self._values[fan_in] = noise(count + _OFFSETS, seed=fan_in) / math.sqrt(max(fan_in, 1))
        self._offset = (self._offset + 997) % _OFFSETS
        return self._values[fan_in][self._offset : self._offset + count]


def windows_of(holder: object) -> set[int]:
    """Return the windows of a module or a config."""
    own = getattr(holder, "__dict__", {})
    is_derived = (isinstance(getattr(type(holder), name, None), property) for name in WINDOWS)
    values = (getattr(holder, name) if derived else own.get(name) for name, derived in zip(WINDOWS, is_derived))
    return {value for value in values if type(value) is int and value > 0}


def _shrunk(windows: Sequence[int]) -> dict[int, int]:
    """Two windows differ by 1 only if they did before, because that is how a bidirectional one is converted."""
    shrunk, size = {}, 1
    for window in windows:
        size += 1 if window - 1 in windows else 2
        shrunk[window] = size
    return shrunk


def _has_bias(layer: nn.Module) -> bool:
    """With a bias, padding that a recurrent layer has set to zero still reaches the tokens after it."""
    base = layer.get_base_layer() if isinstance(layer, BaseTunerLayer) else layer
    parameters = base._parameters  # ZeRO would gather a parameter that is read as an attribute
    bias = parameters["bias"] if "bias" in parameters else getattr(base, "bias", None)
    return bias is not None or any(vars(layer).get("lora_bias", {}).values())


def features_of(module: nn.Module) -> tuple[int, int] | None:
    """Return the input and output features of a linear layer, or None for any other module."""
    cls = original_class(module)
    own = vars(module)
    is_quantized = package_of(cls.__module__) in QUANTIZERS or class_name(cls) == _FP8_LINEAR
    if is_linear(module) or cls.forward is nn.Linear.forward or is_quantized:
        if "in_features" in own:
            return own["in_features"], own["out_features"]
        if "nf" in own:  # GPT-2's Conv1D
            return own["nx"], own["nf"]
    return None
