"""What all autograd kernels need, and those of the small operators. ``lora.py`` has the node of LoRA layers."""

import functools
import re
import sys
from collections.abc import Callable, Iterable
from typing import Any, TypeVar

import torch
from torch.utils._python_dispatch import _disable_current_modes

from . import fakes, reference

T = TypeVar("T")


def wants_grad(*arguments) -> bool:
    """Return whether grad mode is on and any tensor argument, or tensor in a list argument, requires grad."""
    if not torch.is_grad_enabled():
        return False
    # Hot path: generators and isinstance would take twice as long.
    for argument in arguments:
        if type(argument) is list or type(argument) is tuple:
            for item in argument:
                if getattr(item, "requires_grad", False):
                    return True
        elif getattr(argument, "requires_grad", False):
            return True
    return False


def transformed() -> bool:
    """Return whether a torch.func transform or forward-mode AD is active. Native kernels support neither."""
    return torch._C._are_functorch_transforms_active() or torch.autograd.forward_ad._current_level >= 0


def in_dispatch_mode() -> bool:
    """Return whether a dispatch mode is active. It may cache results (selective checkpointing): do not overwrite."""
    return torch._C._len_torch_dispatch_stack() > 0


def cached_for_process(function: Callable[..., T]) -> Callable[..., T]:
    """Cache a result that must not depend on the first caller, whose modes may retain, replace or fake tensors."""

    @functools.lru_cache(maxsize=64)
    @functools.wraps(function)
    def cached(*arguments: Any) -> T:
        with _disable_current_modes(), torch._C.DisableTorchFunction(), torch._C._DisableFuncTorch():
            with torch.inference_mode(False):
                return function(*arguments)

    return cached


def saved_tensors_hooks() -> Any:
    """Return the active (pack, unpack) hooks for saved tensors, as set by checkpointing and offloading, or None."""
    return torch._C._autograd._top_saved_tensors_default_hooks(True)


@functools.cache
def overload(name: str) -> Any:
    """Return ``torch.ops.tsugi.NAME.default``, cached because the lookup takes over 1 us."""
    return getattr(torch.ops.tsugi, name).default


_NO_MEMORY = re.compile(r"could not allocate (\d+) bytes on (\S+)")


#: While ``check_backend`` runs, the last of these makes the calls of :func:`native`.
interceptors: list[Callable[..., object]] = []


def native(op, *args, **options):
    """Call a native operator. Report allocation failures as torch does, so that batch size finders recognize them."""
    try:
        return interceptors[-1](op, *args, **options) if interceptors else op(*args, **options)
    except RuntimeError as error:
        missing = _NO_MEMORY.search(str(error))
        if missing is None:
            raise
        # torch's exception does not cross the stable ABI. Repeat the allocation to make torch raise it here.
        name = str(error).partition(":")[0]
        try:
            torch.empty(int(missing[1]), dtype=torch.uint8, device=missing[2])
        except RuntimeError as own:
            raise type(own)(f"{name}: {own}") from None
        raise torch.OutOfMemoryError(f"{name}: {missing[0]}: out of memory.") from None


def below_autograd(op, *args, **options):
    with torch._C._AutoDispatchBelowAutograd():
        return native(op, *args, **options)


def must_be_composed(grad, grad_of_h) -> bool:
    """Return whether this backward pass is itself differentiated or transformed, and so needs torch's operators."""
    # Grad mode in backward means create_graph=True. h gets a gradient only in double backward.
    twice = torch.is_grad_enabled() or grad_of_h is not None
    return twice or transformed() or torch._C._functorch.is_legacy_batchedtensor(grad)


def is_unshared(grad) -> bool:
    """Return whether an incoming gradient may be overwritten, because no hook or mode has retained it."""
    per_call = (lambda x: sys.getrefcount(x))(object())  # which is higher while torch.compile evaluates frames
    return (sys.getrefcount(grad), grad._use_count()) == unshared_refcounts(per_call) and not in_dispatch_mode()


@cached_for_process
def unshared_refcounts(per_call: int) -> tuple[int, int]:
    """Return the Python and C++ reference counts that :func:`is_unshared` expects. ``per_call`` is the cache's key."""
    found = []

    class Probe(torch.autograd.Function):
        @staticmethod
        def forward(ctx, x):
            return x.clone()

        @staticmethod
        def backward(ctx, *grads):  # with as many references as in the node of LoRA layers
            grad = grads[-1]
            found.append((lambda x: (sys.getrefcount(x), x._use_count()))(grad))  # one call deep, like is_unshared
            return grad.clone()

    with torch.enable_grad():
        Probe.apply(Probe.apply(torch.zeros((), device="cpu", requires_grad=True))).backward()
    return found[-1]


def in_order(parameters: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    """Return inputs for a node, through which these parameters get their gradients one by one, the last one first.

    That is the order under PEFT. ZeRO and transformers' FSDP reduce gradients in hooks as they arrive, so the order must
    not depend on how each rank has computed its batch.
    """
    return [each.view_as(each) for each in parameters]


def has_gradient_hook(parameter: object) -> bool:
    return bool(getattr(parameter, "_post_accumulate_grad_hooks", None))


def eager_apply(function: type[torch.autograd.Function]) -> Callable[..., Any]:
    """Return ``apply`` without its functorch checks.

    Callers check :func:`transformed`, and the dispatcher unwraps dead functorch wrappers itself.
    """
    return super(torch.autograd.Function, function).apply  # type: ignore[misc]


def refuse_grad(op: str, weight, scaling) -> None:
    """Raise for the argument that requires grad but cannot get one."""
    if wants_grad(weight):
        raise RuntimeError(
            f"{op}: weight requires grad, but this operator computes no gradient for it; call requires_grad_(False) on it, or "
            "compute the base layer yourself and use lora_delta"
        )
    factors = scaling if isinstance(scaling, (list, tuple)) else [scaling]
    k = next(k for k, factor in enumerate(factors) if wants_grad(factor))
    raise RuntimeError(
        f"{op}: scaling[{k}] requires grad, but this operator computes no gradient for it; pass scaling[{k}].item(), or train "
        f"it as a part of B[{k}]"
    )


def are_lists(*arguments) -> bool:
    """Return whether all arguments are non-empty lists. The native operator reports anything else."""
    return all(isinstance(argument, (list, tuple)) and len(argument) > 0 for argument in arguments)


class _LoraShrink(torch.autograd.Function):
    """h = drop(x) A_cat^T: dA needs x, dx needs A."""

    @staticmethod
    def forward(ctx, x, dropout_p, rng, *A):
        h = below_autograd(torch.ops.tsugi.lora_shrink.default, x, A, dropout_p, rng)  # first: validates the arguments
        ctx.need_x, ctx.need_A = ctx.needs_input_grad[0], any(ctx.needs_input_grad[3:])
        ctx.save_for_backward(x if ctx.need_A else None, rng, *(A if ctx.need_x else [None] * len(A)))
        ctx.dropout_p, ctx.x_dtype = dropout_p, x.dtype
        ctx.ranks, ctx.adapter_dtype = [a.shape[0] for a in A], A[0].dtype
        return h

    @staticmethod
    def backward(ctx, grad):
        x, rng, *A = ctx.saved_tensors
        dx = reference.grad_x(grad, A, ctx.dropout_p, rng).to(ctx.x_dtype) if ctx.need_x else None
        if not ctx.need_A:
            return (dx, None, None, *[None] * len(A))
        return (dx, None, None, *reference.grad_A(grad, x, ctx.ranks, ctx.adapter_dtype, ctx.dropout_p, rng))


def lora_shrink(x, A, dropout_p=0.0, rng=None):
    if transformed():
        return fakes.composed(torch.ops.tsugi.lora_shrink.default)(x, A, dropout_p, rng)
    if not (wants_grad(x, A) and are_lists(A)):
        return below_autograd(torch.ops.tsugi.lora_shrink.default, x, A, dropout_p, rng)
    return _LoraShrink.apply(x, dropout_p, rng, *A)


def lora_expand_(y, h, B, scaling):
    if wants_grad(y, h, B):
        raise RuntimeError(
            "lora_expand_: an argument requires grad, but this in-place operation is not differentiable; use lora_delta, "
            "or call it under torch.no_grad()"
        )
    if transformed():
        fakes.composed(torch.ops.tsugi.lora_expand_.default)(y, h, B, scaling)
        return
    below_autograd(torch.ops.tsugi.lora_expand_.default, y, h, B, scaling)
    torch.autograd.graph.increment_version(y)


def sideband_accumulate_(sum, stats, grad, weight=1.0, zero_grad=False):
    below_autograd(torch.ops.tsugi.sideband_accumulate_.default, sum, stats, grad, weight, zero_grad)
    torch.autograd.graph.increment_version([*sum, stats, *(grad if zero_grad else ())])


KERNELS = {kernel.__name__: kernel for kernel in (lora_shrink, lora_expand_, sideband_accumulate_)}


def by_reference(op):
    """Return an autograd kernel that differentiates through the reference and bumps the version of mutated inputs."""
    written = [position for position, argument in enumerate(op._schema.arguments) if fakes.is_written(argument)]

    def kernel(*args):
        if transformed():
            return fakes.composed(op)(*args)
        # Always run the native operator: the reference does not validate its arguments.
        result = below_autograd(op, *args)
        for position in written:
            torch.autograd.graph.increment_version(args[position])
        return getattr(reference, op._opname)(*args) if wants_grad(*args) and not written else result

    return kernel
