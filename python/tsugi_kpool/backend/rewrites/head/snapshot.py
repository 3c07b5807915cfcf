"""A causal LM's head as it was during one forward pass, for the chunks that the backward pass computes again.

By then, the program may have switched or disabled the model's adapters, which also freezes them, or called ``eval()``.
A sharded head is copied during its one call by the model, because ranks differ in their number of chunks.
"""

import contextlib
from collections import OrderedDict
from collections.abc import Iterator

import torch
from torch import Tensor, nn
from transformers import PreTrainedModel
from transformers.utils import ModelOutput

from ...core import sharding
from ...core.plan import original_class
from ...core.refusal import Refusal
from ...frozen.stored_weight import is_stored
from ..base.arguments import Inputs
from ..probing.copies import shallow_copy

#: PEFT keeps the active adapters and their scalings in these, and torch a module's children and parameters.
_CONTAINERS = (dict, list, set, OrderedDict)


def with_hidden(decoded: ModelOutput, hidden: Tensor) -> ModelOutput:
    """Return a decoder's output with other hidden states [n, width]."""
    return type(decoded)(**{**decoded, "last_hidden_state": hidden[None]})


def refuse_sharded(model: PreTrainedModel, modules: list[nn.Module]) -> Refusal | None:
    """``modules`` are those around the decoder. A copy of a sharded weight would get no gradient."""
    if not any(map(sharding.gathers, modules[1:])):
        return None
    weights = [each for module in modules if module is not model.base_model for each in module.parameters(False)]
    if any(each.requires_grad or "quant_state" in vars(each) for each in weights):
        return Refusal("the sharded output layer is trained or quantized")
    return None


class HeadSnapshot:
    """Copies of the modules around a decoder, with the current autocast. They share the model's tensors.

    Args:
        model: The causal LM.
        inputs: The arguments of its call, without labels.
        decoded: The output of its decoder.

    Attributes:
        model: The copy of the causal LM.
        is_sharded: Whether the weights exist only during the calls of their modules. See :meth:`gathering`.
    """

    def __init__(self, model: PreTrainedModel, inputs: Inputs, decoded: ModelOutput):
        self._inputs = inputs
        self._decoded = decoded
        self._decoder = shallow_copy(model.base_model)
        sharding.remove_hooks(self._decoder)
        self._copies: dict[nn.Module, nn.Module] = {}
        self.model: PreTrainedModel = self._copy(model, model.base_model)
        self.is_sharded = any(sharding.gathers(each) for each in (model.base_model, *self._copies) if each is not model)

        device = decoded.last_hidden_state.device.type
        self._autocast = device, torch.get_autocast_dtype(device), torch.is_autocast_enabled(device)

    @contextlib.contextmanager
    def gathering(self) -> Iterator[None]:
        """Copy the sharded weights of each module that the model calls in this context."""

        def keep_weights(module: nn.Module, args: object) -> None:
            for name, weight in module.named_parameters(recurse=False):
                self._copies[module]._parameters[name] = nn.Parameter(weight.detach().clone(), False)

        with contextlib.ExitStack() as hooks:
            for module in self._copies if self.is_sharded else ():
                hooks.enter_context(module.register_forward_pre_hook(keep_weights))
            yield

    def logits_of(self, hidden: Tensor) -> Tensor:
        """Run the model's forward, with a decoder that only returns these hidden states."""
        output = with_hidden(self._decoded, hidden)
        vars(self._decoder)["forward"] = lambda *args, **kwargs: output
        try:
            with torch.autocast(*self._autocast):
                return original_class(self.model).forward(self.model, **self._inputs).logits[0]
        finally:
            del vars(self._decoder)["forward"]  # accelerate's hooks put a copy into a cycle, which outlives the step

    @contextlib.contextmanager
    def dequantized(self) -> Iterator[None]:
        """On a GPU, decode a GGUF weight once for all calls in this context. A CPU decodes it inside each matmul."""
        _, dtype, is_cast = self._autocast
        stored: dict[nn.Module, nn.Parameter | None] = {}
        for module in self._copies.values():
            weight = module._parameters.get("weight")
            if is_stored(weight) and not (weight.is_cpu or weight.requires_grad):
                stored[module] = module._parameters["weight"]
                module._parameters["weight"] = nn.Parameter(weight.dequantize(dtype if is_cast else None), False)

        try:
            yield
        finally:
            for module, weight in stored.items():
                module._parameters["weight"] = weight

    def detach_parameters(self) -> None:
        """Keep the present ``requires_grad`` of each parameter. Later calls add no gradient to the model."""
        for module in self._copies.values():
            for name, parameter in module._parameters.items():
                if type(parameter) is nn.Parameter:
                    module._parameters[name] = nn.Parameter(parameter.detach(), parameter.requires_grad)

    def _copy(self, module: nn.Module, decoder: nn.Module) -> nn.Module:
        if module is decoder:
            return self._decoder
        if module in self._copies:
            return self._copies[module]

        copy = shallow_copy(module)
        own = vars(copy)
        own.update({name: value.copy() for name, value in own.items() if type(value) in _CONTAINERS})
        own["_parameters"] = dict(module._parameters.items())  # ZeRO's own dictionary gathers on access
        sharding.remove_hooks(copy)
        for name, child in module._modules.items():
            if child is not None:
                copy._modules[name] = self._copy(child, decoder)
        self._copies[module] = copy
        return copy
