"""Swaps the class of one layer (``kinds.py``) for a subclass that calls the operators, and restores it.

The subclass plans every call anew and falls back to PEFT's forward if there is no plan, so parameters, adapters, hooks,
dtypes and modes may change at any time. Only DoRA's norms are cached, and they are validated on every call.
"""

import copy
import types
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from .core.calls import CALLS, Calls
from .core.plan import LINEAR, Plan, class_name, original_class
from .core.refusal import Refusal
from .frozen.dense import linear_forward
from .lora import linear
from .lora.kinds import KINDS, SUBCLASSES, Kind
from .lora.rows import XLORA, xlora_of
from .report.inspection import replaced_reason
from .rewrites import installation
from .rewrites.graphs import replay

#: The layers that follow the process-wide default.
default_layers: weakref.WeakSet[nn.Module] = weakref.WeakSet()
_is_compiling = torch.compiler.is_compiling


def _accelerated_methods(peft_class: Any, kind: Kind) -> tuple[Callable[..., Tensor], Callable[..., Plan | Refusal]]:
    """Return the forward of a layer, and a function that plans a call without extra arguments."""
    read, known = kind.read, peft_class.forward

    def read_plan(self: Any) -> Plan | Refusal:
        return read(self, (), {}) if peft_class.forward is known else replaced_reason(peft_class)

    def forward(self: Any, x: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        calls = self.__dict__.get(CALLS)
        if calls is None:
            return peft_class.forward(self, x, *args, **kwargs)
        is_compiling = _is_compiling()
        if not (args or kwargs or is_compiling) and (shared := linear.current.shared) is not None:
            if (output := shared.output_of(self, x)) is not None:
                calls.fast += 1
                return output

        plan: Any = read(self, args, kwargs) if peft_class.forward is known else replaced_reason(peft_class)
        reason = plan if isinstance(plan, Refusal) else plan.refuse(self, x)
        if reason is None:
            # Count first: activation checkpointing raises out of the call once it has recomputed enough.
            if not is_compiling:
                calls.fast += 1
            return plan.compute(self, x)
        if calls.strict or not is_compiling:
            calls.record_fallback(self, reason)
        replaced = self.__dict__.get(XLORA)
        return peft_class.forward(self, x, *args, **kwargs) if replaced is None else replaced(x, *args, **kwargs)

    return forward, read_plan


def _accelerated_class(layer: nn.Module) -> Any:
    """Return the cached subclass of a layer's class whose forward calls the operators."""
    peft_class: Any = type(layer)
    if peft_class in SUBCLASSES:
        return SUBCLASSES[peft_class]

    def reduce_ex(self: Any, protocol: Any) -> Any:
        # Pickle as PEFT's class, so that the file loads without this package. Protocol 1's reduce value may name a
        # class other than the object's, and all later protocols accept it.
        rebuild, (_, *args), state = super(cls, self).__reduce_ex__(1)
        names = {XLORA: "forward"}
        return rebuild, (peft_class, *args), {names.get(k, k): v for k, v in state.items() if k != CALLS}

    def deep_copy(self: Any, memo: Any) -> Any:
        new: Any = object.__new__(type(self))
        memo[id(self)] = new
        new.__setstate__(copy.deepcopy(super(cls, self).__reduce_ex__(4)[2], memo))
        if CALLS in new.__dict__:
            swap_layer(new, new.__dict__[CALLS])
        return new

    members: dict[str, Any]
    if class_name(peft_class) not in KINDS:
        members = installation.methods_for(layer)
    else:
        fast, read_plan = _accelerated_methods(peft_class, KINDS[class_name(peft_class)])
        members = {"forward": linear_forward(fast) if class_name(peft_class) == LINEAR else fast}
        members["_tsugi_plan"] = read_plan
    members |= {"__reduce_ex__": reduce_ex, "_tsugi_peft_class": peft_class}
    # Keep the name and module: PEFT, transformers and users print them and match on them.
    members |= {"__module__": peft_class.__module__, "__qualname__": peft_class.__qualname__}
    members["__doc__"] = f"{class_name(peft_class)} with the forward of torch.ops.tsugi."
    cls: Any = type(peft_class)(peft_class.__name__, (peft_class,), members)
    if peft_class.__module__.startswith("peft."):
        cls.__deepcopy__ = deep_copy
    else:  # PEFT's wrappers forward attributes to the plain layer inside, so its __deepcopy__ would drop the wrapper
        vars(copy).get("_deepcopy_dispatch", {})[cls] = deep_copy
    SUBCLASSES[peft_class] = cls
    return cls


def _set_class(layer: nn.Module, cls: Any) -> None:
    old: Any = type(layer)
    layer.__class__ = cls
    # accelerate stores the bound forward, and leaves it on the instance when its hook is removed.
    for name in ("forward", "_old_forward"):
        bound = layer.__dict__.get(name)
        if isinstance(bound, types.MethodType) and bound.__self__ is layer and bound.__func__ is old.forward:
            layer.__dict__[name] = types.MethodType(cls.forward, layer)


def swap_layer(layer: nn.Module, calls: Calls) -> None:
    if not hasattr(type(layer), "_tsugi_peft_class"):
        _set_class(layer, _accelerated_class(layer))
    layer.__dict__[CALLS] = calls
    if "forward" in layer.__dict__ and xlora_of(layer) is not None:
        layer.__dict__[XLORA] = layer.__dict__.pop("forward")
    if calls.shared:
        default_layers.add(layer)


def restore_layer(layer: nn.Module) -> None:
    if CALLS in layer.__dict__:
        # fully_shard adds its own subclass, which must stay. Without CALLS, our forward just calls PEFT's.
        if "_tsugi_peft_class" in type(layer).__dict__:
            _set_class(layer, original_class(layer))
        del layer.__dict__[CALLS]
        replay.release(layer)
        if XLORA in layer.__dict__:
            layer.__dict__["forward"] = layer.__dict__.pop(XLORA)


def swapped_layers(model: nn.Module) -> list[nn.Module]:
    return [module for module in model.modules() if CALLS in module.__dict__]
