"""Fake kernels for torch.compile and torch.export, and errors for unsupported kinds of tensors."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from . import reference
from .checks import check_widths
from .messages import message_bytes
from .sparse import check_length


def _labelled(op, args, kwargs):
    """Yield (label, schema argument, value) for every tensor argument, flattening lists."""
    arguments = op._schema.arguments
    named = [(argument, kwargs[argument.name]) for argument in arguments[len(args) :] if argument.name in kwargs]
    for argument, value in (*zip(arguments, args), *named):
        if isinstance(value, (list, tuple)):
            yield from ((f"{argument.name}[{k}]", argument, item) for k, item in enumerate(value))
        elif isinstance(value, Tensor) or str(argument.type) == "Tensor":
            yield argument.name, argument, value


def is_written(argument) -> bool:
    return argument.alias_info is not None and argument.alias_info.is_write


#: Checked by dtype because a tensor batched by torch.func does not report is_quantized.
_QUANTIZED = frozenset({torch.qint8, torch.quint8, torch.qint32, torch.quint4x2, torch.quint2x4})


def _why_unsupported(value) -> str | None:
    """Describe why the native operators cannot read this value and what to pass instead, or return None."""
    if value is None:
        return "None; it must be a tensor"
    if not isinstance(value, Tensor):
        return None
    if value.is_nested:
        return "a nested tensor; pass its parts one by one"
    if value.layout != torch.strided:
        return f"of layout {value.layout}; pass to_dense() of it"
    if value.dtype in _QUANTIZED:
        return f"{value.dtype}; pass dequantize() of it"
    if value.device.type not in ("cpu", "cuda"):
        return f"on {value.device}; it must be on the CPU or on a CUDA device"
    return None


def _public_name(op, args) -> str:
    """Return the name of the public operator that ``op`` implements."""
    name = op._opname.removeprefix("_")
    if name == "lora_apply":
        return "lora_delta" if args[2] is None else "lora_linear"
    return "lora_experts" if name.startswith("lora_experts") else name


def refusal(op):
    """Return a kernel that raises an error naming the unsupported argument."""

    def refuse(*args, **kwargs):
        name = _public_name(op, args)
        for label, _, value in _labelled(op, args, kwargs):
            what = _why_unsupported(value)
            if what is None and isinstance(value, Tensor) and value.device.type == "cuda":
                what = f"on {value.device}, but this build computes on the CPU only"
            if what is not None:
                raise NotImplementedError(f"{name}: {label} is {what}")
        raise NotImplementedError(f"{name}: there is no kernel for tensors of this kind")

    return refuse


def composed(op):
    """Return the reference implementation for use under transforms, with a check for unsupported tensors."""

    def kernel(*args, **kwargs):
        for label, _, value in _labelled(op, args, kwargs):
            if what := _why_unsupported(value):
                raise NotImplementedError(f"{op._opname}: {label} is {what}")
        return getattr(reference, op._opname)(*args, **kwargs)

    return kernel


def without_lazy_bits(op):
    """Return a kernel that resolves lazy negative, conjugate and zero inputs, and rejects them as outputs.

    torch's fallback copies return values back into mutated arguments, but these operators return nothing.
    """

    def kernel(*args, **kwargs):
        for label, argument, value in _labelled(op, args, kwargs):
            if isinstance(value, Tensor) and is_written(argument) and _is_lazy(value):
                raise RuntimeError(
                    f"{op._opname}: {label} is a lazy negative, conjugate or zero, whose memory does not hold its values, "
                    "and cannot be written in place; pass resolve_neg(), resolve_conj() or clone() of it"
                )
        return op(*map(_resolved, args), **{name: _resolved(value) for name, value in kwargs.items()})

    return kernel


def _is_lazy(tensor: Tensor) -> bool:
    return tensor.is_neg() or tensor.is_conj() or tensor._is_zerotensor()


def _resolved(value):
    if isinstance(value, Tensor):
        return (value.clone() if value._is_zerotensor() else value).resolve_conj().resolve_neg()
    return [_resolved(item) for item in value] if isinstance(value, (list, tuple)) else value


def fake(op):
    """Return the fake kernel of ``op``. Most shape checks are left to the native operator."""
    compute = SHAPES.get(op._opname) or getattr(reference, op._opname)

    def kernel(*args, **kwargs):
        name, first = _public_name(op, args), None
        for label, _, tensor in _labelled(op, args, kwargs):
            # A single meta argument dispatches here, and the result would silently take one argument's device.
            if isinstance(tensor, Tensor):
                first = first or (label, tensor.device)
                if tensor.device != first[1]:
                    raise RuntimeError(f"{name}: {first[0]} is on {first[1]} but {label} is on {tensor.device}")
        check_widths(name, {argument.name: value for argument, value in zip(op._schema.arguments, args)})
        return compute(*args, **kwargs)

    return kernel


def _y(x, B):
    return x.new_empty((*x.shape[:-1], B[0].shape[-2]))


def _h(x, A):
    return x.new_empty((*x.shape[:-1], sum(a.shape[-2] for a in A)), dtype=torch.promote_types(x.dtype, A[0].dtype))


def _gradients(
    grad, x, h, weight, A, B, scaling, dropout_p=0.0, rng=None, need_x=True, need_A=True, need_B=True, row_weights=None, need_weights=False, *_
):  # fmt: skip
    return (
        grad.new_empty((*grad.shape[:-1], A[0].shape[-1]) if need_x else (0,)),
        [_gradient_of(a) for a in A] if need_A else [],
        [_gradient_of(b) for b in B] if need_B else [],
        [row_weights.new_empty(row_weights.shape)] if need_weights else [],
    )


def _gradients_onto(dx, grad, x, h, weight, A, B, scaling, dropout_p, rng, *needs):
    return _gradients(grad, x, h, weight, A, B, scaling, dropout_p, rng, False, *needs)[1:]


def _gradient_of(factor: Tensor) -> Tensor:
    """Allocate a factor's gradient: contiguous, or with the factor's strides for dense, non-overlapping experts."""
    step = 1
    for stride, size in sorted(zip(factor.stride(), factor.shape)):
        if size > 1:
            if stride != step or factor.ndim == 2:
                return factor.new_empty(factor.shape)
            step = step * size
    return factor.new_empty_strided(factor.shape, factor.stride())


def _unpacked(codes, numel, bits):
    needed = message_bytes(numel, bits)
    if numel < 0 or codes.shape[1] < needed:
        raise RuntimeError(
            f"wire_unpack: codes is {list(codes.shape)}, but {numel} elements of {bits} bits take rows of {needed} bytes"
        )
    return codes.new_empty((numel,), dtype=torch.float32)


def _sparse_packed(values, nbytes):
    check_length(nbytes)
    return values.new_empty((nbytes,), dtype=torch.uint8), values.new_empty((3,))


_IN_PLACE = ("lora_expand_", "sideband_accumulate_", "sideband_drain_", "sparse_add_")
#: Operators not listed here run the reference implementation on fake tensors.
SHAPES: dict[str, Callable[..., Any]] = {
    **dict.fromkeys(_IN_PLACE, lambda *_: None),
    "lora_linear": lambda x, weight, bias, A, B, *_: _y(x, B),
    "lora_delta": lambda base, x, A, B, *_: _y(x, B),
    "lora_experts": lambda base, x, ends, A, B, *_: _y(x, B),
    "_lora_apply": lambda base, x, weight, bias, A, B, *_: (_y(x, B), _h(x, A)),
    "_lora_experts_apply": lambda base, x, ends, A, B, *_: (_y(x, B), _h(x, A)),
    "_lora_experts_add_": lambda y, x, ends, A, *_: _h(x, A),
    "lora_shrink": lambda x, A, *_: _h(x, A),
    "lora_backward": lambda *args: _gradients(*args)[:3],
    "_lora_backward": _gradients,
    "_lora_backward_onto_": _gradients_onto,
    "_lora_experts_backward": _gradients,
    "_lora_experts_backward_onto_": lambda *args: _gradients_onto(*args[:8], 0.0, None, *args[8:])[:2],
    "_quantized_linear": lambda x, weight, bias, outputs, inputs, block_size, backward, *_: x.new_empty(
        (*x.shape[:-1], inputs if backward else outputs)
    ),
    "wire_pack": lambda sum, rest, bits: (
        sum.new_empty((message_bytes(sum.numel(), bits),), dtype=torch.uint8),
        sum.new_empty(sum.shape),
    ),
    "wire_unpack": _unpacked,
    "sparse_pack": _sparse_packed,
}
