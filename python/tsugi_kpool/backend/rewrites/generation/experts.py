"""Reads the routers and the experts of transformers without calling them, or raises :class:`Unfit`."""

from typing import cast

from peft.tuners.lora import ParamWrapper
from torch import Tensor, nn

from ....ops.frozen import Blocks
from ...core.calls import CALLS, Calls
from ...core.plan import Adapters, is_hooked, is_idle, is_plain, read_adapters
from ...core.refusal import Refusal
from ...frozen.expert_weight import ExpertWeight
from ...frozen.quantized import read_gguf
from ...lora.experts import refuse_implementation
from .modules import HOOKED, NO_ADAPTERS, NOT_PLAIN, UNKNOWN_WEIGHT, UNMERGES, Unfit, check_module
from .program import Layout, Linear, Stacked


def unwrap(module: nn.Module, counters: list[Calls]) -> tuple[nn.Module, dict[str, Adapters]]:
    """Return the module inside PEFT's wrappers, and the active adapters of each parameter. Append their counters."""
    adapters: dict[str, Adapters] = {}
    while isinstance(module, ParamWrapper):
        own = vars(module)
        if is_hooked(module):
            raise Unfit(HOOKED)
        if own["_disable_adapters"] and own["merged_adapters"]:
            raise Unfit(UNMERGES)

        found, name = read_adapters(module), own["parameter_name"]
        if not is_idle(found):
            if isinstance(found, Refusal) or CALLS not in own or name in adapters:
                raise Unfit(*NOT_PLAIN)
            adapters[name] = found
            counters.append(own[CALLS])
        module = own["_modules"]["base_layer"]

    check_module(module)
    return module, adapters


def read_router(router: nn.Module, adapters: dict[str, Adapters]) -> Linear:
    parameters = vars(router)["_parameters"]
    if not is_plain(weight := parameters.get("weight")):
        raise Unfit(UNKNOWN_WEIGHT)
    return Linear(weight, parameters.get("bias"), adapters.get("weight", NO_ADAPTERS))


def read_projections(experts: nn.Module, names: tuple[str, str], adapters: dict[str, Adapters]) -> list[Stacked]:
    """Return the experts' gate and up projections, and their down projections."""
    own = vars(experts)
    if refusal := refuse_implementation(experts):
        raise Unfit(refusal.reason, refusal.remedy)
    if adapters and (own["num_experts"] == 1 or adapters.keys() - {*names}):
        raise Unfit("no fused step for an adapter of a bias or of a single expert")

    def read(name: str) -> Stacked:
        layout, parts = _parts(own["_parameters"].get(name), own["is_transposed"])
        bias = own["_parameters"].get(f"{name}_bias")
        return Stacked(layout, parts, bias, adapters.get(name, NO_ADAPTERS))

    return [*map(read, names)]


def inner_width(experts: nn.Module, down: str) -> int:
    own = vars(experts)
    return cast(int, own["_parameters"][down].shape[1 if own["is_transposed"] else 2])


def _parts(weight: object, is_transposed: bool) -> tuple[Layout, list[Tensor | Blocks]]:
    if isinstance(weight, ExpertWeight) and weight.expert_layout.is_transposed == is_transposed:
        of_two = Layout.INTERLEAVED if weight.expert_layout.is_interleaved else Layout.HALVES
        return Layout.ROWS if len(weight.parts) == 1 else of_two, [*map(_matrix, weight.parts)]

    if not is_plain(weight):
        raise Unfit(UNKNOWN_WEIGHT)
    if weight.stride(0) != weight.shape[1] * weight.stride(1) or weight.stride(2) != 1:
        raise Unfit("the experts' weights are not contiguous")
    return Layout.COLUMNS if is_transposed else Layout.ROWS, [weight.flatten(0, 1)]


def _matrix(part: Tensor) -> Tensor | Blocks:
    blocks = read_gguf(part)
    if blocks is None:
        return part
    if isinstance(blocks, Refusal):
        raise Unfit(blocks.reason)
    if not blocks.tensors[0].is_contiguous():
        raise Unfit("the experts' weights are not contiguous")
    return blocks
