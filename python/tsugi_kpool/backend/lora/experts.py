"""LoRA on a parameter (``lora.ParamWrapper``: MoE experts and routers) without materializing W + s B A.

PEFT materializes that sum for all experts on every call. Here the module sees a :class:`FactoredWeight` proxy instead.
Its matmuls (transformers' ``grouped_mm``, ``batched_mm`` and eager experts, Llama4, gpt-oss) run on the original W, and
``lora_experts`` adds the adapters to each result. Any other use materializes the sum and counts as a fallback. On the
CPU, the operator for a layer's experts takes the factors from the proxy instead (``rewrites/layers/experts.py``).
"""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from peft.tuners.lora import layer as peft_layer
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge
from torch.nn.parameter import Parameter
from torch.utils._pytree import tree_map

from ...ops.experts import can_accumulate, grouped_linear, lora_experts_onto
from ...ops.selftest import dtype_name
from ..core.calls import CALLS
from ..core.plan import ADAPTER_DTYPES, INACTIVE, PARAMETER, Plan, refuse_context, refuse_hooks, refuse_state
from ..core.recompute import other_hooks
from ..core.refusal import Refusal
from ..frozen.dense import FastMatmulMode, fast, gains_now
from ..frozen.expert_weight import is_grouped_fallback
from ..frozen.stored_weight import is_stored
from .linear import keeps_float32

# Modules whose forward is safe with the proxy. A custom autograd.Function would hide how the weight is used.
_KNOWN_FORWARDS = ("transformers.models.", "torch.nn.modules.")


class ParameterPlan(Plan):
    """The active adapters of a parameter, W + sum of scaling * left @ right. The factors are views of PEFT's.

    For W [E, p, q], or [p, q] with E = 1, each left is [E, p, r] and each right is [E, r, q].
    """

    op = "lora_experts"

    def __init__(self, module: nn.Module, name: str, weight: Tensor, args: tuple, kwargs: dict):
        self.module, self.name, self.weight, self.args, self.kwargs = module, name, weight, args, kwargs
        self.left: list[Tensor] = []
        self.right: list[Tensor] = []
        self.scaling: list[float] = []

    @classmethod
    def read(cls, layer: Any, args: tuple, kwargs: dict) -> "ParameterPlan | Refusal":
        return refuse_state(layer, "adapter_names" in kwargs) or _read(layer, args, kwargs)

    @classmethod
    def refuse_layer(cls, layer: Any) -> Refusal | None:
        """Return why the module that owns this parameter cannot be given a proxy, or None."""
        module = layer.get_base_layer()
        if isinstance(module, nn.RNNBase):
            return Refusal(f"{type(module).__name__} hands its weights to torch in a list")
        forward = type(module).forward
        if not forward.__module__.startswith(_KNOWN_FORWARDS):
            return Refusal(f"the forward of {type(module).__name__} is {forward.__module__}'s own")
        bound = module.__dict__.get("_old_forward" if "_hf_hook" in module.__dict__ else "forward")
        if bound is not None and getattr(bound, "__func__", None) is not forward:
            return Refusal("the forward of the module that has the parameter was replaced on the instance")
        return None

    def refuse(self, layer: Any, x: Any) -> Refusal | None:
        reason = refuse_hooks() or refuse_context(x)
        if reason is None and self.weight.device != x.device:
            reason = Refusal("the adapters are on another device than the input")
        return reason or self.refuse_layer(layer)

    def compute(self, layer: Any, x: Tensor) -> Any:
        return self._compute(layer, x, counted=not torch.compiler.is_compiling())

    @torch.compiler.disable
    def _compute(self, layer: Any, x: Tensor, counted: bool) -> Any:
        """Call the wrapped layer with a proxy in place of the parameter."""
        calls = layer.__dict__[CALLS]
        calls.fast += not counted  # a compiled caller could not count this call

        def refuse(reason: str) -> None:
            self.op = ""
            calls.fast -= 1
            calls.record_fallback(layer, Refusal(reason))

        attributes = self.module.__dict__  # takes precedence over _parameters and is invisible to parameters()
        attributes[self.name] = FactoredWeight(self.weight, self.left, self.right, self.scaling, Use(x, refuse))
        try:
            with FastMatmulMode() if gains_now(self.weight) else contextlib.nullcontext():
                return layer._modules["base_layer"](x, *self.args, **self.kwargs)
        finally:
            del attributes[self.name]


def _read(layer: Any, args: tuple, kwargs: dict) -> ParameterPlan | Refusal:
    lora_A, lora_B = layer._modules["lora_A"]._modules, layer._modules["lora_B"]._modules
    names = [name for name in layer.active_adapters if name in lora_A]
    if not names:
        return INACTIVE
    for name in names:
        if name in layer.lora_variant:
            return Refusal(f"LoRA variant {type(layer.lora_variant[name]).__name__}")
    module = layer._modules["base_layer"]
    while "base_layer" in module._modules:
        module = module._modules["base_layer"]
    weight = module._parameters.get(layer.parameter_name)
    if not (type(weight) is Parameter or is_stored(weight)) or weight.layout is not torch.strided:
        return Refusal(
            "the parameter is not a plain nn.Parameter of its module (parametrised, quantised, sharded or offloaded)"
        )
    if weight.dtype not in ADAPTER_DTYPES:
        return Refusal(f"the parameter is {dtype_name(weight.dtype)}")
    experts = layer.num_experts
    # PEFT treats a 3D weight as [E, in, out] unless it swapped the features for this module.
    transposed = weight.ndim == 3 and not layer._did_swap_in_out_features
    if transposed and experts == 1:
        return Refusal("the one expert of a transposed module, which PEFT adapts in its own way")
    plan = ParameterPlan(module, layer.parameter_name, weight, args, kwargs)
    for name in names:
        a, b = lora_A[name]._parameters.get("weight"), lora_B[name]._parameters.get("weight")
        # Between calls, DeepSpeed's ZeRO-3 leaves a parameter empty.
        if type(a) is not Parameter or type(b) is not Parameter or not a.ndim == b.ndim == 2:
            return PARAMETER
        if a.device != weight.device or b.device != weight.device:
            return Refusal("the adapters are on another device than the parameter")
        if not isinstance(layer.scaling[name], (float, int)):
            return Refusal("scaling is a tensor (prepare_model_for_compiled_hotswap)")
        # PEFT's layout: the expert index varies slowest in A [E r, in] and fastest in B [out, r E].
        a, b = a.reshape(experts, -1, a.shape[1]), b.reshape(b.shape[0], -1, experts).permute(2, 0, 1)
        left, right = (a.mT, b.mT) if transposed else (b, a)
        plan.left.append(left)
        plan.right.append(right)
        plan.scaling.append(float(layer.scaling[name]))
        if weight.shape != (*(left.shape[:1] if weight.ndim == 3 else ()), left.shape[1], right.shape[2]):
            return Refusal("the adapters do not have the parameter's shape (sharded)")
    if len({factor.dtype for factor in [*plan.left, *plan.right]}) > 1:
        return Refusal("the active adapters differ in dtype")
    return _refuse_now(module) or plan


def _refuse_now(module: Any) -> Refusal | None:
    """Check what can change between calls: patches of PEFT's proxies and transformers' experts implementation."""
    for name in ("_LoraParameterProxy", "_LoraFactorsProxy"):
        proxy = getattr(peft_layer, name, None)  # PEFT 0.20 has only the first
        if proxy is not None and not proxy.forward.__module__.startswith("peft."):
            return Refusal(f"PEFT's {name}.forward was replaced by {proxy.forward.__module__}")
    return refuse_implementation(module)


def refuse_implementation(module: Any) -> Refusal | None:
    """Return a refusal if these experts are set to a kernel of another package."""
    if not hasattr(module, "_apply_gate"):
        return None
    from transformers.integrations.moe import ALL_EXPERTS_FUNCTIONS

    implementation = getattr(module.config, "_experts_implementation", None)
    function = ALL_EXPERTS_FUNCTIONS.get(implementation)
    if function is None or function.__module__ == "transformers.integrations.moe":
        return None
    return Refusal(f"the experts implementation is {implementation!r}")


@dataclass
class Use:
    """Tracks whether one call of the module materialized the parameter."""

    tokens: Tensor  # the module's input
    refuse: Callable[[str], None]  # called with the reason before W + s B A is materialized; may raise
    materialized: bool = False

    def record(self, what: str) -> None:
        if not self.materialized:
            self.materialized = True
            self.refuse(f"the parameter is used in {what}, which is not a product of tokens with it")


#: Attributes that W + s B A shares with W.
_LIKE_BASE = frozenset("shape dtype device ndim is_cuda is_cpu dim size numel itemsize element_size".split())


@dataclass(eq=False, repr=False)
class FactoredWeight:
    """A lazy W + sum of scaling * left @ right that intercepts matmuls with tokens.

    base: W as [E, p, q], as [p, q] for one expert, or as [S, p, q] gathered by the expert indices ``ids`` [S].
    left, right: [E, p, r] and [E, r, q] per adapter. E is 1 if W is [p, q].
    """

    base: Tensor
    left: list[Tensor]
    right: list[Tensor]
    scaling: list[float]
    use: Use
    ids: Tensor | None = None
    _experts: list[list[tuple[Tensor, Tensor]]] | None = None
    _dense: Tensor | None = None

    def __len__(self) -> int:
        return len(self.base)

    def __repr__(self) -> str:
        return f"FactoredWeight({[*self.shape]}, {self.dtype}, {len(self.left)} adapters)"

    @property
    def requires_grad(self) -> bool:
        """What the sum would say if it were computed now."""
        return torch.is_grad_enabled() and any(each.requires_grad for each in (self.base, *self.left, *self.right))

    def transpose(self, a: int, b: int) -> Any:
        n = self.base.ndim
        if {a % n, b % n} != {n - 2, n - 1}:
            return self.materialize("transpose").transpose(a, b)
        return self._like(self.base.mT, [r.mT for r in self.right], [left.mT for left in self.left])

    mT = property(lambda self: self.transpose(-2, -1))

    def t(self) -> Any:
        return self.transpose(0, 1)

    T = property(lambda self: self.transpose(0, 1) if self.base.ndim == 2 else self.materialize("T").T)

    def to(self, *args: Any, **kwargs: Any) -> Any:
        dtype = kwargs.get("dtype") if not args else args[0] if not kwargs and len(args) == 1 else None
        if not isinstance(dtype, torch.dtype) or len(kwargs) > 1:
            return self.materialize("to").to(*args, **kwargs)
        return self if dtype is self.dtype else self._like(self.base.to(dtype), self.left, self.right)

    def type(self, *args: Any, **kwargs: Any) -> Any:
        if len(args) == 1 and isinstance(args[0], torch.dtype) and not kwargs:
            return self.to(args[0])
        return self.materialize("type").type(*args, **kwargs)

    def float(self) -> Any:
        return self.to(torch.float32)

    def _like(self, base: Tensor, left: list[Tensor], right: list[Tensor]) -> "FactoredWeight":
        return FactoredWeight(base, left, right, self.scaling, self.use, self.ids)

    def __getitem__(self, index: Any) -> Any:
        if self.base.ndim == 3 and self.ids is None:
            if isinstance(index, Tensor) and index.dtype in (torch.int64, torch.int32):
                if index.ndim == 1:
                    return FactoredWeight(self.base[index], self.left, self.right, self.scaling, self.use, index)
                if index.ndim == 0:
                    index = int(index)
            if type(index) is int:
                left, right = zip(*(pair[index] for pair in self._by_expert()))
                return self._like(self.base[index], list(left), list(right))
        return self.materialize("indexing")[_materialize_all(index)]

    def _by_expert(self) -> list[list[tuple[Tensor, Tensor]]]:
        """Return the factors [1, p, r] and [1, r, q], indexed by adapter and expert.

        They are split all at once because the backward of each separate view would allocate a full-size gradient.
        """
        if self._experts is None or _lost_gradient(self._experts[0][0][0], self.left[0]):
            self._experts = [list(zip(a.split(1), b.split(1))) for a, b in zip(self.left, self.right)]
        return self._experts

    def add_to(self, y: Tensor, x: Tensor, ends: Tensor, transposed: bool, of_tokens: bool = False) -> Tensor:
        """Add the adapter terms of x W (x W^T if ``transposed``) to y. Rows are sorted by expert."""
        A, B = self._factors_for(y, transposed)
        rows = _rows_of(x, self.use.tokens) if of_tokens and x.dtype is y.dtype else None
        # The matmul with W has already determined the dtype.
        device = y.device.type
        with torch.autocast(device, enabled=False) if torch.is_autocast_enabled(device) else contextlib.nullcontext():
            return lora_experts_onto(y, x.to(y.dtype), ends, A, B, self.scaling, self.use.tokens, rows)

    def _factors_for(self, y: Tensor, transposed: bool) -> tuple[list[Tensor], list[Tensor]]:
        """Return A and B in the dtype in which they are multiplied. On a GPU, autocast applies as to a linear layer."""
        A, B = (self.right, self.left) if transposed else ([a.mT for a in self.left], [b.mT for b in self.right])
        is_autocast = y.is_cuda and torch.is_autocast_enabled("cuda")
        is_cast = is_autocast and not keeps_float32(y, A, torch.get_autocast_dtype("cuda"))
        if is_cast or A[0].dtype not in ADAPTER_DTYPES[y.dtype]:
            return [a.to(y.dtype) for a in A], [b.to(y.dtype) for b in B]
        return A, B

    def multiply_groups(self, x: Tensor, ends: Tensor) -> Tensor:
        """Return x W with the adapters from one autograd node. Rows are sorted by expert."""
        (A, B), tokens = self._factors_for(x, transposed=False), self.use.tokens
        with torch.autocast("cuda", enabled=False):
            return grouped_linear(x, self.base, ends, A, B, self.scaling, tokens, _rows_of(x, tokens))

    def add_one(self, y: Tensor, x: Tensor, transposed: bool) -> Tensor:
        """Add the adapters of a single expert to all rows."""
        rows = x.reshape(-1, x.shape[-1])
        ends = torch.full((1,), rows.shape[0], dtype=torch.int32, device=x.device)
        return self.add_to(y.reshape(-1, y.shape[-1]), rows, ends, transposed).view(y.shape)

    def add_batches(self, y: Tensor, x: Tensor) -> Tensor:
        """Add the adapters for x and y [E, T, n], one batch per expert."""
        experts, tokens, _ = x.shape
        ends = torch.arange(1, experts + 1, dtype=torch.int32, device=x.device) * tokens
        return self.add_to(y.flatten(0, 1), x.flatten(0, 1), ends, transposed=False).view(y.shape)

    def add_chosen(self, y: Tensor, x: Tensor, ids: Tensor, transposed: bool) -> Tensor:
        """Add the adapters for x and y [S, n], where row i belongs to expert ids[i]."""
        experts = self.left[0].shape[0]
        ids, order = torch.sort(ids % experts)  # W[-1] is the last expert
        ends = torch.searchsorted(ids, torch.arange(experts, dtype=ids.dtype, device=ids.device), right=True)
        back = torch.empty_like(order).index_copy_(0, order, torch.arange(order.shape[0], device=order.device))
        return self.add_to(y[order], x[order], ends, transposed)[back]

    def __matmul__(self, other: Any) -> Any:
        return torch.matmul(self, other)  # type: ignore[arg-type]

    def materialize(self, what: str) -> Tensor:
        """Materialize the weight. ``what`` names the operation that needs it."""
        if self._dense is None or _lost_gradient(self._dense, self.left[0]):
            self.use.record(what)
            with torch.autocast(self.device.type, enabled=False):
                left, right = self.left, self.right
                if self.ids is not None:
                    left, right = [a[self.ids] for a in left], [b[self.ids] for b in right]
                self._dense = self.base
                for a, b, s in zip(left, right, self.scaling):
                    self._dense = self._dense + ((a @ b) * s).to(self.dtype).view(self.shape)
        return self._dense

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(self.base if name in _LIKE_BASE else self.materialize(name), name)

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: tuple = (), kwargs: dict | None = None) -> Any:
        kwargs = kwargs or {}
        multiply = _MATMULS.get(function, _grouped if is_grouped_fallback(function) else None)
        if multiply is not None and len(args) >= 2:
            other = next((a for a in args[:2] if not isinstance(a, cls)), None)
            if type(other) in (Tensor, Parameter):
                result = multiply(fast(function), *args, **kwargs)
                if result is not None:
                    return result
        what = getattr(function, "__name__", str(function))
        return function(*_materialize_all(args, what), **_materialize_all(kwargs, what))


def _lost_gradient(derived: Tensor, source: Tensor) -> bool:
    """Return whether ``derived`` was cached without gradients, which are now required."""
    return torch.is_grad_enabled() and source.requires_grad and not derived.requires_grad


def _materialize_all(arguments: Any, what: str = "indexing") -> Any:
    return tree_map(lambda a: a.materialize(what) if isinstance(a, FactoredWeight) else a, arguments)


def _operator(name: str) -> Callable:
    def apply(self: FactoredWeight, *others: Any) -> Any:
        return getattr(self.materialize(name), name)(*_materialize_all(others, name))

    return apply


for _name in ("add", "sub", "mul", "truediv", "pow"):
    for _form in (f"__{_name}__", f"__r{_name}__"):
        setattr(FactoredWeight, _form, _operator(_form))
for _name in ("neg", "abs", "iter", "lt", "le", "gt", "ge"):
    setattr(FactoredWeight, f"__{_name}__", _operator(f"__{_name}__"))


def _rows_of(x: Tensor, tokens: Tensor) -> Tensor | None:
    """Return indices [M] with x = tokens[indices] if the autograd graph shows that, else None."""
    derived: Any = x.grad_fn
    if type(derived).__name__ != "IndexBackward0" or not tokens.requires_grad:
        return None
    # Reading saved tensors would run unpack hooks (checkpointing, offloading), which manage memory themselves.
    if other_hooks() is not None:
        return None
    edge = get_gradient_edge(tokens)
    if derived.next_functions[0] != (edge.node, edge.output_nr):
        return None
    rows = derived._saved_indices
    return rows[0] if len(rows) == 1 and rows[0].dtype is torch.int64 else None


# Each handler gets the original arguments and returns None for a call that it does not support.


def _linear(function: Callable, x: Any, weight: Any, bias: Tensor | None = None) -> Tensor | None:
    if not isinstance(weight, FactoredWeight) or weight.ndim != 2:
        return None
    return weight.add_one(function(x, weight.base, bias), x, transposed=True)


def _matmul(function: Callable, x: Any, weight: Any, *others: Any, **named: Any) -> Tensor | None:
    if not isinstance(weight, FactoredWeight) or weight.ids is not None or others or named:
        return None
    if weight.ndim == 2:
        return weight.add_one(function(x, weight.base), x, transposed=False) if x.ndim >= 2 else None
    if x.ndim == 3 and x.shape[0] == weight.shape[0]:
        return weight.add_batches(function(x, weight.base), x)
    return None


def _bmm(function: Callable, left: Any, right: Any, *others: Any, **named: Any) -> Tensor | None:
    if others or named:
        return None
    if isinstance(right, FactoredWeight):
        if right.ids is None:
            return _matmul(function, left, right)
        if left.shape[-2:-1] == (1,):
            y = function(left, right.base)  # [S, 1, p] times [S, p, q]
            return right.add_chosen(y.squeeze(1), left.squeeze(1), right.ids, transposed=False).unsqueeze(1)
    elif left.ids is not None and right.shape[-1:] == (1,):
        y = function(left.base, right)  # [S, p, q] times [S, q, 1]
        return left.add_chosen(y.squeeze(2), right.squeeze(2), left.ids, transposed=True).unsqueeze(2)
    return None


def _grouped(
    function: Callable, x: Any, weight: Any, offs: Tensor | None = None, *others: Any, **named: Any
) -> Tensor | None:
    if others or offs is None or not isinstance(weight, FactoredWeight) or weight.ndim != 3 or weight.ids is not None:
        return None
    return weight.add_to(function(x, weight.base, offs=offs, **named), x, offs, transposed=False, of_tokens=True)


def _accumulating(
    function: Callable, x: Any, weight: Any, offs: Tensor | None = None, *others: Any, **named: Any
) -> Tensor | None:
    """Like :func:`_grouped`, but from one autograd node where that is possible."""
    has_options = bool(others) or any(value is not None for value in named.values())
    is_usual = isinstance(weight, FactoredWeight) and weight.ndim == 3 and weight.ids is None and not has_options
    if is_usual and offs is not None and not is_stored(weight.base) and can_accumulate(x, weight.base):
        return weight.multiply_groups(x, offs)
    return _grouped(function, x, weight, offs, *others, **named)


_MATMULS: dict[Any, Callable] = {
    F.linear: _linear,
    **dict.fromkeys((torch.matmul, Tensor.matmul, Tensor.__matmul__, torch.mm, Tensor.mm), _matmul),
    **dict.fromkeys((torch.bmm, Tensor.bmm), _bmm),
    torch._grouped_mm: _accumulating,
}
