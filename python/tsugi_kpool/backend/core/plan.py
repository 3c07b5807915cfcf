"""Checks that decide whether the operators can compute a call of a LoRA layer.

They run on every call, so they read plain attributes and return the first :class:`Refusal`.
"""

from typing import Any, TypeGuard

import torch
from torch import Tensor, nn
from torch.autograd import forward_ad
from torch.nn.modules import module as _nn_module
from torch.nn.parameter import Parameter

from ... import ops
from ...ops import autograd, selftest
from ...ops.selftest import dtype_name
from .refusal import Refusal
from .replay import repeated


class Plan:
    """The tensors and settings with which the operators compute one call of a layer.

    A subclass with a ``read`` class method also serves as its layers' :class:`backend.kinds.Kind`.
    """

    __slots__ = ()
    #: The operator's name for the report. Cleared if the call falls back while it is being computed.
    op = ""

    def refuse(self, layer: Any, x: Any) -> Refusal | None:
        """Return why this input falls back to PEFT, or None."""
        raise NotImplementedError

    def compute(self, layer: Any, x: Tensor) -> Tensor:
        raise NotImplementedError

    @classmethod
    def idle_op(cls, layer: Any) -> str:
        return cls.op

    @classmethod
    def refuse_layer(cls, layer: Any) -> Refusal | None:
        return None


# Fallback reasons that are not errors: there is no adapter to compute.
DISABLED = Refusal("adapters are disabled")
MERGED = Refusal("adapters are merged into the base weight")
INACTIVE = Refusal("no active adapter on this layer")
BY_TORCH = Refusal("a layer without LoRA, whose product is torch's")
IDLE = frozenset({DISABLED.reason, MERGED.reason, INACTIVE.reason, BY_TORCH.reason})

PARAMETER = Refusal("an adapter's weight is not a plain nn.Parameter (sharded, replicated or substituted)")
FLOATS = (torch.float32, torch.bfloat16, torch.float16)
DTYPES = Refusal("the active adapters differ in dtype")
#: Not a fallback: backend/lora/adapters.py reads the layer instead.
UNCOMMON = Refusal("an adapter that needs a closer look")
#: The attribute through which the layers of transformers and diffusers checkpoint.
CHECKPOINT = "_gradient_checkpointing_func"
_TRACE = Refusal("inside torch.jit tracing or torch.export")

ADAPTER_DTYPES = {
    torch.float32: (torch.float32,),
    torch.float64: (torch.float64,),
    torch.bfloat16: (torch.bfloat16, torch.float32),
    torch.float16: (torch.float16, torch.float32),
}

Adapters = tuple[list[Tensor], list[Tensor], list[float], float]


LINEAR = "torch.nn.modules.linear.Linear"
# GPT-2's linear layer, which stores W^T.
CONV1D = "transformers.pytorch_utils.Conv1D"


def is_idle(plan: object) -> bool:
    """Return whether this is a refusal only because there is no adapter to compute."""
    return isinstance(plan, Refusal) and plan.reason in IDLE


def class_name(cls: type) -> str:
    """Return the fully qualified name, to tell apart classes of the same name."""
    return f"{cls.__module__}.{cls.__qualname__}"


def original_class(layer: nn.Module) -> Any:
    return getattr(type(layer), "_tsugi_peft_class", type(layer))


def is_linear(module: nn.Module) -> bool:
    return class_name(type(module)) in (LINEAR, CONV1D)


def is_plain_forward(module: nn.Module) -> bool:
    """Return whether a ``forward`` set on the instance is equivalent to the class's.

    accelerate's ``dispatch_model`` sets one on every module to move the input to the weight's device, and removing the
    hook leaves the bound method behind.
    """
    forward = module.__dict__["forward"]
    hook = module.__dict__.get("_hf_hook")
    if hook is not None:
        if type(hook).__name__ != "AlignDevicesHook" or hook.offload or hook.io_same_device or hook.no_grad:
            return False
        device = hook.execution_device
        if device is not None and torch.device(device) != module.weight.device:
            return False
        forward = module.__dict__.get("_old_forward")
    return getattr(forward, "__func__", None) is type(module).forward and forward.__self__ is module


def _hooks(own: dict[str, Any]) -> bool:
    return bool(
        own["_forward_hooks"] or own["_forward_pre_hooks"] or own["_backward_hooks"] or own["_backward_pre_hooks"]
    )


def has_hooks(module: nn.Module) -> bool:
    return repeated((module, "hooks"), _hooks(module.__dict__))


def is_hooked(module: nn.Module) -> bool:
    """Return whether calling the module may do more than its class's forward."""
    own = module.__dict__
    is_replaced = "forward" in own and not (type(module) is nn.Linear and is_plain_forward(module))
    return repeated(module, is_replaced or _hooks(own))


def read_adapters(layer: Any, only: tuple[str, ...] | None = None) -> Adapters | Refusal:
    """Return (A, B, scaling, dropout_p) of the active adapters, or a fallback reason.

    Returns ``UNCOMMON`` if an adapter needs ``adapters.py``. ``only`` selects adapters by name and ignores variants.
    """
    if layer._disable_adapters:
        return DISABLED
    if layer.merged_adapters:
        return MERGED
    active = layer._active_adapter if only is None else only
    if type(active) is str:
        active = (active,)
    modules = layer._modules
    lora_A, lora_B = modules["lora_A"]._modules, modules["lora_B"]._modules
    dropouts = modules["lora_dropout"]._modules
    variants, scalings = layer.lora_variant, layer.scaling
    A: list[Tensor] = []
    B: list[Tensor] = []
    scaling: list[float] = []
    p = 0.0
    for name in active:
        if name not in lora_A:
            continue
        a, b, dropout = lora_A[name], lora_B[name], dropouts[name]
        if type(a) is not nn.Linear or type(b) is not nn.Linear:
            return UNCOMMON
        # Attribute access on a module is slow because nn.Module defines __getattr__.
        of_a, of_b, of_dropout = a.__dict__, b.__dict__, dropout.__dict__
        a_parameters, b_parameters = of_a["_parameters"], of_b["_parameters"]
        is_watched = (
            _hooks(of_a) or _hooks(of_b) or _hooks(of_dropout)
            or ("forward" in of_a and not is_plain_forward(a))
            or ("forward" in of_b and not is_plain_forward(b))
            or "forward" in of_dropout
        )  # fmt: skip
        if (
            (variants and name in variants and only is None)
            or repeated((a, b), is_watched)
            or a_parameters.get("bias") is not None or b_parameters.get("bias") is not None
        ):  # fmt: skip
            return UNCOMMON
        a, b, s = a_parameters.get("weight"), b_parameters.get("weight"), scalings[name]
        if type(a) is not Parameter or type(b) is not Parameter or not isinstance(s, (float, int)):
            return UNCOMMON
        if type(dropout) is nn.Identity:
            rate = 0.0
        elif type(dropout) is nn.Dropout and dropout.p < 1.0 and not dropout.inplace:
            rate = float(dropout.p) if dropout.training else 0.0
        else:
            return UNCOMMON
        if A and rate != p:
            return UNCOMMON
        p = rate
        A.append(a)
        B.append(b)
        scaling.append(float(s))
    if not A:
        return INACTIVE
    dtype = A[0].dtype
    for a, b in zip(A, B):
        if a.dtype is not dtype or b.dtype is not dtype:
            return DTYPES
    return A, B, scaling, p


def refuse_state(layer: Any, has_arguments: bool) -> Refusal | None:
    """Return a fallback reason for extra call arguments or for disabled or merged adapters, or None."""
    if has_arguments:
        return Refusal("called with more than the input (adapter_names, alora_offsets or others)")
    if layer._disable_adapters:
        return DISABLED
    return MERGED if layer.merged_adapters else None


def is_plain(weight: Any) -> TypeGuard[Tensor]:
    """Return whether this is a parameter, or the plain tensor that FSDP substitutes during forward."""
    return type(weight) is Parameter or type(weight) is Tensor


def is_dense(base: nn.Module, is_called: bool = False, may_train: bool = False) -> bool:
    """Return whether ``base`` is exactly ``F.linear`` with a frozen weight. If it ``is_called``, its hooks run anyway.

    A caller that computes no gradient accepts a weight that ``may_train``.
    """
    if type(base) is not nn.Linear and class_name(type(base)) not in (LINEAR, CONV1D):
        return False
    own = base.__dict__
    is_watched = (not is_called and _hooks(own)) or ("forward" in own and not is_plain_forward(base))
    if repeated((base, is_called), is_watched):
        return False
    # A parametrized weight (weight norm, ...) is not in _parameters.
    weight, bias = own["_parameters"].get("weight"), own["_parameters"].get("bias", base)
    if not is_plain(weight):
        return False
    # Under no_grad, FSDP1's views of a frozen weight may still claim to require gradients.
    if weight.requires_grad and not may_train and (type(weight) is Parameter or torch.is_grad_enabled()):
        return False
    return bias is None or is_plain(bias)


def weight_of(base: nn.Module) -> Tensor:
    """Return a dense layer's weight as [O, I]."""
    weight = base._parameters["weight"]
    assert weight is not None
    return weight if isinstance(base, nn.Linear) else weight.mT


# Bound once to avoid attribute lookups on every call.
_strided, _is_compiling = torch.strided, torch.compiler.is_compiling
_is_any_autocast_enabled = torch._C._is_any_autocast_enabled
_tracing_state, _interpreter_stack = torch._C._get_tracing_state, torch._C._functorch.peek_interpreter_stack


def _is_exporting() -> bool:
    """Like ``torch.compiler.is_exporting()``, which Dynamo cannot trace until torch 2.16 removes this flag."""
    flag = getattr(torch.compiler, "_is_exporting_flag", None)
    return torch.compiler.is_exporting() if flag is None else flag


# The device types that this build has kernels for.
DEVICE_TYPES = frozenset(
    device_type
    for device_type, key in (("cpu", "CPU"), ("cuda", "CUDA"))
    if ops.available() and torch._C._dispatch_has_kernel_for_dispatch_key("tsugi::_lora_apply", key)
)


def device_type(t: Tensor) -> str:
    """Return ``t.device.type`` without constructing a new device object."""
    return "cpu" if t.is_cpu else "cuda" if t.is_cuda else t.device.type


def is_autocast(x: Tensor) -> bool:
    may_be_enabled = _is_compiling() or _is_any_autocast_enabled() or x.is_mps  # torch 2.11 leaves MPS out
    return may_be_enabled and torch.is_autocast_enabled(device_type(x))


def compute_dtype(x: Tensor) -> torch.dtype:
    """Return the dtype in which torch would multiply this tensor now."""
    is_cast = is_autocast(x) and x.dtype is not torch.float64
    return torch.get_autocast_dtype(device_type(x)) if is_cast else x.dtype


def refuse_hooks() -> Refusal | None:
    """Return a fallback reason if global module hooks (``FlopCounterMode``, ...) expect calls that we would skip."""
    forward = _nn_module._global_forward_hooks or _nn_module._global_forward_pre_hooks
    backward = _nn_module._global_backward_hooks or _nn_module._global_backward_pre_hooks
    is_watched = repeated("global hooks", bool(forward or backward))
    return Refusal("global module hooks are registered") if is_watched else None


def is_ordinary_call() -> bool:
    """Return whether this call is not compiled, traced, transformed or watched by global hooks. It may be on any device."""
    return ops.is_eager() and not (forward_ad._current_level >= 0 or _tracing_state() or refuse_hooks())


def in_dispatch_mode() -> bool:
    """Return whether a dispatch mode may cache results. One that counts operations may watch only one of two passes."""
    return repeated("dispatch mode", autograd.in_dispatch_mode())


def is_capturing() -> bool:
    return torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()


def refuse_call(x: Any) -> Refusal | None:
    """Return why this input in the current execution context must be left to the libraries, on any device, or None."""
    if (type(x) is not Tensor and type(x) is not Parameter) or x.layout is not _strided or x.is_nested:
        return Refusal("the input is not a plain strided tensor")
    if _is_compiling():
        # An exported program must run where this package is not installed.
        return _TRACE if _is_exporting() else None
    if forward_ad._current_level >= 0 or _interpreter_stack() is not None:
        return Refusal("inside a torch.func transform or forward-mode differentiation")
    return _TRACE if _tracing_state() is not None else None


def refuse_device(x: Tensor, family: str = selftest.LORA) -> Refusal | None:
    """Return why a family of kernels cannot run on this tensor's device, or None. The CPU has one verdict for all."""
    device = device_type(x)
    if device not in DEVICE_TYPES:
        return Refusal(f"no kernel for device type {device!r}")
    family = selftest.LORA if device == "cpu" else family
    if _is_compiling():
        # The first call on a device, which triggers the self-test, may be compiled.
        fault = selftest.fault_when_compiled(device, x.device.index, family)
    elif family == selftest.LORA:  # LinearPlan asks for its slower paths, because they depend on the adapters
        fault = selftest.fault("cpu" if device == "cpu" else x.device)
    else:
        fault = selftest.fault(x.device, family) or selftest.slowness(x.device, family, x.dtype)
    return None if fault is None else Refusal(fault)


def refuse_context(x: Any) -> Refusal | None:
    """Return why the LoRA operators cannot take this input in the current execution context, or None."""
    return refuse_call(x) or refuse_device(x)


def has_kernels(family: str, *tensors: Tensor) -> bool:
    """Return whether a family of a decoder layer's kernels takes these tensors, which must have one dtype and device."""
    first = tensors[0]
    dtype, device = first.dtype, first.device
    is_alike = dtype in FLOATS and all(x.dtype is dtype and x.device == device and not refuse_call(x) for x in tensors)
    return is_alike and refuse_device(first, family) is None


def has_cpu_kernels(*tensors: Tensor) -> bool:
    """Like :func:`has_kernels`, for those that exist only for the CPU."""
    return tensors[0].is_cpu and has_kernels(selftest.LORA, *tensors)


def refuse_input(layer: nn.Module, x: Any, a: Tensor) -> Refusal | None:
    """Return why the operators cannot take this input with adapters of ``a``'s dtype and device, or None."""
    return refuse_hooks() or refuse_context(x) or refuse_operands(layer, x, a)


def refuse_operands(layer: nn.Module, x: Tensor, a: Tensor) -> Refusal | None:
    """Return why this input does not go with adapters of ``a``'s dtype and device, or None."""
    x_dtype, dtype = x.dtype, a.dtype
    if a.device != x.device:
        return Refusal("the adapters are on another device than the input")
    if is_autocast(x):
        # The operators cast like F.linear. PEFT first casts the input to the adapters' dtype, which rounds once more if
        # that is the other 16-bit type.
        if x_dtype in FLOATS and (dtype is torch.float32 or dtype is torch.get_autocast_dtype(device_type(x))):
            return None
    elif dtype in ADAPTER_DTYPES.get(x_dtype, ()):
        if x_dtype is dtype or getattr(layer, "cast_input_dtype_enabled", True):
            return None
        return Refusal("casting the input is turned off (disable_input_dtype_casting)")
    return Refusal(f"{dtype_name(dtype)} adapters on {dtype_name(x_dtype)} input")
