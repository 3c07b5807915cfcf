"""The causal convolution, the gated delta rule and the Mamba-2 scan, as transformers calls them, on the CPU's kernels.

Each class holds the arguments of one call, under the names of transformers. Any others must keep their defaults.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar

import torch
import torch.nn.functional as F
from torch import Tensor

from ....ops.autograd import wants_grad
from ....ops.recurrence import Forest, Rule, causal_conv, scan
from ...core.plan import is_autocast
from ...core.refusal import Refusal
from ..base.rewrite import OTHER_ARGUMENTS
from ..probing.probe import noise

#: The output, perhaps with the state after each row.
Result = Tensor | tuple[Tensor, Tensor | None]
_TRAINED_STATE = Refusal("its initial state needs a gradient")
#: The rows and the length of a probe.
_BATCH = 2, 11


@dataclass
class Function:
    #: The arguments with a value for each token, and the dimension of the tokens in those and in the output.
    per_token: ClassVar[tuple[str, ...]]
    token_dim: ClassVar[int] = 1

    def decline(self) -> Refusal | None:
        raise NotImplementedError

    def compute(self, forest: Forest) -> Result:
        raise NotImplementedError

    @classmethod
    def examples(cls) -> Iterator["Function"]:
        """Yield calls that cover every option that is not declined."""
        raise NotImplementedError


@dataclass
class Convolution(Function):
    per_token = ("hidden_states",)
    token_dim = 2

    hidden_states: Tensor
    weight: Tensor
    bias: Tensor | None = None
    activation: str | None = None

    def decline(self) -> Refusal | None:
        if self.activation not in (None, "silu", "swish"):
            return Refusal(f"no kernel has its activation {self.activation!r}")
        return Refusal("its weights are trained") if wants_grad(self.weight, self.bias) else None

    def compute(self, forest: Forest) -> Tensor:
        x = self.hidden_states.mT
        dtype = x.dtype if is_autocast(x) else self.weight.dtype
        bias = None if self.bias is None else self.bias.to(dtype)
        y = causal_conv(x.flatten(0, 1).to(dtype), self.weight.to(dtype), bias, forest, self.activation is not None)
        return y.to(x.dtype).view(x.shape).mT

    @classmethod
    def examples(cls) -> Iterator[Function]:
        x, weight = noise(*_BATCH, 6).mT, noise(6, 4, seed=1)
        yield cls(x, weight)
        yield cls(x, weight, noise(6, seed=2), "silu")


@dataclass
class DeltaRule(Function):
    per_token = ("query", "key", "value", "g", "beta")

    query: Tensor
    key: Tensor
    value: Tensor
    g: Tensor
    beta: Tensor
    chunk_size: int = 4
    initial_state: Tensor | None = None
    output_final_state: bool = False
    use_qk_l2norm_in_kernel: bool = True

    def decline(self) -> Refusal | None:
        if not self.use_qk_l2norm_in_kernel or not self.g.shape == self.beta.shape == self.value.shape[:3]:
            return OTHER_ARGUMENTS
        return _TRAINED_STATE if wants_grad(self.initial_state) else None

    def compute(self, forest: Forest) -> Result:
        inputs = self.query, self.key, self.value, self.g, self.beta
        output, states = _scan_rows("_delta_rule", inputs, self.initial_state, forest, self.output_final_state)
        return output.to(self.query.dtype), states if self.output_final_state else None

    @classmethod
    def examples(cls) -> Iterator[Function]:
        (q, k), v, (g, beta) = noise(2, *_BATCH, 2, 8), noise(*_BATCH, 2, 6, seed=1), noise(2, *_BATCH, 2, seed=2)
        # Small queries and keys depend on the norm's epsilon, and large values would show clamping.
        yield cls(1e-3 * q, 1e-3 * k, 1e3 * v, -0.3 * g.abs(), 2 * beta.sigmoid())
        yield cls(q, k, v, -0.3 * g.abs(), beta.sigmoid(), initial_state=noise(2, 2, 8, 6), output_final_state=True)


@dataclass
class Mamba2Scan(Function):
    per_token = ("hidden_states", "dt", "B", "C")

    hidden_states: Tensor
    dt: Tensor
    A: Tensor
    B: Tensor
    C: Tensor
    chunk_size: int = 4
    D: Tensor | None = None
    dt_bias: Tensor | None = None
    initial_states: Tensor | None = None
    dt_softplus: bool = False
    dt_limit: tuple[float, float] = (0.0, math.inf)
    return_final_states: bool = False

    def decline(self) -> Refusal | None:
        return _TRAINED_STATE if wants_grad(self.initial_states) else None

    def compute(self, forest: Forest) -> Result:
        """The output has the dtype of the input, as with the kernels of mamba_ssm."""
        x, dt = self.hidden_states, self.dt.float()
        if self.dt_bias is not None:
            dt = dt + self.dt_bias
        if self.dt_softplus:
            dt = F.softplus(dt)
        dt = dt.clamp(*self.dt_limit)

        initial = None if self.initial_states is None else self.initial_states.mT
        inputs = self.C, self.B, x, self.A * dt, dt
        y, states = _scan_rows("_mamba2_scan", inputs, initial, forest, self.return_final_states)
        if self.D is not None:
            y = torch.addcmul(y, x, self.D[:, None]).to(x.dtype)
        return (y, states.mT.contiguous()) if self.return_final_states else y

    @classmethod
    def examples(cls) -> Iterator[Function]:
        x, dt, (B, C) = noise(*_BATCH, 4, 6), noise(*_BATCH, 4, seed=1), noise(2, *_BATCH, 2, 8, seed=2)
        A, D, dt_bias = -0.3 * noise(3, 4, seed=3).abs()
        yield cls(1e3 * x, dt, A, B, C)
        yield cls(x, dt, A, B, C, 4, D, dt_bias, noise(2, 4, 6, 8), True, (0.3, 1.0), return_final_states=True)


def _scan_rows(
    rule: Rule, inputs: tuple[Tensor, ...], initial: Tensor | None, forest: Forest, with_states: bool
) -> tuple[Tensor, Tensor]:
    """Take q, k, v, g and beta of [rows, length, ...]."""
    q, k, v, g, beta = (each.flatten(0, 1) for each in inputs)
    if not q.dtype is k.dtype is v.dtype:
        q, k, v = q.float(), k.float(), v.float()
    if initial is not None:  # the cache overwrites it before the backward pass
        initial = initial.to(torch.float32, copy=True)

    output, states = scan(rule, (q, k, v, g.float(), beta.float()), initial, forest, with_states)
    return output.view(inputs[2].shape), states
