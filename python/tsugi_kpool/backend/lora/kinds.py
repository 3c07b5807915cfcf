"""The table of supported layer classes."""

from typing import Any, Protocol

from ..core.plan import CONV1D, LINEAR, Plan
from ..core.refusal import Refusal
from ..frozen.gpu_int8 import UnadaptedPlan
from ..frozen.quantized import QUANTIZED
from .convolution import PointwisePlan
from .embedding import EmbeddingPlan
from .experts import ParameterPlan
from .linear import LinearKind


class Kind(Protocol):
    """How to plan the calls of one layer class. A :class:`Plan` subclass may implement this itself."""

    def read(self, layer: Any, args: tuple, kwargs: dict) -> Plan | Refusal:
        """Return the plan for this call, or a fallback reason. Runs on every call."""

    def idle_op(self, layer: Any) -> str:
        """Return the operator to report for a layer that currently has no adapter to compute."""

    def refuse_layer(self, layer: Any) -> Refusal | None:
        """Return why this layer can never be accelerated, or None."""


# Keyed by name to avoid importing optional packages such as bitsandbytes. Other classes fall back to PEFT.
KINDS: dict[str, Kind] = {
    "peft.tuners.lora.layer.Linear": LinearKind(),
    "peft.tuners.lora.layer.Embedding": EmbeddingPlan,
    "peft.tuners.lora.layer.Conv2d": PointwisePlan,
    "peft.tuners.lora.layer.ParamWrapper": ParameterPlan,
    "peft.tuners.lora.torchao.TorchaoLoraLinear": LinearKind(),
    "peft.tuners.lora.inc.IncLoraLinear": LinearKind(),
    "peft.tuners.lora.te.TeLinear": LinearKind(),
    "peft.tuners.lora.gptq.GPTQLoraLinear": LinearKind(base="quant_linear_module"),
    "peft.tuners.lora.aqlm.AqlmLoraLinear": LinearKind(),
    "peft.tuners.lora.bnb.Linear8bitLt": LinearKind(widen=True),
    "peft.tuners.lora.bnb.Linear4bit": LinearKind(widen=True),
    "peft.tuners.lora.hqq.HqqLoraLinear": LinearKind(widen=True),
    "peft.tuners.lora.awq.AwqLoraLinear": LinearKind(base="quant_linear_module", widen=True),
    "peft.tuners.lora.eetq.EetqLoraLinear": LinearKind(base="quant_linear_module", widen=True),
    **dict.fromkeys((LINEAR, CONV1D, *QUANTIZED), UnadaptedPlan),
}

#: Original class -> its accelerated subclass, filled on first use.
SUBCLASSES: dict[type, type] = {}
