"""Twins of a decoder's experts that run transformers' code on narrow weights, so that a probe covers the routing."""

import functools
import math

from torch import Tensor, nn

from ..probing.probe import noise
from ..probing.twin import TwinBuilder

#: The features between an expert's two matmuls.
_INNER = 4
#: The limit of a clamped activation, low enough that some of the twin's values reach it.
_LIMIT = 0.5


def add_expert_twins(builder: TwinBuilder, decoder: nn.Module, names: tuple[str, str], seed: int) -> bool:
    """Make these the twins that the builder uses for the experts. Return whether the decoder has any."""

    @functools.cache
    def weight(experts: int, rows: int, columns: int, fan_in: int) -> Tensor:
        """The rows overlap in memory."""
        values = noise(experts * rows + columns, seed=seed) / math.sqrt(fan_in)
        return values.as_strided((experts, rows, columns), (rows, 1, 1))

    found = [module for module in decoder.modules() if hasattr(type(module), "_apply_gate")]
    for experts in found:
        own = vars(builder.copy_without_children(experts))
        own["_modules"].update({name: builder.twin_of(child) for name, child in experts.named_children()})
        own["config"]._experts_implementation = "batched_mm"  # the loop would take seconds
        if "limit" in own:
            own["limit"] = _LIMIT

        count, width, parameters = own["num_experts"], own["config"].hidden_size, own["_parameters"]
        for name, (outputs, inputs) in zip(names, [(2 * _INNER, width), (width, _INNER)]):
            shape = (inputs, outputs) if own["is_transposed"] else (outputs, inputs)
            parameters[name] = weight(count, *shape, inputs)
            if f"{name}_bias" in parameters:
                parameters[f"{name}_bias"] = weight(count, 1, outputs, 16)[:, 0]
    return bool(found)
