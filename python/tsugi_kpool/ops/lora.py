"""The autograd node of LoRA layers, and its implementation on this package's kernels.

One node computes a group of layers that read the same input, such as q, k and v. That takes less host time than a node
for each, and their gradients of x accumulate inside the matmuls. A single layer, and so each public operator, is a
group of one. An :class:`Engine` does the arithmetic, and the node keeps only what the required gradients need:

    dA needs x and B        dB needs h        dx needs A, B and the weight        dbase and dbias need nothing

h is drop(x) A^T. dA, dB and dx also need the row weights, whose own gradient needs B and h.
"""

import itertools
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.autograd.function import FunctionCtx

from . import fakes, int8_matmul, reference
from .autograd import (
    are_lists,
    below_autograd,
    eager_apply,
    has_gradient_hook,
    in_order,
    is_unshared,
    must_be_composed,
    native,
    overload,
    refuse_grad,
    transformed,
    wants_grad,
)
from .frozen import Dense, FrozenWeight, Operands
from .int8 import OnGpu, Passes, forward_options, in_backward, in_forward
from .int8_matmul import LowRank, Projection


class Layer(NamedTuple):
    """``y = base + x W^T + bias``, plus ``scaling[k] drop(x) A[k]^T B[k]^T`` for each adapter k.

    It has either a weight or the base layer's output. The other fields are the public operators' arguments.
    """

    A: Sequence[Tensor]
    B: Sequence[Tensor]
    scaling: Sequence[float]
    dropout_p: float = 0.0
    rng: Tensor | None = None
    row_weights: Tensor | None = None
    weight: FrozenWeight | None = None
    bias: Tensor | None = None
    int8: Passes = "off"
    base: Tensor | None = None
    ends: Tensor | None = None
    #: In place of ``int8``, which is for the CPU.
    on_gpu: OnGpu | None = None


class Need(NamedTuple):
    """Which inputs of a layer need a gradient."""

    x: bool = False
    A: bool = False
    B: bool = False
    base: bool = False
    bias: bool = False
    row_weights: bool = False


class Gradients(NamedTuple):
    """Each is None or empty if it is not needed."""

    x: Tensor | None = None
    A: Sequence[Tensor | None] = ()
    B: Sequence[Tensor | None] = ()
    row_weights: Tensor | None = None


_NO_WEIGHT: Operands = None, {}
NO_NEED = Need()


class Engine:
    """Computes a layer with this package's kernels. Subclasses serve experts, and torch's matmuls.

    In the backward pass, x and h are None unless they are needed, and a factor that is not needed has only its shape.
    """

    def forward(self, x: Tensor, layer: Layer, need: Need = NO_NEED) -> tuple[Tensor, Tensor, Layer]:
        """Return y, h, and the layer as :meth:`backward` gets it."""
        weight, options = _NO_WEIGHT if layer.weight is None else layer.weight.operands()
        operands = layer.base, x, weight, layer.bias, layer.A, layer.B, layer.scaling, layer.dropout_p, layer.rng
        if layer.int8 != "off":
            options = {**options, **forward_options(layer.int8)}
        if layer.row_weights is not None:
            options = {**options, "row_weights": layer.row_weights, "every_row": need.row_weights}

        try:
            y, h = native(overload("_lora_apply"), *operands, **options)
        except NotImplementedError:  # from a tensor subclass, whose message has only the internal operator's name
            fakes.refusal(overload("_lora_apply"))(*operands, **options)
        return y, h, layer

    def shrink(self, x: Tensor, layer: Layer) -> tuple[Tensor, Layer]:
        """Return the last two results of :meth:`forward`."""
        with torch._C._DisableAutocast():
            return below_autograd(overload("lora_shrink"), x, layer.A, layer.dropout_p, layer.rng), layer

    def backward(self, grad: Tensor, x: Tensor, h: Tensor, layer: Layer, need: Need, dx: Tensor | None) -> Gradients:
        """If ``dx`` is given, add the gradient of x to it in place."""
        weight, options = _NO_WEIGHT if layer.weight is None else layer.weight.operands()
        operands = grad, x, h, weight, layer.A, layer.B, layer.scaling, layer.dropout_p, layer.rng
        if layer.int8 != "off" and in_backward(layer.int8):
            options = {**options, "allow_int8": True}
        if layer.row_weights is not None:
            options = {**options, "row_weights": layer.row_weights, "need_weights": need.row_weights}

        if dx is None:
            dx, dA, dB, dw = native(overload("_lora_backward"), *operands, need.x, need.A, need.B, **options)
        else:
            dA, dB, dw = native(overload("_lora_backward_onto_"), dx, *operands, need.A, need.B, **options)
        return Gradients(dx if need.x else None, dA, dB, dw[0] if need.row_weights else None)

    def composed(
        self, grad: Tensor | None, grad_of_h: Tensor | None, x: Tensor, h: Tensor, layer: Layer, need: Need
    ) -> Gradients:
        """Like :meth:`backward`, but from torch's operators, which can be differentiated again and transformed."""
        A, B, scaling, dropout_p, rng, row_weights, weight, *_ = layer
        ends = layer.ends
        ranks = [a.shape[-2] for a in A]
        dtype = A[0].dtype

        dh, dw = grad_of_h, None
        if grad is not None and (need.x or need.A or need.row_weights):
            unweighted = reference.grad_h(grad, B, scaling, torch.promote_types(grad.dtype, dtype), ends)
            if row_weights is not None and need.row_weights:
                dw = reference.grad_row_weights(unweighted, h, ranks, row_weights.dtype)
            dh = _sum(reference.weigh(unweighted, ranks, row_weights), grad_of_h)

        dx = reference.grad_x(dh, A, dropout_p, rng, ends) if dh is not None and need.x else None
        if weight is not None and grad is not None:
            dx = _sum(weight.backward(grad), dx)

        dA = reference.grad_A(dh, x, ranks, dtype, dropout_p, rng, ends) if dh is not None and need.A else ()
        if grad is None or not need.B:
            return Gradients(dx, dA, (), dw)
        dB = reference.grad_B(grad, reference.weigh(h, ranks, row_weights), ranks, dtype, scaling, ends)
        return Gradients(dx, dA, dB, dw)


KERNELS = Engine()


def forward(
    engine: Engine, x: Tensor, layers: Sequence[Layer], needs: Sequence[Need]
) -> list[tuple[Tensor, Tensor, Layer]]:
    """Return the results of :meth:`Engine.forward` for each layer. On a GPU, some may share a matmul in int8."""
    if not x.is_cuda:
        return [engine.forward(x, layer, need) for layer, need in zip(layers, needs)]

    results = []
    for in_int8, calls in itertools.groupby(zip(layers, needs), lambda call: _scales_of(call[0])):
        if in_int8:
            results += _forward_in_int8(engine, x, [layer for layer, _ in calls])
        else:
            results += [engine.forward(x, *call) for call in calls]
    return results


def _scales_of(layer: Layer) -> int | None:
    """Return the identity of the column scales, if the forward matmul is in int8."""
    return None if layer.on_gpu is None or layer.on_gpu.column_scales is None else id(layer.on_gpu.column_scales)


def _forward_in_int8(engine: Engine, x: Tensor, layers: Sequence[Layer]) -> list[tuple[Tensor, Tensor, Layer]]:
    shrunk = [engine.shrink(x, layer) for layer in layers]
    projections = []
    for layer, (h, multiplied) in zip(layers, shrunk):
        assert layer.weight is not None
        projections.append(Projection(layer.weight, len(layer.B[0]), layer.bias, _term_of(h, multiplied)))

    outputs = native(int8_matmul.project, x, projections, layers[0].on_gpu)
    return [(y, h, multiplied) for y, (h, multiplied) in zip(outputs, shrunk)]


def _term_of(h: Tensor, layer: Layer) -> LowRank:
    """Several adapters are one of their total rank."""
    weighed = reference.weigh(h, [len(a) for a in layer.A], layer.row_weights).flatten(0, -2)
    if len(layer.B) == 1:
        return LowRank(weighed, layer.B[0], layer.scaling[0])
    return LowRank(weighed, torch.cat([scaling * b for scaling, b in zip(layer.scaling, layer.B)], 1), 1.0)


def _backward(
    engine: Engine, grad: Tensor, x: Tensor, h: Tensor, layer: Layer, need: Need, dx: Tensor | None
) -> Gradients:
    how = layer.on_gpu
    if how is None or not (how.in_backward and need.x):
        return engine.backward(grad, x, h, layer, need, dx)

    found = engine.backward(grad, x, h, layer._replace(weight=None), need, dx)
    native(int8_matmul.input_gradient, grad, layer.weight, how, found.x)
    return found


class Group(NamedTuple):
    """The layers of one node.

    Attributes:
        is_chained: Whether an alias of x follows the output of a single layer, for the next one that reads x. The
            backward pass accumulates into its gradient. The alias is saved, so a weak reference shows when x is freed.
        source: A tensor and the indices of its rows that make up x. They are saved in place of x.
    """

    engine: Engine
    layers: Sequence[Layer]
    is_chained: bool = False
    source: tuple[Tensor, Tensor] | None = None


def compute(x: Tensor, group: Group) -> tuple[Tensor, ...]:
    """Return the output of each layer. Neither a ``torch.func`` transform nor forward-mode AD may be active."""
    inputs: list[Tensor | None] = []
    for layer in group.layers:
        A, B = layer.A, layer.B
        if has_gradient_hook(B[0]):
            A, B = zip(*map(in_order, zip(A, B, strict=True)))
        inputs += layer.base, layer.bias, layer.row_weights, *A, *B
    return _apply(x, group, *inputs)[::2]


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
    int8: Passes = "off",
) -> Tensor:
    """The autograd kernel of the public operator, which also takes ``int8`` from the backend."""
    if wants_grad(weight, scaling):
        refuse_grad("lora_linear", weight, scaling)
    arguments = x, weight, bias, A, B, scaling, dropout_p, rng, row_weights
    if transformed():
        return fakes.composed(overload("lora_linear"))(*arguments)

    needs_node = in_forward(int8) or wants_grad(x, bias, A, B, row_weights)
    if not (needs_node and are_lists(A, B) and isinstance(weight, Tensor)):
        return below_autograd(overload("lora_linear"), *arguments)
    layer = Layer(A, B, scaling, dropout_p, rng, row_weights, Dense(weight), bias, int8)
    return compute(x, Group(KERNELS, [layer]))[0]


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
    """The autograd kernel of the public operator."""
    if wants_grad(scaling):
        refuse_grad("lora_delta", None, scaling)
    arguments = base, x, A, B, scaling, dropout_p, rng, row_weights
    if transformed():
        return fakes.composed(overload("lora_delta"))(*arguments)

    if not (wants_grad(base, x, A, B, row_weights) and are_lists(A, B) and isinstance(base, Tensor)):
        return below_autograd(overload("lora_delta"), *arguments)
    layer = Layer(A, B, scaling, dropout_p, rng, row_weights, base=base)
    return compute(x, Group(KERNELS, [layer]))[0]


class _Record(NamedTuple):
    """What the backward pass knows of a layer, besides its saved tensors."""

    need: Need
    scaling: tuple[float, ...]
    dropout_p: float
    int8: Passes
    on_gpu: OnGpu | None
    restore_weight: Callable[[Tensor | None], FrozenWeight] | None
    #: The shapes of A and B, and their dtype, unless all are saved.
    factors_like: tuple[list[torch.Size], torch.dtype] | None
    #: A and B, if the engine has saved casts of them. Only the originals can be differentiated again.
    originals: tuple[Sequence[Tensor], Sequence[Tensor]] | None


class _Context(FunctionCtx):
    saved_tensors: tuple[Tensor, ...]
    needs_input_grad: tuple[bool, ...]
    engine: Engine
    records: list[_Record]
    shape: torch.Size
    rows: Tensor | None


class _LoraLayers(torch.autograd.Function):
    """Returns y and h of each layer. h is an output so that double backward reaches x and A through it."""

    @staticmethod
    def forward(ctx: _Context, x: Tensor, group: Group, *_: Tensor | None) -> tuple[Tensor, ...]:
        needs = _needs_of(group.layers, ctx.needs_input_grad)
        results = forward(group.engine, x, group.layers, needs)

        outputs: list[Tensor] = []
        saved: list[Tensor | None] = []
        ctx.records, saves_x = [], False
        for layer, need, (y, h, multiplied) in zip(group.layers, needs, results):
            outputs += y, h
            ctx.records.append(_save(saved, h, layer, multiplied, need))
            saves_x = saves_x or need.A

        ctx.engine, ctx.shape = group.engine, x.shape
        if group.is_chained:
            x = x.detach()
            outputs.append(x)
        x, ctx.rows = group.source or (x, None)
        ctx.save_for_backward(x if saves_x else None, *saved)  # type: ignore[arg-type]
        ctx.set_materialize_grads(False)
        return tuple(outputs)

    @staticmethod
    def backward(ctx: _Context, *grads: Tensor | None) -> tuple[Tensor | None, ...]:
        of_alias = grads[-1] if len(grads) % 2 else None
        if grads[0] is None and grads[1] is None and len(ctx.records) == 1:
            # At most a later layer of the chain is differentiated. An earlier pass may have freed this one's tensors.
            return of_alias, *(None,) * (len(ctx.needs_input_grad) - 1)

        x, *saved = ctx.saved_tensors
        if x is not None and ctx.rows is not None:
            x = x[ctx.rows]

        is_composed = _must_be_composed(grads)

        # The gradient of the alias is overwritten, unless a hook has retained it.
        dx = None
        if of_alias is not None and not is_composed and is_unshared(of_alias):
            dx, of_alias = of_alias, None

        of_inputs: list[Tensor | None] = []
        end = 0
        for record, grad, grad_of_h in zip(ctx.records, grads[::2], grads[1::2]):
            need, none = record.need, (None,) * len(record.scaling)
            start, end = end, end + 5 + 2 * len(none)
            if (given := grad_of_h if grad is None else grad) is None:
                of_inputs += None, None, None, *none, *none
                continue

            h, layer = _restore(saved[start:end], record, given)
            if is_composed:
                if record.originals is not None:
                    layer = layer._replace(A=record.originals[0], B=record.originals[1])
                found = ctx.engine.composed(grad, grad_of_h, x, h, layer, need)
                dx = _sum(found.x, None if dx is None else dx.view(ctx.shape))
            elif need.x or need.A or need.B or need.row_weights:
                found = _backward(ctx.engine, given, x, h, layer, need, dx)
                dx = found.x
            else:
                found = Gradients()

            dbias = grad.sum_to_size(grad.shape[-1:]) if need.bias and grad is not None else None
            of_inputs += grad if need.base else None, dbias, found.row_weights, *(found.A or none), *(found.B or none)

        if dx is not None and dx.ndim != len(ctx.shape):
            dx = dx.view(ctx.shape)
        return _sum(dx, of_alias), None, *of_inputs


_apply = eager_apply(_LoraLayers)


def _needs_of(layers: Sequence[Layer], of_inputs: tuple[bool, ...]) -> list[Need]:
    """The inputs are in the order of :func:`compute`."""
    needs, end = [], 2
    for layer in layers:
        start, of_A = end, end + 3
        of_B = of_A + len(layer.A)
        end = of_B + len(layer.B)
        needs.append(
            Need(of_inputs[0], True in of_inputs[of_A:of_B], True in of_inputs[of_B:end], *of_inputs[start:of_A])
        )
    return needs


def _must_be_composed(grads: Sequence[Tensor | None]) -> bool:
    """Only a double backward pass has a gradient of h."""
    for grad_of_h in grads[1::2]:
        if grad_of_h is not None:
            return True
    for grad in grads:
        if grad is not None:
            return must_be_composed(grad, None)
    return False


def _save(saved: list[Tensor | None], h: Tensor, given: Layer, layer: Layer, need: Need) -> _Record:
    """Append the tensors that the backward pass of ``layer`` needs. The engine has made it from ``given``."""
    needs_dh = need.x or need.A or need.row_weights
    weight, restore_weight = layer.weight.saved() if need.x and layer.weight is not None else (None, None)
    none = (None,) * len(layer.A)
    saved += h if need.B or need.row_weights else None, weight, layer.rng if needs_dh else None
    saved += layer.row_weights, layer.ends
    saved += layer.A if need.x else none
    saved += layer.B if needs_dh else none

    scaling = tuple(layer.scaling)  # the caller's list may change
    dropout_p = layer.dropout_p if needs_dh else 0.0
    like = None if need.x else ([factor.shape for factor in (*layer.A, *layer.B)], layer.A[0].dtype)
    originals = None if layer is given else (given.A, given.B)
    return _Record(need, scaling, dropout_p, layer.int8, given.on_gpu, restore_weight, like, originals)


def _restore(saved: Sequence[Tensor], record: _Record, grad: Tensor) -> tuple[Tensor, Layer]:
    h, tensor, rng, row_weights, ends, *factors = saved
    if record.factors_like is not None:
        shapes, dtype = record.factors_like
        factors = [grad.new_empty(shape, dtype=dtype) if each is None else each for each, shape in zip(factors, shapes)]

    count = len(record.scaling)
    weight = None if record.restore_weight is None else record.restore_weight(tensor)
    adapters = factors[:count], factors[count:], record.scaling, record.dropout_p, rng, row_weights
    return h, Layer(*adapters, weight, None, record.int8, None, ends, record.on_gpu)


def _sum(first: Tensor | None, second: Tensor | None) -> Tensor | None:
    if first is None or second is None:
        return second if first is None else first
    return first + second
