"""Cheap functions whose results are computed again in the backward pass instead of being saved, on every device.

:func:`recomputed` saves only a function's inputs. Inside :func:`dropping_results`, the layers that read its result do
not save that either, nor their own casts of it. They get it from one more call of the function.
"""

import functools
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from ...ops import autograd

#: Autograd nodes that keep the values of their input and the order of those.
_COPIES = frozenset({"ToCopyBackward0", "ViewBackward0", "UnsafeViewBackward0"})
#: The attribute of a result's storage that refers to its autograd node.
_NODE = "_tsugi_node"
#: A kernel for a function, and one that takes the result's gradient and the inputs, and returns the inputs' gradients.
Kernels = tuple[Callable[..., Tensor], Callable[..., tuple[Tensor | None, ...]]]
#: The elements of a result from which its memory matters on a GPU. Smaller calls are bound by the host's time.
_MIN_ELEMENTS = 2**24


def pays_off(x: Tensor) -> bool:
    """Return whether a result of this size should be computed again."""
    return x.is_cpu or x.numel() >= _MIN_ELEMENTS


def recomputed(function: Callable[..., Tensor], inputs: tuple[Tensor, ...], kernels: Kernels | None) -> Tensor:
    """Return ``function(*inputs)``, which must be deterministic. ``kernels`` compute it and its gradient.

    The backward pass calls the function again, so it must not read a module that may change until then.
    """
    if autograd.wants_grad(*inputs):
        return _apply(function, kernels, *inputs)
    return (function if kernels is None else kernels[0])(*inputs)


class _Recomputed(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, function: Callable[..., Tensor], kernels: Kernels | None, *inputs: Tensor) -> Tensor:
        result, device = (function if kernels is None else kernels[0])(*inputs), inputs[0].device.type
        ctx.save_for_backward(*inputs)
        ctx.function, ctx.kernels, ctx.rerun = function, kernels, None
        ctx.autocast = device, torch.get_autocast_dtype(device), torch.is_autocast_enabled(device)
        if result.is_contiguous():
            setattr(result.untyped_storage(), _NODE, weakref.ref(ctx))
        return result

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        (inputs, result), ctx.rerun = ctx.rerun or (ctx.saved_tensors, None), None
        if ctx.kernels is not None and not autograd.must_be_composed(grad, None):
            return None, None, *ctx.kernels[1](grad, *inputs)
        if result is None or ctx.kernels is not None:
            inputs, result = _differentiable_call(ctx, inputs)
        wanted = [x for x in inputs if x.requires_grad]
        if not wanted:  # a weight was frozen after the forward pass
            return (None,) * (2 + len(inputs))
        grads = iter(torch.autograd.grad(result, wanted, grad, create_graph=torch.is_grad_enabled()))
        return None, None, *(next(grads) if x.requires_grad else None for x in inputs)


_apply = autograd.eager_apply(_Recomputed)


def _differentiable_call(node: Any, inputs: tuple[Tensor, ...]) -> tuple[tuple[Tensor, ...], Tensor]:
    with torch.enable_grad(), torch.autocast(*node.autocast):
        views = tuple(x.view_as(x) for x in inputs)  # differentiation must stop here, even if one input made another
        return views, node.function(*views)


def dropping_results() -> torch.autograd.graph.saved_tensors_hooks:
    """Return a context in which no result of :func:`recomputed` is saved. Other tensors go to any outer hooks."""
    outer = other_hooks()

    def pack(tensor: Tensor) -> Callable[[], Tensor]:
        if outer is None and tensor.grad_fn is None:  # such as a weight
            return functools.partial(_unchanged, tensor, tensor._version)
        if (node := _source_of(tensor)) is not None:
            return functools.partial(_recompute, node, tensor.shape, tensor.device, tensor.dtype)
        if outer is not None:
            return functools.partial(outer[1], outer[0](tensor))
        return functools.partial(_unchanged, tensor.detach(), tensor._version)

    pack.__dict__["outer"] = outer
    return torch.autograd.graph.saved_tensors_hooks(pack, lambda restore: restore())


def is_checkpointing() -> bool:
    """Return whether this call is inside torch's non-reentrant ``checkpoint``, in either pass."""
    hooks = autograd.saved_tensors_hooks()
    return hooks is not None and getattr(hooks[0], "__module__", None) == "torch.utils.checkpoint"


def other_hooks() -> Any:
    """Return the active (pack, unpack) hooks of checkpointing or offloading, or None."""
    hooks = autograd.saved_tensors_hooks()
    return hooks and getattr(hooks[0], "outer", hooks)


def _source_of(tensor: Tensor) -> Any:
    """Return the node of the result that ``tensor`` is an alias or a cast of, or None."""
    node: Any = tensor.grad_fn
    if node is None or type(tensor) is not Tensor or tensor._version or tensor.is_sparse or not tensor.is_contiguous():
        return None
    if (alias := getattr(storage := tensor.untyped_storage(), _NODE, None)) is not None:
        return alias() if tensor.nbytes == storage.nbytes() else None
    while node is not None and node.name() in _COPIES:
        node = node.next_functions[0][0]
    return node if isinstance(node, _Recomputed._backward_cls) else None


def _recompute(node: Any, shape: torch.Size, device: torch.device, dtype: torch.dtype) -> Tensor:
    if node.rerun is None:  # offloading hooks give up a saved tensor only once
        inputs = node.saved_tensors
        with torch.no_grad():
            node.rerun = (inputs, node.kernels[0](*inputs)) if node.kernels else _differentiable_call(node, inputs)
    return node.rerun[1].detach().to(device, dtype).reshape(shape)


def _unchanged(tensor: Tensor, version: int) -> Tensor:
    """Make the check that autograd leaves out under hooks."""
    if tensor._version != version:
        raise RuntimeError(
            "one of the variables needed for gradient computation has been modified by an inplace operation: "
            f"a tensor of shape {list(tensor.shape)} is at version {tensor._version}; "
            f"expected version {version} instead"
        )
    return tensor
