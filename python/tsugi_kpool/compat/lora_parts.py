"""Three operators that computed parts of a LoRA layer. Nothing here calls them, but released programs may."""

import torch
from torch import Tensor


def define(library: torch.library.Library) -> None:
    kernels = {
        "_lora_expand_over_(Tensor(a!) y, Tensor? src, Tensor h, Tensor[] B, float[] scaling) -> ()": _expand_over,
        "_lora_expand_backward(Tensor grad, Tensor? h, Tensor[] B, float[] scaling, bool need_h)"
        " -> (Tensor, Tensor[])": _expand_backward,
        "_lora_shrink_backward_(Tensor(a!) dx, bool onto, Tensor dh, Tensor? x, Tensor[] A)"
        " -> Tensor[]": _shrink_backward,
    }
    for schema, kernel in kernels.items():
        library.impl(library.define(schema), kernel, "CompositeExplicitAutograd")


def _matmul(left: Tensor, right: Tensor) -> Tensor:
    dtype = torch.float64 if torch.float64 in (left.dtype, right.dtype) else torch.float32
    with torch._C._DisableAutocast():
        return left.to(dtype) @ right.to(dtype)


def _rows(x: Tensor) -> Tensor:
    return x.reshape(x.shape[:-1].numel(), x.shape[-1])


def _expand_over(y: Tensor, src: Tensor | None, h: Tensor, B: list[Tensor], scaling: list[float]) -> None:
    if src is None:
        y.zero_()
    else:
        y.copy_(src)
    torch.ops.tsugi.lora_expand_(y, h, B, scaling)


def _expand_backward(
    grad: Tensor, h: Tensor | None, B: list[Tensor], scaling: list[float], need_h: bool
) -> tuple[Tensor, list[Tensor]]:
    """Return dH if it is needed, and dB if H is given."""
    dh = B[0].new_empty(0)
    if need_h:
        dh = torch.cat([s * _matmul(grad, b) for b, s in zip(B, scaling, strict=True)], -1).to(dh.dtype)
    if h is None:
        return dh, []

    parts = _rows(h).split([b.shape[1] for b in B], 1)
    return dh, [(s * _matmul(_rows(grad).T, part)).to(dh.dtype) for part, s in zip(parts, scaling, strict=True)]


def _shrink_backward(dx: Tensor, onto: bool, dh: Tensor, x: Tensor | None, A: list[Tensor]) -> list[Tensor]:
    """Write dX, or add it to ``dx``. Return dA if X is given."""
    own = _matmul(dh, torch.cat(A)).view(dx.shape)
    dx.copy_(own + dx if onto else own)
    if x is None:
        return []

    parts = _rows(dh).split([len(a) for a in A], 1)
    return [_matmul(part.T, _rows(x)).to(A[0].dtype) for part in parts]
