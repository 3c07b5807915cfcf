"""LoRA on torch's own matmuls: where this package's kernels are missing or slower, and for layers bound by launches.

PEFT casts the input, scales the adapter's output and adds it, which are all passes over memory. Here the matmul with B
does the scaling and accumulates into the base layer's output.

torch differentiates :func:`add_adapters`. The usual training call has a backward pass of its own in :class:`Matmuls`,
because one node for a group of layers takes far less host time than torch's node for each matmul and cast.
"""

from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor

from ...ops import autograd
from ...ops.lora import NO_NEED, Engine, Gradients, Layer, Need
from ..core.plan import Adapters, device_type, is_autocast


def as_rows(x: Tensor) -> Tensor:
    return x.reshape(x.shape[:-1].numel(), x.shape[-1])


def add_adapters(y: Tensor, rows: Tensor, groups: Sequence[Adapters], may_overwrite: bool) -> Tensor:
    """Return the matrix y plus the adapters' output for these rows."""
    dtype = torch.get_autocast_dtype(device_type(rows)) if is_autocast(rows) else groups[0][0][0].dtype
    rows = rows if rows.dtype is dtype else rows.to(dtype)
    # A dispatch mode may have cached y, as selective checkpointing does.
    may_overwrite = may_overwrite and not autograd.in_dispatch_mode()

    for A, B, scaling, dropout_p in groups:
        for a, b, scale in zip(A, B, scaling):
            h, _ = _shrink(rows, a, dropout_p)
            y = _expand(y, h, b.to(dtype), scale, may_overwrite)
    return y


def _shrink(rows: Tensor, a: Tensor, dropout_p: float) -> tuple[Tensor, Tensor | None]:
    """Return h and the dropout mask."""
    dropped, mask = torch.native_dropout(rows, dropout_p, True) if dropout_p else (rows, None)
    return F.linear(dropped, a), mask


def _expand(y: Tensor, h: Tensor, b: Tensor, scale: float, may_overwrite: bool) -> Tensor:
    if y.dtype is not h.dtype:
        return torch.add(y, F.linear(h, b), alpha=scale).to(y.dtype)

    add = Tensor.addmm_ if may_overwrite else torch.addmm
    return add(y, h, b.t(), alpha=scale)


class Matmuls(Engine):
    """Computes a layer with a frozen weight and bias, and one trained adapter. Its ``rng`` becomes the dropout mask."""

    def forward(self, x: Tensor, layer: Layer, need: Need = NO_NEED) -> tuple[Tensor, Tensor, Layer]:
        weight = layer.weight
        assert weight is not None

        with torch._C._DisableAutocast(), torch._C._AutoDispatchBelowADInplaceOrView():
            wide = x if weight.widened_to is None else x.to(weight.widened_to)
            y = weight.forward(wide, layer.bias)
            h, multiplied = self.shrink(wide, layer)
            _expand(y.view(-1, y.shape[-1]), h, multiplied.B[0], layer.scaling[0], True)
            y = y if wide is x else y.to(x.dtype)
        return y, h, multiplied

    def shrink(self, x: Tensor, layer: Layer) -> tuple[Tensor, Layer]:
        (a,), (b,), scaling, dropout_p, _, _, weight, *_ = layer
        with torch._C._DisableAutocast():
            a, b = a.to(x.dtype), b.to(x.dtype)
            h, mask = _shrink(x.flatten(0, -2), a, dropout_p)
        return h, Layer([a], [b], scaling, dropout_p, mask, None, weight)

    def backward(self, grad: Tensor, x: Tensor, h: Tensor, layer: Layer, need: Need, dx: Tensor | None) -> Gradients:
        """The results are matrices in the dtype of h. Autograd rounds them."""
        (a,), (b,), (scale,), _, mask, _, weight, *_ = layer
        with torch._C._DisableAutocast(), torch._C._AutoDispatchBelowADInplaceOrView():
            grad, rows = grad.flatten(0, -2), x.flatten(0, -2)
            if grad.dtype is not h.dtype:
                grad, rows = grad.to(h.dtype), rows.to(h.dtype)

            # With beta=0, the first argument only gives the shape.
            dh = torch.addmm(h, grad, b, beta=0, alpha=scale)
            db = torch.addmm(b, grad.t(), h, beta=0, alpha=scale)
            da = dh.t().mm(_dropped(rows, layer))
            if not need.x:
                return Gradients(None, [da], [db])

            if mask is None:
                dx = dh.mm(a) if dx is None else dx.addmm_(dh, a)
            else:
                own = _dropped(dh.mm(a), layer)
                dx = own if dx is None else dx.add_(own)
            return Gradients(weight.add_backward(dx, grad) if weight else dx, [da], [db])

    def composed(
        self, grad: Tensor | None, grad_of_h: Tensor | None, x: Tensor, h: Tensor, layer: Layer, need: Need
    ) -> Gradients:
        """The adapter's gradients are those of an adapter without dropout, on the input that is left after it."""
        dtype = layer.A[0].dtype
        adapter = Layer(layer.A, layer.B, layer.scaling)
        rows = None if grad is None else grad.flatten(0, -2)
        grad_of_h = None if grad_of_h is None else grad_of_h.to(dtype)
        found = super().composed(rows, grad_of_h, _dropped(x.flatten(0, -2), layer), h.to(dtype), adapter, need)
        if found.x is None:
            return found

        dx = _dropped(found.x, layer).view_as(x)
        if grad is not None and layer.weight is not None:
            dx = dx + layer.weight.backward(grad)
        return found._replace(x=dx)


MATMULS = Matmuls()


def _dropped(rows: Tensor, layer: Layer) -> Tensor:
    if layer.rng is None:
        return rows
    return torch.ops.aten.native_dropout_backward.default(rows, layer.rng, 1 / (1 - layer.dropout_p))
