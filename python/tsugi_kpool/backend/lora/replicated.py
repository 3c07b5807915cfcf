"""Adapters that are replicated DTensors, on a base layer that may be sharded by output features."""

from typing import Any

from torch import Tensor

from ... import ops
from ..core.plan import PARAMETER, Plan, refuse_input
from ..core.refusal import Refusal
from .adapters import Adapter, is_replicated


class ReplicatedPlan(Plan):
    """Each rank adds the adapters to its output shard, using the matching rows of B."""

    __slots__ = ("base", "adapters")
    op = "lora_delta"

    def __init__(self, base: Any, adapters: list[Adapter]):
        self.base, self.adapters = base, adapters

    @classmethod
    def of(cls, base: Any, adapters: list[Adapter]) -> "ReplicatedPlan | Refusal":
        for adapter in adapters:
            if not (is_replicated(adapter.a) and is_replicated(adapter.b)):
                return PARAMETER
            if adapter.bias is not None or adapter.p:
                return Refusal("replicated adapters with a bias or dropout")
        return cls(base, adapters)

    def refuse(self, layer: Any, x: Any) -> Refusal | None:
        a: Any = self.adapters[0].a
        if not is_replicated(x) or x.device_mesh != a.device_mesh:
            return Refusal("replicated adapters on an input that is not replicated like them")
        return refuse_input(layer, x.to_local(), a.to_local())

    def compute(self, layer: Any, x: Any) -> Tensor:
        from torch.distributed.tensor import DTensor, Partial, Replicate, Shard

        y = self.base(x)
        # For each mesh dimension, whether it shards the output features.
        split = [placement.is_shard(y.ndim - 1) for placement in y.placements]
        if not all(s or placement.is_replicate() for s, placement in zip(split, y.placements)):
            split = [False] * len(split)
            y = y.redistribute(placements=[Replicate()] * len(split))
        rows = [Shard(0) if s else Replicate() for s in split]
        # A rank's gradients of x and A cover only its output shard.
        gradients = [Partial() if s else Replicate() for s in split]
        factors: list[Any] = [adapter.a for adapter in self.adapters]
        A = [a.to_local(grad_placements=gradients) for a in factors]
        factors = [adapter.b for adapter in self.adapters]
        B = [b.redistribute(placements=rows).to_local() for b in factors]
        local, scaling = x.to_local(grad_placements=gradients), [adapter.scaling for adapter in self.adapters]
        y_local = y.to_local()
        result = ops.lora_delta(y_local, local.to(y_local.dtype), A, B, scaling)
        mesh, placements = y.device_mesh, y.placements
        return DTensor.from_local(result, mesh, placements, run_check=False, shape=y.shape, stride=y.stride())
