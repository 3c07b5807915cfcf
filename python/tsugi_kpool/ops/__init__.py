"""Python wrappers of the ``torch.ops.tsugi.*`` operators, and their autograd, autocast and fake kernels.

Shapes: x is [..., I], weight is [O, I], A[k] is [r_k, I] and B[k] is [O, r_k]. y, base and grad are [..., O]. h is
[..., R], the adapters concatenated in order, with R the sum of the r_k. M is the number of rows of x. The examples use
x [8, 64], W [32, 64], A [4, 64] and B [32, 4].

Dtypes: x, weight, bias, base, y and grad share one of float32, float64, bfloat16 and float16. All A and B share x's
dtype or a wider one (PEFT defaults to float32 adapters), and h has the promoted dtype. Accumulation is in float32, or
in float64 if an operand is float64. Invalid arguments raise a ``RuntimeError`` that names the argument and its value.

The dropout mask is a pure function of ``rng`` = (seed, offset), so backward regenerates it instead of storing it.
:func:`draw_rng` uses torch's generator, so ``torch.manual_seed`` and gradient checkpointing reproduce the masks. Each
adapter has its own mask, as in PEFT. The rate is rounded to a multiple of 1/65536, and kept elements are divided by the
exact keep probability.

The pure Python build registers the same operators, which run their references. Those that local SGD uses, such as
:func:`wire_pack`, give the same bits in every build and on any device. In the native build, the others need CPU or CUDA
tensors. On a GPU, the operators of local SGD and of the gradient buffer use their kernels only if those pass the
self-test.
"""

import functools
import importlib
import inspect
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any, NoReturn, TypeVar, cast

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import is_fake
from torch.utils._pytree import tree_map_only

from ..util import system
from . import autocast, autograd, experts, fakes, fallback, lora, reference, selftest

__all__ = [
    "available",
    "buffer_variance",
    "draw_rng",
    "lora_backward",
    "lora_delta",
    "lora_expand_",
    "lora_experts",
    "lora_linear",
    "lora_shrink",
    "sideband_accumulate_",
    "sideband_drain_",
    "sideband_stats",
    "sparse_add_",
    "sparse_pack",
    "unavailable_reason",
    "wire_pack",
    "wire_unpack",
]

OPERATIONS = sorted(set(__all__) - {"available", "draw_rng", "unavailable_reason"})
#: Operators that are not differentiable.
MEASUREMENTS = ("sideband_stats", "buffer_variance", "wire_pack", "wire_unpack", "sparse_pack")
_PURE_PYTHON = "this is the pure Python build of tsugi-kpool"

try:
    # Importing registers torch.ops.tsugi. `from .. import _native` would hide the loader's error message.
    native: Any = importlib.import_module("tsugi_kpool._native")
    unavailable_reason: str | None = None
except ImportError as error:
    native = None
    unavailable_reason = f"the native library of tsugi-kpool could not be loaded: {error}"
    if not system.has_native_library(Path(__file__).parents[1]):
        unavailable_reason = _PURE_PYTHON


def available() -> bool:
    """Return whether the native operators are loaded. If not, :data:`unavailable_reason` says why."""
    return unavailable_reason is None


def is_pure_python() -> bool:
    """Return whether the package was installed without its native library, which is not a fault."""
    return unavailable_reason == _PURE_PYTHON


def how_to_get_kernels() -> str:
    return system.how_to_get_kernels(with_cuda=torch.version.cuda is not None and torch.cuda.device_count() > 0)


def require_native(what: str) -> None:
    """Raise a ``RuntimeError`` that names ``what`` unless the native library is loaded."""
    if is_pure_python():
        raise RuntimeError(f"{what} needs the native library, but {_PURE_PYTHON}. {how_to_get_kernels()}")
    if not available():
        raise RuntimeError(f"{what}: {unavailable_reason}")


_Function = TypeVar("_Function", bound=Callable)
_PORTABLE: set[str] = set()
#: The modules whose kernels the wrappers call in eager mode.
_eager = fallback if is_pure_python() else lora
_eager_experts = fallback if is_pure_python() else experts
_HAS_CUDA = available() and torch._C._dispatch_has_kernel_for_dispatch_key("tsugi::wire_pack", "CUDA")


def _has_kernel(family: str, tensor: Tensor) -> bool:
    """Return whether a family of operators runs on this tensor's device. Only the device can tell, not the build."""
    if not tensor.is_cuda:
        return tensor.is_cpu or tensor.is_meta
    if not _HAS_CUDA:
        return False
    if torch.compiler.is_compiling():
        return selftest.fault_when_compiled("cuda", tensor.device.index, family) is None
    return is_fake(tensor) or selftest.fault(tensor.device, family) is None


def _portable(family: str) -> Callable[[_Function], _Function]:
    """Make an operator work in every build and on every device. It may mutate only its first argument.

    Without the native library, the reference implementation runs. On a device without a kernel, the operator runs on CPU
    copies, so that the result does not depend on that device's rounding.
    """

    def decorate(function: _Function) -> _Function:
        name = function.__name__
        _PORTABLE.add(name)

        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            # The compiler cannot trace a reference whose shapes depend on the data, but it can call its operator.
            is_operator = available() or (is_pure_python() and torch.compiler.is_compiling())
            kernel = function if is_operator else torch.no_grad()(getattr(reference, name))
            first = next((value for value in (*args, *kwargs.values()) if isinstance(value, Tensor)), None)
            if first is None or _has_kernel(family, first):
                return kernel(*args, **kwargs)
            given = inspect.signature(function).bind(*args, **kwargs).args
            copies = tree_map_only(Tensor, Tensor.cpu, given)
            results = kernel(*copies)
            if name.endswith("_"):
                given[0].copy_(copies[0])
            return tree_map_only(Tensor, lambda result: result.to(first.device), results)

        return cast(_Function, call)

    return decorate


def _operator(name: str, family: str, tensor: Tensor) -> Callable:
    """Return an operator, or its reference implementation if ``tensor`` is on a GPU that cannot run it."""
    if isinstance(tensor, Tensor) and tensor.is_cuda and not _has_kernel(family, tensor):
        return torch.no_grad()(getattr(reference, name))
    return getattr(torch.ops.tsugi, name).default


def draw_rng(device: torch.device | str = "cpu") -> Tensor:
    """Draw a dropout (seed, offset), int64 [2], from torch's generator for ``device``."""
    return torch.randint(-(2**63), 2**63 - 1, (2,), dtype=torch.int64, device=device)


def is_eager() -> bool:
    """Return whether the caller runs outside torch.compile and torch.func transforms."""
    return not (torch.compiler.is_compiling() or torch._C._are_functorch_transforms_active())


def _plain_eager() -> bool:
    """Return whether the autograd kernel can be called directly, which saves about 15 us of dispatcher boxing."""
    return is_eager() and not torch._C._is_any_autocast_enabled()


def _as_list(values: Any) -> Any:
    """Convert an iterable (``nn.ParameterList``, a generator) to a list, which autograd can search and backward reread.

    Anything else, including a tensor, is passed on for the dispatcher to reject by name.
    """
    if type(values) is list or type(values) is tuple:
        return values
    return list(values) if isinstance(values, Iterable) and not isinstance(values, (str, Tensor)) else values


def lora_linear(
    x: Tensor,
    weight: Tensor,
    bias: Tensor | None,
    A: Sequence[Tensor],
    B: Sequence[Tensor],
    scaling: Sequence[float],
    dropout_p: float = 0.0,
    rng: Tensor | None = None,
    row_weights: Tensor | None = None,
) -> Tensor:
    """Compute y = x W^T + b + sum_k scaling[k] B[k] A[k] drop_k(x): a frozen linear layer with K adapters.

    Args:
        x: Input [..., I].
        weight: Frozen weight [O, I]. It must not require grad; use ``lora_delta`` with a trainable base layer.
        bias: [O] or None.
        A: K >= 1 matrices [r_k, I]. Ranks may differ.
        B: K matrices [O, r_k].
        scaling: K finite numbers. They get no gradient, so a tensor that requires grad is an error.
        dropout_p: Dropout probability in [0, 1).
        rng: The result of :func:`draw_rng` on x's device. Required if ``dropout_p > 0``.
        row_weights: Finite weights [..., K] of any floating dtype, not cast by autocast. Term k is multiplied by
            ``row_weights[..., k]``. The CPU skips rows of weight 0 unless ``row_weights`` requires grad.

    Returns:
        y [..., O] in x's dtype, differentiable to any order in x, bias, A, B and row_weights. The only activations
            saved are x, if an A requires grad, and h [M, R], if a B or row_weights does.

    Examples:
        >>> y = ops.lora_linear(x, W, None, [A], [B], [2.0], dropout_p=0.1, rng=ops.draw_rng())
    """
    kernel = _eager.lora_linear if _plain_eager() else torch.ops.tsugi.lora_linear.default
    return kernel(x, weight, bias, _as_list(A), _as_list(B), _as_list(scaling), dropout_p, rng, row_weights)


def lora_delta(
    base: Tensor,
    x: Tensor,
    A: Sequence[Tensor],
    B: Sequence[Tensor],
    scaling: Sequence[float],
    dropout_p: float = 0.0,
    rng: Tensor | None = None,
    row_weights: Tensor | None = None,
) -> Tensor:
    """Compute base + sum_k scaling[k] B[k] A[k] drop_k(x), where ``base`` is the output of any layer.

    ``base`` is [..., O] with x's leading sizes and dtype, and is not modified. The result is differentiable to any
    order in base, x, A, B and row_weights. See :func:`lora_linear` for the other arguments.

    Examples:
        >>> y = ops.lora_delta(quantized_layer(x), x, [A], [B], [2.0])
    """
    kernel = _eager.lora_delta if _plain_eager() else torch.ops.tsugi.lora_delta.default
    return kernel(base, x, _as_list(A), _as_list(B), _as_list(scaling), dropout_p, rng, row_weights)


def lora_experts(
    base: Tensor,
    x: Tensor,
    ends: Tensor,
    A: Sequence[Tensor],
    B: Sequence[Tensor],
    scaling: Sequence[float],
    dropout_p: float = 0.0,
    rng: Tensor | None = None,
    row_weights: Tensor | None = None,
) -> Tensor:
    """Compute ``base + sum_k scaling[k] B[k][e] A[k][e] drop_k(x)``, where e is each row's MoE expert.

    Args:
        base: The experts' output [M, O], with rows sorted by expert. It is not modified.
        x: The matching input [M, I], in base's dtype.
        ends: int32 or int64 [E] on x's device, like ``offs`` of ``F.grouped_mm``: expert e has rows ends[e-1] to
            ends[e]. Rows from ends[-1] on keep base. The CPU rejects values that decrease or exceed M.
        A: K >= 1 tensors [E, r_k, I]. Ranks may differ.
        B: K tensors [E, O, r_k] with any strides, such as a permuted view of PEFT's ``lora_B`` [O, r E].

    See :func:`lora_linear` for the other arguments. The dropout mask follows the sorted rows.

    Returns:
        [M, O] in x's dtype, differentiable to any order in base, x, A, B and row_weights. Saves the same activations as
            :func:`lora_linear`. The gradients of dense A and B have the same strides as A and B.

    Examples:
        >>> ends = torch.tensor([3, 8])  # two experts with 3 and 5 rows
        >>> y = ops.lora_experts(base, x, ends, [torch.randn(2, 4, 64)], [torch.randn(2, 32, 4)], [2.0])
    """
    kernel = _eager_experts.lora_experts if _plain_eager() else torch.ops.tsugi.lora_experts.default
    return kernel(base, x, ends, _as_list(A), _as_list(B), _as_list(scaling), dropout_p, rng, row_weights)


def lora_shrink(x: Tensor, A: Sequence[Tensor], dropout_p: float = 0.0, rng: Tensor | None = None) -> Tensor:
    """Compute h = drop(x) A_cat^T [..., R], the down projection of K adapters. Differentiable in x and A.

    Examples:
        >>> h = ops.lora_shrink(x, [A])
    """
    return torch.ops.tsugi.lora_shrink.default(x, A, dropout_p, rng)


def lora_expand_(y: Tensor, h: Tensor, B: Sequence[Tensor], scaling: Sequence[float]) -> None:
    """Compute y += h diag(s) B_cat^T in place. Not differentiable: raises if an argument needs a gradient.

    Examples:
        >>> ops.lora_expand_(y, h, [B], [2.0])
    """
    torch.ops.tsugi.lora_expand_.default(y, h, B, scaling)


def lora_backward(
    grad: Tensor,
    x: Tensor,
    h: Tensor,
    weight: Tensor | None,
    A: Sequence[Tensor],
    B: Sequence[Tensor],
    scaling: Sequence[float],
    dropout_p: float = 0.0,
    rng: Tensor | None = None,
) -> tuple[Tensor, list[Tensor], list[Tensor]]:
    """Compute the gradients of :func:`lora_linear`, or of :func:`lora_delta` if ``weight`` is None, from dL/dy.

    With dH_k = s_k grad B_k: dB_k = s_k grad^T h_k, dA_k = dH_k^T drop_k(x), dx = grad W + sum_k mask_k(dH_k A_k). dx
    has x's dtype and omits the first term without ``weight``. The lists dA and dB have the adapters' dtype.

    Examples:
        >>> dx, dA, dB = ops.lora_backward(grad, x, ops.lora_shrink(x, [A]), W, [A], [B], [2.0])
    """
    return torch.ops.tsugi.lora_backward.default(grad, x, h, weight, A, B, scaling, dropout_p, rng)


def sideband_accumulate_(
    sum: Sequence[Tensor], stats: Tensor, grad: Sequence[Tensor], weight: float = 1.0, zero_grad: bool = False
) -> None:
    """Add one gradient snapshot to an adapter's gradient buffer, S += w g, in one pass and without a host sync.

    A snapshot with NaN or infinity only increments the non-finite count. ``zero_grad`` still applies.

    Args:
        sum: S, one contiguous float32 tensor per parameter.
        stats: float64 [8]: snapshot count m, sum of weights n, sum of squared weights n2, Q = sum of w ||g||^2,
            non-finite count, and three reserved entries.
        grad: Tensors with the shapes of ``sum``, in any floating dtype and layout.
        weight: w, the snapshot's number of tokens or samples. Must be finite and positive.
        zero_grad: Whether to also zero ``grad``.

    Examples:
        >>> S, stats = [torch.zeros(4, 64)], torch.zeros(8, dtype=torch.float64)
        >>> ops.sideband_accumulate_(S, stats, [A.grad])
    """
    _operator("sideband_accumulate_", "accumulation", stats)(sum, stats, grad, weight, zero_grad)


def sideband_stats(sum: Sequence[Tensor], stats: Tensor) -> Tensor:
    """Return the trigger's statistics, float64 [8]: m, n, Q, ||S||^2, V, P, element count, non-finite count.

    V = (Q - ||S||^2 / n) / (n - n2 / n) is the total unbiased variance of one snapshot, infinite while m < 2.
    P = ||S / n||^2 is the squared norm of the mean.
    """
    return _operator("sideband_stats", "accumulation", stats)(sum, stats)


def sideband_drain_(sum: Sequence[Tensor], stats: Tensor, grad: Sequence[Tensor], scale: float) -> None:
    """Write grad = scale S in grad's dtype for a FIRE, then zero S and stats. ``scale`` = 1 / n gives the mean."""
    _operator("sideband_drain_", "accumulation", stats)(sum, stats, grad, scale)


def buffer_variance(ring: Tensor, filled: int) -> Tensor:
    """Return the elementwise unbiased variance of the first ``filled`` rows of ring [window, numel], averaged.

    The result is a float64 scalar on ring's device: +inf for fewer than two rows, NaN if numel is 0.
    """
    return _operator("buffer_variance", "variance", ring)(ring, filled)


@_portable("wire")
def wire_pack(sum: Tensor, rest: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """Quantize ``sum`` + ``rest`` for communication, with error feedback.

    Args:
        sum: float32 of any shape.
        rest: The residual of the previous call, of the same shape. Initially zeros.
        bits: 4 or 8. One scale per 64 elements adds 0.25 bits per element.

    Returns:
        The uint8 message and the new float32 residual. The unpacked message plus the residual equals ``sum`` + ``rest``
            bitwise. A block of 64 elements that contains a non-finite value unpacks as NaN.

    Examples:
        >>> message, residual = ops.wire_pack(delta, torch.zeros_like(delta), 4)
        >>> dequantized = ops.wire_unpack(message[None], delta.numel(), 4)
    """
    return torch.ops.tsugi.wire_pack.default(sum, rest, bits)


@_portable("wire")
def wire_unpack(codes: Tensor, numel: int, bits: int) -> Tensor:
    """Dequantize one message per rank and return their sum, float32 [numel], bitwise identical on every processor.

    ``codes`` is contiguous uint8 [ranks, bytes]. Each row starts with a :func:`wire_pack` message of ``numel`` values.
    """
    return torch.ops.tsugi.wire_unpack.default(codes, numel, bits)


@_portable("sparse")
def sparse_pack(values: Tensor, nbytes: int) -> tuple[Tensor, Tensor]:
    """Pack the blocks of 8 values whose mean magnitude exceeds a threshold, the lowest at which they fit into ``nbytes``.

    A block takes about 2 bytes: its signs, one of 4 magnitudes, and its index. The bytes are identical on every device.

    Args:
        values: float32 of any shape. It is not modified.
        nbytes: The length of the message, at least 16. With 1.5 bits per value, every block fits.

    Returns:
        The uint8 message, and float32 [3]: the mean square of ``values``, the threshold, and the number of blocks in the
            message. If a value is not finite, the threshold is NaN and the message is empty.

    Examples:
        >>> message, _ = ops.sparse_pack(delta, 64)
        >>> ops.sparse_add_(delta, message, -1.0)  # delta is now the residual
    """
    return torch.ops.tsugi.sparse_pack.default(values, nbytes)


@_portable("sparse")
def sparse_add_(sum: Tensor, message: Tensor, factor: float = 1.0) -> None:
    """Add ``factor`` times the values in a :func:`sparse_pack` message to ``sum``, bitwise identically on every device.

    ``sum`` is float32, with as many elements as were packed. A malformed message raises and leaves it unchanged. The CUDA
    kernel fills it with NaN instead, because raising would need a host synchronization.
    """
    torch.ops.tsugi.sparse_add_.default(sum, message, factor)


def _register() -> torch.library.Library:
    library = torch.library.Library("tsugi", "FRAGMENT")

    # lora_linear for the backend, which alone may allow int8.
    arguments = str(torch.ops.tsugi.lora_linear.default._schema).partition("(")[2].replace(")", ', str int8="off")')
    library.impl(library.define(f"_lora_linear({arguments}"), lora.lora_linear, "CompositeImplicitAutograd")
    differentiated = autograd.KERNELS | {"lora_linear": lora.lora_linear, "lora_delta": lora.lora_delta}
    differentiated["lora_experts"] = experts.lora_experts
    for name in sorted({*OPERATIONS, *fakes.SHAPES}):
        op = getattr(torch.ops.tsugi, name).default
        if name in MEASUREMENTS or name.startswith("_"):
            library.impl(name, torch.library.fallthrough_kernel, "Autograd")
        else:
            library.impl(name, differentiated.get(name) or autograd.by_reference(op), "Autograd")
        torch.library.register_fake(f"tsugi::{name}", fakes.fake(op), lib=library)
        # Reject sparse, quantized and nested tensors, other devices, and calls without a tensor.
        for key in ("CompositeExplicitAutograd", "NestedTensorCPU", "NestedTensorCUDA"):
            library.impl(name, fakes.refusal(op), key)
        if any(map(fakes.is_written, op._schema.arguments)):
            for key in ("Negative", "Conjugate", "ZeroTensor"):
                library.impl(name, fakes.without_lazy_bits(op), key)
        if name in OPERATIONS:
            # Under vmap, use the reference implementation, whose torch operators have batching rules.
            library.impl(name, fakes.composed(op), "FuncTorchBatched")
    for device_type, key in (("cpu", "AutocastCPU"), ("cuda", "AutocastCUDA")):
        for name in ("lora_linear", "_lora_linear", "lora_shrink", "lora_delta", "lora_experts"):
            library.impl(name, autocast.kernel_for(getattr(torch.ops.tsugi, name).default, device_type, key), key)
    return library


def _unavailable(function: Callable) -> Callable:
    @functools.wraps(function)
    def refuse(*args: Any, **kwargs: Any) -> None:
        require_native(function.__name__)

    return refuse


class _UnavailableOperators(ModuleType):
    """Takes the place of ``torch.ops.tsugi``, whose own error would not say why an operator is missing."""

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(f"torch.ops.tsugi.{name} is missing, because {unavailable_reason}")


if available():
    _library = _register()
elif is_pure_python():
    _library = fallback.register(MEASUREMENTS)
else:
    vars(torch.ops)["tsugi"] = _UnavailableOperators("torch.ops.tsugi")
    for _name in set(OPERATIONS) - _PORTABLE:
        globals()[_name] = _unavailable(globals()[_name])
