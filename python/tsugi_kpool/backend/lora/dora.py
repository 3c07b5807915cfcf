"""DoRA on linear layers, without PEFT's identity matrix and second base matmul.

With u = W x, a plain adapter adds s B A x to u, and DoRA computes (m / n) (u + s B A x), where n is the detached row
norms of W + s B A. The bias is added last. With dropout, W is also applied to the dropped input, in the same matmul. A
base layer that is not a plain frozen ``nn.Linear`` is called to get u; a quantized one is dequantized on every call, as
in PEFT.

The norms use ||w + s b A||^2 = ||w||^2 + 2 s b (A w) + s^2 b (A A^T) b^T, in float32 or wider. On the CPU they are
cached until W + s B A changes. Version counters miss edits through ``.data``, so changes are detected with a probe: a
fixed random token whose output differs once a row changes by more than rounding. With few tokens the matmul is
memory-bound, and the probe is appended to the batch for free.
"""

import weakref
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from peft.utils import integrations
from torch import Tensor, nn

from ... import ops
from ...ops.arrays import array_of
from ...ops.autograd import cached_for_process, transformed
from ..core.plan import (
    ADAPTER_DTYPES,
    PARAMETER,
    Plan,
    class_name,
    is_autocast,
    is_dense,
    is_hooked,
    is_linear,
    is_plain,
    refuse_input,
)
from ..core.refusal import Refusal
from ..frozen.dense import linear, lora_linear
from ..frozen.quantized import setting_of_layer
from .adapters import Adapter, is_dora

_HALF = (torch.bfloat16, torch.float16)
# (package, class) of the supported quantized layers.
_QUANTIZED = {("bitsandbytes", "Linear4bit"), ("bitsandbytes", "Linear8bitLt"), ("hqq", "HQQLinear")}

_BASE = Refusal(
    "DoRA on a base layer that is none of nn.Linear, transformers' Conv1D and what bitsandbytes, torchao and HQQ make of them"
)


@dataclass(slots=True)
class DoraPlan(Plan):
    base: Any
    dense: bool  # compute W x here instead of calling the base layer
    transposed: bool  # transformers' Conv1D stores W^T
    widen: bool  # under CUDA autocast, the result keeps the magnitudes' dtype
    parts: list[Adapter]

    @property
    def op(self) -> str:  # type: ignore[override]
        return "lora_linear (DoRA)" if self.dense else "lora_delta (DoRA)"

    def refuse(self, layer: nn.Module, x: Any) -> Refusal | None:
        if reason := refuse_input(layer, x, self.parts[0].a):
            return reason
        return Refusal("DoRA on an input without rows") if x.dim() < 2 else None

    def compute(self, layer: nn.Module, x: Tensor) -> Tensor:
        """Compute the output [..., O] for x [..., I], applying the adapters in sequence as PEFT does."""
        base, bias = self.base, self.base.bias
        weight, kept = base._parameters.get("weight"), True
        u: Tensor | None = None  # W x plus the adapters so far, without the bias
        if not self.dense:
            u = base(x)
            assert u is not None
            u = u if bias is None else (u - bias).to(u.dtype)
            if not is_plain(weight):
                weight, kept = _dequantised(base, x, self.parts[0].a), False
        rows = weight.mT if self.transposed else weight
        sizes, probed = x.shape[:-1], _takes_probe(x, self)
        if probed:
            x = torch.cat((x.reshape(-1, x.shape[-1]), _probe(x.shape[-1], x.dtype)))
        for part in self.parts:
            dropped = F.dropout(x, part.p) if part.p else x
            if part.magnitude is None:
                if u is None and part.p:
                    u = linear(x, rows)
                u = _plus(u, dropped, rows, part)
                continue
            is_whole, probe_output = not part.own_base or (u is None and not part.p), None
            if is_whole:
                is_first, u = u is None, _plus(u, x, rows, part, setting_of_layer(base, x))
                probe_output = u[-1] if probed and is_first else None
            scale = part.magnitude.float() if part.magnitude.dtype in _HALF else part.magnitude
            scale = scale / norm(layer if kept else None, weight, part, self.transposed, probe_output)
            if is_whole:
                assert u is not None
                if part is self.parts[-1] and bias is not None:
                    u, bias = torch.addcmul(bias, u, scale).to(u.dtype), None
                else:
                    u = (u * scale).to(u.dtype)
            elif u is None:
                rest, dropped_out = linear(torch.stack([x - dropped, dropped]), rows).unbind()
                u = torch.addcmul(rest, _plus(dropped_out, dropped, rows, part), scale).to(rest.dtype)
            else:
                dropped_out = linear(dropped, rows.to(x.dtype))
                delta = torch.addcmul(-dropped_out, _plus(dropped_out, dropped, rows, part), scale)
                u = (u + delta).to(u.dtype)
        assert u is not None  # self.parts is not empty
        if bias is not None:
            u = (u + bias).to(u.dtype)
        if self.widen and torch.is_autocast_enabled():
            for part in self.parts:
                if part.magnitude is not None:
                    u = u.to(torch.promote_types(u.dtype, part.magnitude.dtype))
        return u[:-1].view(*sizes, u.shape[-1]) if probed else u


def read_dora(layer: Any, base: Any, widen: bool, adapters: list[Adapter]) -> DoraPlan | Refusal:
    """Return the plan for a layer with an active DoRA adapter, or a fallback reason."""
    weight, dense = base._parameters.get("weight"), is_dense(base)
    if not (dense or _is_known(base)) or layer.fan_in_fan_out != (type(base).__name__ == "Conv1D"):
        return _BASE
    if torch.compiler.is_compiling() and not is_plain(weight):
        return Refusal("DoRA on a quantised base layer inside torch.compile")
    for adapter in adapters:
        if adapter.bias is not None:
            return Refusal("an adapter with a bias (lora_bias) beside one with DoRA")
        if not adapter.is_plain():
            return PARAMETER
        if adapter.name in layer.lora_variant and is_dora(layer.lora_variant[adapter.name]):
            adapter.magnitude = _magnitude(layer, adapter.name)
            place = adapter.a if weight is None else weight
            if adapter.magnitude is None or adapter.magnitude.device != place.device:
                return Refusal(
                    "DoRA whose magnitude is not a plain nn.Parameter on the base layer's device, or has hooks"
                )
            # PEFT checks the layer's training mode here, not the dropout module's.
            dropout = layer._modules["lora_dropout"]._modules[adapter.name]
            adapter.own_base = layer.training and type(dropout) is not nn.Identity
            if not adapter.own_base:
                adapter.p = 0.0
    return DoraPlan(base, dense, layer.fan_in_fan_out, widen, adapters)


def _is_known(base: Any) -> bool:
    if "forward" in base.__dict__:
        return False
    cls, weight = type(base), base._parameters.get("weight")
    if cls is nn.Linear or is_linear(base):
        return is_plain(weight) or type(weight).__module__.startswith("torchao.")
    return (cls.__module__.partition(".")[0], cls.__name__) in _QUANTIZED


def _magnitude(layer: Any, name: str) -> Tensor | None:
    module = layer._modules["lora_magnitude_vector"]._modules.get(name)
    if class_name(type(module)) != "peft.tuners.lora.dora.DoraLinearLayer" or is_hooked(module):
        return None
    magnitude = module._parameters.get("weight")
    return magnitude if is_plain(magnitude) else None


def _dequantised(base: Any, x: Tensor, a: Tensor) -> Tensor:
    """Dequantize a base layer's weight to a dtype that the operators accept together with ``a``."""
    with torch.no_grad():
        if type(base).__name__ == "Linear8bitLt":
            # dequantize_module_weight has side effects that break this layer on the CPU.
            weight = integrations.dequantize_bnb_weight(base.weight, state=base.state)
        else:
            weight = integrations.dequantize_module_weight(base).detach()
    return weight if a.dtype in ADAPTER_DTYPES.get(weight.dtype, ()) else weight.to(x.dtype)


def _plus(u: Tensor | None, x: Tensor, rows: Tensor, part: Adapter, int8: str = "off") -> Tensor:
    """Return u + s B A x. If u is None, use W x, with W given as ``rows`` [O, I] and its gradient in ``int8``."""
    factors = [part.a], [part.b], [part.scaling]
    if u is None:  # the forward pass also validates the cached norms, for which int8 is too coarse
        return lora_linear(x, rows, None, *factors, int8="backward" if int8 == "all" else int8)
    return ops.lora_delta(u, x, *factors).to(u.dtype)


# Below this fraction of ||w||^2, cancellation is too severe for float32 and the rows are materialized instead.
_CANCELLED = 1e-2
# Up to this many tokens plus the probe, the operators read each matrix only once.
_MAX_PROBED_TOKENS = 15

#: layer -> adapter -> (the probe's output, the norms).
_norm_cache: weakref.WeakKeyDictionary[nn.Module, dict[str, tuple[Tensor, Tensor]]] = weakref.WeakKeyDictionary()


def norm(
    layer: nn.Module | None, weight: Tensor, part: Adapter, transposed: bool = False, probe_output: Tensor | None = None
) -> Tensor:
    """Return the detached row norms of W + s B A, rounded to the adapter's dtype as in PEFT.

    They are cached per ``layer`` unless it is None. ``transposed`` means that ``weight`` is W^T. Pass
    ``probe_output`` if it is already computed.
    """
    a, b, s = part.a.detach(), part.b.detach(), part.scaling
    rows = weight.detach().mT if transposed else weight.detach()
    if torch.compiler.is_compiling():
        with torch.no_grad(), torch.autocast(weight.device.type, enabled=False):
            return _direct_norms(rows, _wide(a), _wide(b), s).to(a.dtype)
    if layer is None or not weight.is_cpu:  # on a GPU, the comparison would force a host sync
        with _plain_mode(weight, inference=torch.is_inference_mode_enabled()):
            return _norms(rows, a, b, s)
    if probe_output is None:
        with torch.no_grad():
            probe_output = ops.lora_linear(_probe(rows.shape[1], rows.dtype), rows, None, [a], [b], [s])[0]
    kept = _norm_cache.setdefault(layer, {})
    if part.name in kept:
        cached_output, norms = kept[part.name]
        if norms.dtype is a.dtype and torch.equal(cached_output, probe_output.detach()):
            return norms
    # Cached tensors must remain usable outside inference mode.
    with _plain_mode(weight, inference=False):
        norms = _norms(rows, a, b, s)
        kept[part.name] = probe_output.detach().clone(), norms
    return norms


def _takes_probe(x: Tensor, plan: DoraPlan) -> bool:
    """Return whether to append the probe to x, so that the first adapter's matmul also computes its output."""
    return (
        x.numel() <= _MAX_PROBED_TOKENS * x.shape[-1]
        and plan.dense
        and plan.parts[0].magnitude is not None
        and not any(part.p for part in plan.parts)  # an extra row would change the dropout mask
        and x.is_cpu
        and not torch.compiler.is_compiling()
        and not transformed()
    )


@cached_for_process
def _probe(columns: int, dtype: torch.dtype) -> Tensor:
    """Return a fixed random row [1, columns], bounded away from zero so that every element of W affects the output."""
    drawn = torch.rand(2, columns, generator=torch.Generator().manual_seed(0), device="cpu", dtype=torch.float32)
    return torch.where(drawn[:1] < 0.5, -0.5 - drawn[1:], 0.5 + drawn[1:]).to(dtype)


def _plain_mode(like: Tensor, inference: bool) -> ExitStack:
    """Disable gradients and autocast, and set inference mode."""
    stack = ExitStack()
    stack.enter_context(torch.inference_mode(inference))
    stack.enter_context(torch.no_grad())
    if is_autocast(like):
        stack.enter_context(torch.autocast(like.device.type, enabled=False))
    return stack


def _wide(tensor: Tensor) -> Tensor:
    return tensor if tensor.dtype is torch.float64 else tensor.float()


def _squares(weight: Tensor) -> Tensor:
    """Return ||w||^2 of each row in float64, in which the terms are later summed to limit cancellation."""
    wide = torch.float32 if weight.dtype in _HALF else weight.dtype
    return torch.linalg.vector_norm(weight, dim=1, dtype=wide).double().square()


def _direct_norms(weight: Tensor, a: Tensor, b: Tensor, s: float) -> Tensor:
    return torch.linalg.vector_norm(torch.addmm(_wide(weight), b, a, alpha=s), dim=1)


def _norms(weight: Tensor, a: Tensor, b: Tensor, s: float) -> Tensor:
    dtype, squares, a, b = a.dtype, _squares(weight), _wide(a), _wide(b)
    if s == 0.0:
        return squares.sqrt().to(dtype)
    # Per row, the squared norm grows by the dot product of s b with 2 A w + s A A^T b.
    shrunk = ops.lora_shrink(weight, [a]) if weight.is_contiguous() else (a @ _wide(weight).mT).mT
    if weight.is_cpu and shrunk.dtype is torch.float32:
        known = (squares, shrunk.contiguous(), ops.lora_shrink(a, [a]), b.contiguous())
        norms = ops.native.dora_norms(*(array_of(each).reshape(each.shape) for each in known), s, _CANCELLED)
        return _direct_norms(weight, a, b, s).to(dtype) if norms is None else torch.from_numpy(norms).to(dtype)
    inner = torch.addmm(shrunk, b, a @ a.mT, beta=2.0, alpha=s)
    total = squares + inner.mul_(b).sum(dim=1).double().mul_(s)
    if weight.is_cpu and not bool(torch.all(total >= _CANCELLED * squares)):
        return _direct_norms(weight, a, b, s).to(dtype)
    return total.clamp_(min=0.0).sqrt_().to(dtype)
