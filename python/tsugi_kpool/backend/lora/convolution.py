"""LoRA on 1x1 convolutions, computed as a linear layer over the pixels of a ``torch.channels_last`` input."""

from typing import Any

import torch
from torch import Tensor, nn

from ..core.plan import refuse_state
from ..core.refusal import Refusal
from .adapters import read_each
from .linear import LinearPlan


class PointwisePlan(LinearPlan):
    __slots__ = ()
    op = "lora_delta"

    @classmethod
    def read(cls, layer: Any, args: tuple, kwargs: dict) -> "PointwisePlan | Refusal":
        adapters = refuse_state(layer, bool(args or kwargs)) or read_each(layer)
        return adapters if isinstance(adapters, Refusal) else cls.of(layer._modules["base_layer"], False, adapters)

    @classmethod
    def refuse_layer(cls, layer: Any) -> Refusal | None:
        base = layer.get_base_layer()
        if type(base) is not nn.Conv2d or base.groups != 1:
            return Refusal("a convolution in groups")
        if base.kernel_size != (1, 1) or base.padding not in ((0, 0), "valid", "same"):
            return Refusal("a convolution over more than one pixel, where a low-rank product gains nothing")
        return None

    def refuse(self, layer: Any, x: Any) -> Refusal | None:
        reason = super().refuse(layer, x)
        if reason is None and (x.ndim != 4 or not x.is_contiguous(memory_format=torch.channels_last)):
            # Converting the input and output would cost more than the operator saves.
            reason = Refusal("the input of a 1x1 convolution is not in torch.channels_last")
        return reason

    def compute(self, layer: Any, x: Tensor) -> Tensor:
        result = self.base(x)
        down, right = layer.get_base_layer().stride
        return self.add(result.movedim(1, 3), x[..., ::down, ::right].movedim(1, 3)).movedim(3, 1)
