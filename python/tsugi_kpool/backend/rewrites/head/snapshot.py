"""A causal LM's head as it was during one forward pass, for the chunks that the backward pass computes again.

By then, the program may have switched or disabled the model's adapters, which also freezes them, or called ``eval()``.
"""

import contextlib
from collections import OrderedDict
from collections.abc import Iterator

import torch
from torch import Tensor, nn
from transformers import PreTrainedModel
from transformers.utils import ModelOutput

from ...core.plan import original_class
from ...frozen.stored_weight import is_stored
from ..base.arguments import Inputs
from ..probing.copies import shallow_copy

#: PEFT keeps the active adapters and their scalings in these, and torch a module's children and parameters.
_CONTAINERS = (dict, list, set, OrderedDict)


def with_hidden(decoded: ModelOutput, hidden: Tensor) -> ModelOutput:
    """Return a decoder's output with other hidden states [n, width]."""
    return type(decoded)(**{**decoded, "last_hidden_state": hidden[None]})


class HeadSnapshot:
    """Copies of the modules around a decoder, with the current autocast. They share the model's tensors.

    Args:
        model: The causal LM.
        inputs: The arguments of its call, without labels.
        decoded: The output of its decoder.

    Attributes:
        model: The copy of the causal LM.
    """

    def __init__(self, model: PreTrainedModel, inputs: Inputs, decoded: ModelOutput):
        self._inputs = inputs
        self._decoded = decoded
        self._decoder = shallow_copy(model.base_model)
        self._copies: list[nn.Module] = []
        self.model: PreTrainedModel = self._copy(model, model.base_model)

        device = decoded.last_hidden_state.device.type
        self._autocast = device, torch.get_autocast_dtype(device), torch.is_autocast_enabled(device)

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
        for module in self._copies:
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
        for module in self._copies:
            for name, parameter in module._parameters.items():
                if type(parameter) is nn.Parameter:
                    module._parameters[name] = nn.Parameter(parameter.detach(), parameter.requires_grad)

    def _copy(self, module: nn.Module, decoder: nn.Module) -> nn.Module:
        if module is decoder:
            return self._decoder

        copy = shallow_copy(module)
        own = vars(copy)
        own.update({name: value.copy() for name, value in own.items() if type(value) in _CONTAINERS})
        for name, child in module._modules.items():
            if child is not None:
                copy._modules[name] = self._copy(child, decoder)
        self._copies.append(copy)
        return copy
