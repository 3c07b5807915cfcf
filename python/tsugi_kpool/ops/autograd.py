"""Autograd kernels of the operators."""

import functools
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol, TypeAlias, TypeVar

import torch
from torch import Tensor
from torch.utils._python_dispatch import _disable_current_modes

from . import fakes, reference
from .int8 import forward_arguments, in_backward, in_forward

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


def native(op, *args):
    """Call a native operator. Report allocation failures as torch does, so that batch size finders recognize them."""
    try:
        return interceptors[-1](op, *args) if interceptors else op(*args)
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


def below_autograd(op, *args):
    with torch._C._AutoDispatchBelowAutograd():
        return native(op, *args)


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
        def backward(ctx, grad):
            found.append((lambda x: (sys.getrefcount(x), x._use_count()))(grad))  # one call deep, like is_unshared
            return grad.clone()

    with torch.enable_grad():
        Probe.apply(Probe.apply(torch.zeros((), device="cpu", requires_grad=True))).backward()
    return found[-1]


@dataclass(frozen=True)
class LazyWeight:
    """A frozen weight that is made anew for each pass instead of being saved, such as a quantized one."""

    dtype: torch.dtype
    make: Callable[[], Tensor]


class EncodedWeight(Protocol):
    """A weight that the operators decode themselves, such as ``quantized.QuantizedWeight``."""

    @property
    def dtype(self) -> torch.dtype: ...

    @property
    def shape(self) -> tuple[int, ...]: ...

    @property
    def operands(self) -> tuple[Tensor | None, tuple[object, ...]]: ...

    def backward(self, grad: Tensor) -> Tensor: ...


#: The frozen weight of a LoRA layer.
Weight: TypeAlias = Tensor | LazyWeight | EncodedWeight


def matrix_of(weight: Any) -> Any:
    return weight.make() if type(weight) is LazyWeight else weight


def operands_of(weight: Weight | None) -> tuple[Tensor | None, tuple[object, ...]]:
    """Return the argument ``weight`` of ``_lora_apply`` or ``_lora_backward``, and those that follow all others."""
    if weight is None or isinstance(weight, Tensor):
        return weight, ()
    return (weight.make(), ()) if isinstance(weight, LazyWeight) else weight.operands


def times_weight(grad: Tensor, weight: Weight) -> Tensor:
    """Return ``grad @ weight``, which can be differentiated again."""
    return grad @ matrix_of(weight) if isinstance(weight, Tensor | LazyWeight) else weight.backward(grad)


def _saved_weight(ctx: Any, weight: Weight | None) -> Tensor | None:
    """Return what ``save_for_backward`` keeps of a weight. ``ctx.lazy`` keeps the rest."""
    ctx.lazy = None if isinstance(weight, Tensor) else weight
    return weight if isinstance(weight, Tensor) else None


class _LoraApply(torch.autograd.Function):
    """Computes (y, h) for ``lora_linear`` and ``lora_delta`` with ``_lora_apply`` and ``_lora_backward``.

    h is an output only so that it has a grad_fn: double backward reaches x and A through it without saving x. Only what
    the required gradients need is saved:

        dA needs x, B     dB needs h     dx needs A, B, weight     dbase and dbias need nothing

    dA, dB and dx also need the row weights, whose own gradient needs B and h. ``lora_experts`` shares this backward
    pass, with ``ends`` in place of ``weight`` (needed by dA, dB and dx) and no bias gradient.

    ``settings`` is (scaling, dropout_p, K, chained, int8). With ``chained``, an alias of x is a third output for the next
    layer that reads x, and backward accumulates into that output's gradient in place. The alias is saved instead of x,
    so that a weak reference can detect when x is freed. ``int8`` is an ``int8.Passes``.
    """

    @staticmethod
    def forward(ctx, base, x, weight, bias, rng, row_weights, settings, *adapters):
        scaling, dropout_p, count, chained, ctx.int8 = settings
        A, B, need = adapters[:count], adapters[count:], ctx.needs_input_grad
        matrix, codes = operands_of(weight)
        args = (
            base,
            x,
            matrix,
            bias,
            A,
            B,
            scaling,
            dropout_p,
            rng,
            row_weights,
            need[5],
            *forward_arguments(ctx.int8),
            *codes,
        )
        try:
            y, h = native(overload("_lora_apply"), *args)  # falls through the autograd keys
        except NotImplementedError:  # from a tensor subclass, whose message has only the internal operator name
            fakes.refusal(overload("_lora_apply"))(*args)
        x_alias = x.detach() if chained else None
        kept = x if x_alias is None else x_alias
        _LoraApply._keep(ctx, kept, h, weight if need[1] else None, rng, row_weights, settings, adapters)
        return (y, h, x_alias) if chained else (y, h)

    @staticmethod
    def _keep(ctx, x, h, weight, rng, row_weights, settings, adapters, is_moe=False):
        scaling, dropout_p, count, *_ = settings
        need, none = ctx.needs_input_grad, (None,) * count
        need_x, need_A, need_B, need_weights = need[1], True in need[7 : 7 + count], True in need[7 + count :], need[5]
        need_dh = need_x or need_A or need_weights
        ctx.save_for_backward(
            x if need_A else None,
            h if need_B or need_weights else None,
            _saved_weight(ctx, weight),
            rng if need_dh else None,
            row_weights,
            *(adapters[:count] if need_x else none),
            *(adapters[count:] if need_dh else none),
        )
        # Copy scaling: the caller's list may change before the backward pass.
        ctx.settings, ctx.is_moe = (tuple(scaling), dropout_p, count), is_moe
        ctx.need = need_x, need_A, need_B, need_weights
        # Shapes are needed only if the adapters are not saved.
        ctx.shapes = None if need_x else [t.shape for t in adapters]
        ctx.dtypes = x.dtype, adapters[0].dtype
        ctx.set_materialize_grads(False)

    @staticmethod
    def _kept(ctx):
        x, h, weight, *others = ctx.saved_tensors
        x = x if x is None or not ctx.is_moe or ctx.rows is None else x[ctx.rows]
        return (x, h, ctx.lazy or weight, *others)

    @staticmethod
    def backward(ctx, grad, grad_of_h, onto=None):
        none = (None,) * ctx.settings[2]
        if grad is None and grad_of_h is None:
            return (None, onto, None, None, None, None, None, *none, *none)
        composed = must_be_composed(grad, grad_of_h)
        in_place = not composed and onto is not None and is_unshared(onto)
        if composed:
            dx, dA, dB, dw = _LoraApply._composed(ctx, grad, grad_of_h)
        else:
            dx, dA, dB, dw = _LoraApply._native(ctx, grad, onto if in_place else None)
        if onto is not None and not in_place:
            dx = dx + onto
        need = ctx.needs_input_grad
        dbias = grad.sum_to_size(grad.shape[-1:]) if need[3] and grad is not None and not ctx.is_moe else None
        return (grad if need[0] else None, dx, None, dbias, None, dw, None, *(dA or none), *(dB or none))

    @staticmethod
    def _native(ctx, grad, onto):
        need_x, need_A, need_B, need_weights = ctx.need
        if not (need_x or need_A or need_B or need_weights):
            return None, None, None, None
        x, h, weight, rng, row_weights, *adapters = _LoraApply._kept(ctx)
        if not need_x:  # placeholders for the matrices whose values are never read
            zeros = functools.partial(grad.new_zeros, dtype=ctx.dtypes[1])
            adapters = [zeros(s[-1]).expand(s) if t is None else t for t, s in zip(adapters, ctx.shapes)]
        scaling, dropout_p, count = ctx.settings
        dropout_p = 0.0 if rng is None else dropout_p
        matrix, codes = operands_of(weight)
        args = (grad, x, h, matrix, adapters[:count], adapters[count:], scaling, dropout_p, rng)
        wanted = (need_A, need_B, row_weights, need_weights, *(() if ctx.is_moe else (in_backward(ctx.int8), *codes)))
        if onto is None:
            op = "_lora_experts_backward" if ctx.is_moe else "_lora_backward"
            dx, dA, dB, dw = native(overload(op), *args, need_x, *wanted)
        else:
            dx = onto
            dA, dB, dw = native(overload("_lora_backward_onto_"), onto, *args, *wanted)
        return dx if need_x else None, dA, dB, dw[0] if need_weights else None

    @staticmethod
    def _composed(ctx, grad, grad_of_h):
        """Like ``_native``, but with differentiable torch operators."""
        x, h, weight, rng, row_weights, *adapters = _LoraApply._kept(ctx)
        weight, ends = (None, weight) if ctx.is_moe else (weight, None)
        scaling, dropout_p, count = ctx.settings
        A, B = adapters[:count], adapters[count:]
        shapes, dtype = ctx.shapes or [t.shape for t in A], ctx.dtypes[1]
        need_x, need_A, need_B, need_weights = ctx.need
        ranks = [shape[-2] for shape in shapes[:count]]
        dx = dw = None
        dA: Any = None
        dB: Any = None
        dh: Any = None
        if (need_x or need_A or need_weights) and grad is not None:
            dh = reference.grad_h(grad, B, scaling, torch.promote_types(grad.dtype, dtype), ends)
            if need_weights:
                dw = reference.grad_row_weights(dh, h, ranks, row_weights.dtype)
            dh = reference.weigh(dh, ranks, row_weights)
        if grad_of_h is not None:
            dh = grad_of_h if dh is None else dh + grad_of_h
        if need_x:
            dx = reference.grad_x(dh, A, dropout_p, rng, ends)
            if weight is not None and grad is not None:
                dx = times_weight(grad, weight) + dx
            dx = dx.to(ctx.dtypes[0])
        if need_A:
            dA = reference.grad_A(dh, x, ranks, dtype, dropout_p, rng, ends)
        if need_B:
            dB = [None] * count
            if grad is not None:
                dB = reference.grad_B(grad, reference.weigh(h, ranks, row_weights), ranks, dtype, scaling, ends)
        return dx, dA, dB, dw


def eager_apply(function: type[torch.autograd.Function]) -> Callable[..., Any]:
    """Return ``apply`` without its functorch checks.

    Callers check :func:`transformed`, and the dispatcher unwraps dead functorch wrappers itself.
    """
    return super(torch.autograd.Function, function).apply  # type: ignore[misc]


differentiable = eager_apply(_LoraApply)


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


def lora_linear(x, weight, bias, A, B, scaling, dropout_p=0.0, rng=None, row_weights=None, int8="off"):
    if wants_grad(weight, scaling):
        refuse_grad("lora_linear", weight, scaling)
    args = (x, weight, bias, A, B, scaling, dropout_p, rng, row_weights)
    if transformed():
        return fakes.composed(torch.ops.tsugi.lora_linear.default)(*args)
    if not (
        (in_forward(int8) or wants_grad(x, bias, A, B, row_weights)) and are_lists(A, B) and torch.is_tensor(weight)
    ):
        return below_autograd(overload("lora_linear"), *args)
    return differentiable(None, x, weight, bias, rng, row_weights, (scaling, dropout_p, len(A), False, int8), *A, *B)[0]


def lora_delta(base, x, A, B, scaling, dropout_p=0.0, rng=None, row_weights=None):
    if wants_grad(scaling):
        refuse_grad("lora_delta", None, scaling)
    args = (base, x, A, B, scaling, dropout_p, rng, row_weights)
    if transformed():
        return fakes.composed(torch.ops.tsugi.lora_delta.default)(*args)
    if not (wants_grad(base, x, A, B, row_weights) and are_lists(A, B) and isinstance(base, Tensor)):
        return below_autograd(overload("lora_delta"), *args)
    return differentiable(base, x, None, None, rng, row_weights, (scaling, dropout_p, len(A), False, "off"), *A, *B)[0]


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


KERNELS = {
    kernel.__name__: kernel for kernel in (lora_linear, lora_delta, lora_shrink, lora_expand_, sideband_accumulate_)
}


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
