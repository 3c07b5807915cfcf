"""RMSNorm and the gated MLP of transformers, which save less for the backward pass (``recompute.py``).

The modules' own code computes them. On the CPU, fused kernels replace code that equals Llama's or Gemma's.
"""

import functools
import importlib
import operator
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from ..ops.autograd import below_autograd, overload
from .adapters import is_hooked
from .calls import CALLS
from .plan import has_cpu_kernels, is_ordinary_call
from .recompute import Kernels, recomputed
from .rope import rotary_forward

#: Elements from which this pays off. On a GPU, smaller calls are bound by their launches, and need little memory anyway.
_MIN_ELEMENTS = {True: 2**14, False: 2**20}
#: Elements of the widest tensor from which an MLP runs in slices of tokens, so that its temporary tensors stay small.
_MAX_ELEMENTS = 2**26
#: The activations of ``_gated``, by class.
_ACTIVATIONS = {"SiLU": 0, "SiLUActivation": 0, "GELUTanh": 1}


@functools.cache
def block_forward(plain: Any) -> Callable[..., Any] | None:
    """Return the forward that replaces that of this class, or None unless it is an RMSNorm, a gated MLP or RoPE."""
    known, compute = plain.forward, _norm if plain.__name__.endswith("RMSNorm") else _mlp
    if not (plain.__module__.startswith("transformers.models.") and known.__module__ == plain.__module__):
        return None
    if plain.__name__.endswith("RotaryEmbedding"):
        return rotary_forward(plain)
    if compute is _mlp and not (plain.__name__.endswith("MLP") and _has_code_of(plain, "Llama", "MLP")):
        return None

    @functools.wraps(known)
    def forward(self: Any, *args: Any, **kwargs: Any) -> Any:
        x = args[0] if len(args) == 1 and not kwargs and CALLS in self.__dict__ and plain.forward is known else None
        if type(x) is Tensor and is_ordinary_call() and x.numel() >= _MIN_ELEMENTS[x.is_cpu]:
            return compute(self, plain, x)
        return plain.forward(self, *args, **kwargs)

    return forward


@functools.cache
def _has_code_of(plain: Any, family: str, kind: str) -> bool:
    """Return whether the class's methods are copies of those of a model family, as most in transformers are."""
    module = importlib.import_module(f"transformers.models.{family.lower()}.modeling_{family.lower()}")
    known, code = getattr(module, family + kind), operator.attrgetter("co_code", "co_names", "co_consts")
    names = [name for name in ("forward", "_norm") if hasattr(known, name)]
    return all(code(getattr(plain, name).__code__) == code(getattr(known, name).__code__) for name in names)


def _call(name: str, *args: Any) -> Any:
    return below_autograd(overload(name), *args)


def _norm(module: Any, plain: Any, x: Tensor) -> Tensor:
    # Hooks may offload or shard the weight before the result is needed again.
    if is_hooked(module) or module._parameters.keys() != {"weight"} or module.weight is None:
        return plain.forward(module, x)

    def function(x: Tensor, weight: Tensor) -> Tensor:
        proxy = object.__new__(plain)
        vars(proxy).update(vars(module), weight=weight)
        return plain.forward(proxy, x)

    kernels: Kernels | None = None
    add_one = _has_code_of(plain, "Gemma", "RMSNorm")
    is_known = add_one or _has_code_of(plain, "Llama", "RMSNorm")
    if is_known and has_cpu_kernels(x, module.weight) and not module.weight.requires_grad:
        eps, rstd = module.eps if add_one else module.variance_epsilon, list[Tensor]()

        def forward(x: Tensor, weight: Tensor) -> Tensor:
            y, *rstd[:] = _call("_rms_norm", x, weight, eps, add_one)
            return y

        kernels = forward, lambda grad, *inputs: (_call("_rms_norm_backward", grad, *inputs, *rstd, add_one), None)
    return recomputed(function, (x, module.weight), kernels)


def _mlp(module: Any, plain: Any, x: Tensor) -> Tensor:
    if not isinstance(module.act_fn, nn.Module) or is_hooked(module.act_fn) or module.act_fn._parameters or x.ndim < 2:
        return plain.forward(module, x)
    slices = min(x.shape[:-1].numel() * getattr(module.up_proj, "out_features", 0) // _MAX_ELEMENTS + 1, x.shape[-2])
    if x.ndim == 3 and slices > 1 and not any(map(is_hooked, module.modules())):
        return torch.cat([_gated(module, part) for part in x.tensor_split(slices, 1)], 1)
    return _gated(module, x)


def _gated(module: Any, x: Tensor) -> Tensor:
    activation = module.act_fn
    gate, up, kind = module.gate_proj(x), module.up_proj(x), _ACTIVATIONS.get(type(activation).__name__)
    if type(gate) is not Tensor or getattr(activation, "inplace", False):
        return module.down_proj(activation(gate) * up)
    kernels: Kernels | None = None
    if kind is not None and has_cpu_kernels(gate, up):
        kernels = (lambda *args: _call("_gated", *args, kind)), (lambda *args: _call("_gated_backward", *args, kind))
    return module.down_proj(recomputed(lambda gate, up: activation.forward(gate) * up, (gate, up), kernels))
