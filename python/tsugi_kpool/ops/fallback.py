"""Registers the references as ``torch.ops.tsugi.*`` in the pure Python build, with the native operators' schemas."""

import functools
import inspect
from collections.abc import Callable

import torch
from torch import Tensor

from . import autocast, autograd, fakes, reference
from .checks import Value, check_arguments

_DROPOUT = "float dropout_p=0., Tensor? rng=None"
_ADAPTERS = f"Tensor[] A, Tensor[] B, float[] scaling, {_DROPOUT}"
_BUFFER = "Tensor(a!)[] sum, Tensor(b!) stats, Tensor(c!)[] grad"
SCHEMAS = {
    "lora_linear": f"(Tensor x, Tensor weight, Tensor? bias, {_ADAPTERS}, Tensor? row_weights=None) -> Tensor",
    "lora_delta": f"(Tensor base, Tensor x, {_ADAPTERS}, Tensor? row_weights=None) -> Tensor",
    "lora_experts": f"(Tensor base, Tensor x, Tensor ends, {_ADAPTERS}, Tensor? row_weights=None) -> Tensor",
    "lora_shrink": f"(Tensor x, Tensor[] A, {_DROPOUT}) -> Tensor",
    "lora_expand_": "(Tensor(a!) y, Tensor h, Tensor[] B, float[] scaling) -> ()",
    "lora_backward": f"(Tensor grad, Tensor x, Tensor h, Tensor? weight, {_ADAPTERS}) -> (Tensor, Tensor[], Tensor[])",
    "sideband_accumulate_": f"({_BUFFER}, float weight=1., bool zero_grad=False) -> ()",
    "sideband_drain_": f"({_BUFFER}, float scale) -> ()",
    "sideband_stats": "(Tensor[] sum, Tensor stats) -> Tensor",
    "buffer_variance": "(Tensor ring, int filled) -> Tensor",
    "wire_pack": "(Tensor sum, Tensor rest, int bits) -> (Tensor, Tensor)",
    "wire_unpack": "(Tensor codes, int numel, int bits) -> Tensor",
    "sparse_pack": "(Tensor values, int nbytes) -> (Tensor, Tensor)",
    "sparse_add_": "(Tensor(a!) sum, Tensor message, float factor=1.) -> ()",
}
#: Their native autograd kernels call internal operators. Here, autograd and the compiler trace the reference instead.
_TRACED = ("lora_linear", "lora_delta", "lora_experts")
_AUTOCAST_KEYS = {"cpu": "AutocastCPU", "cuda": "AutocastCUDA", "mps": "AutocastMPS"}


def checked_reference(name: str) -> Callable[..., object]:
    """Return a reference that checks its arguments, and that ignores autocast as a native kernel does."""
    function = getattr(reference, name)
    arguments = list(inspect.signature(function).parameters)

    def kernel(*args: Value) -> object:
        values = dict(zip(arguments, args))
        if name in _TRACED and autograd.wants_grad(values.get("weight")):
            autograd.refuse_grad(name, values["weight"], None)
        check_arguments(name, values)

        with torch._C._DisableAutocast():
            return function(*args)

    return kernel if name in _TRACED else torch.no_grad()(kernel)


def register(measurements: tuple[str, ...]) -> torch.library.Library:
    """Define the public operators. Those in ``measurements`` are not differentiable."""
    library = torch.library.Library("tsugi", "FRAGMENT")
    for name, schema in SCHEMAS.items():
        library.define(name + schema)
        op = autograd.overload(name)
        library.impl(name, fakes.composed(op), "FuncTorchBatched")
        if name in _TRACED:
            library.impl(name, checked_reference(name), "CompositeImplicitAutograd")
            continue

        differentiated = autograd.KERNELS.get(name) or autograd.by_reference(op)
        library.impl(name, checked_reference(name), "CompositeExplicitAutograd")
        library.impl(name, torch.library.fallthrough_kernel if name in measurements else differentiated, "Autograd")
        torch.library.register_fake(f"tsugi::{name}", fakes.fake(op), lib=library)

    for device_type, key in _AUTOCAST_KEYS.items():
        for name in (*_TRACED, "lora_shrink"):
            library.impl(name, autocast.kernel_for(autograd.overload(name), device_type, key), key)
    return library


def _call(name: str, *args: Value) -> Tensor:
    """The dispatcher would turn a scaling that requires grad into a number, and so drop its gradient."""
    scaling = args[-4]
    if autograd.wants_grad(scaling):
        autograd.refuse_grad(name, None, scaling)
    return autograd.overload(name)(*args)


# What the wrappers call in place of the native autograd kernels, with all arguments.
lora_linear = functools.partial(_call, "lora_linear")
lora_delta = functools.partial(_call, "lora_delta")
lora_experts = functools.partial(_call, "lora_experts")
