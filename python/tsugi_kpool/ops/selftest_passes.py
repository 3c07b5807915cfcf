"""A forward and a backward pass of each layer whose kernels compete with torch's operators, written in both ways."""

import functools
from collections.abc import Callable, Sequence

import torch
import torch.nn.functional as F
from torch import Tensor

#: Maps inputs on one device to results.
Function = Callable[..., Sequence[Tensor]]
_LOSS_SCALE = 1024.0


def with_gradients(function: Callable[..., Tensor], grad: Tensor, *inputs: Tensor) -> list[Tensor]:
    with torch.enable_grad(), torch.autograd.set_multithreading_enabled(False):
        leaves = [x.detach().requires_grad_() for x in inputs]
        result = function(*leaves)
        return [result.detach(), *torch.autograd.grad(result, leaves, grad)]


def lora(grad: Tensor, x: Tensor, y: Tensor, a: Tensor, b: Tensor) -> list[Tensor]:
    """The frozen matmuls are left out. They are the same in both ways, and their noise would exceed the difference."""
    adapter = [a], [b], [1.0], 0.0, None
    y, h = torch.ops.tsugi._lora_apply(y, x, None, None, *adapter)
    dx, (da,), (db,) = torch.ops.tsugi.lora_backward(grad, x, h, None, *adapter)
    return [y, dx, da, db]


def lora_by_torch(grad: Tensor, x: Tensor, y: Tensor, a: Tensor, b: Tensor) -> list[Tensor]:
    """These are the matmuls of the fallback, which is faster than PEFT. They overwrite y."""
    dtype, a, b = a.dtype, a.to(x.dtype), b.to(x.dtype)
    h, dh = x @ a.T, grad @ b
    return [y.addmm_(h, b.T), dh @ a, (dh.T @ x).to(dtype), (grad.T @ h).to(dtype)]


def gated(kind: int, grad: Tensor, gate: Tensor, up: Tensor) -> list[Tensor]:
    return [torch.ops.tsugi._gated(gate, up, kind), *torch.ops.tsugi._gated_backward(grad, gate, up, kind)]


def gated_by_torch(kind: int, *inputs: Tensor) -> list[Tensor]:
    activation = (F.silu, functools.partial(F.gelu, approximate="tanh"))[kind]
    return with_gradients(lambda gate, up: activation(gate) * up, *inputs)


def rope(grad: Tensor, x: Tensor, cos: Tensor, sin: Tensor) -> list[Tensor]:
    """The first two are [batch, length, heads, width], as a projection gives them."""
    return [torch.ops.tsugi._rope(each.transpose(1, 2), cos, sin, each is grad) for each in (x, grad)]


def rope_by_torch(grad: Tensor, x: Tensor, cos: Tensor, sin: Tensor) -> list[Tensor]:
    def rotate(x: Tensor) -> Tensor:
        half = x.shape[-1] // 2
        return x * cos[:, None] + torch.cat((-x[..., half:], x[..., :half]), -1) * sin[:, None]

    return with_gradients(rotate, grad.transpose(1, 2), x.transpose(1, 2))


def loss(logits: Tensor, targets: Tensor) -> list[Tensor]:
    gradient, statistics = torch.ops.tsugi._softmax_gradient(logits, targets, _LOSS_SCALE)
    return [statistics[:, 0], gradient]


def loss_by_torch(logits: Tensor, targets: Tensor) -> list[Tensor]:
    wide = torch.promote_types(logits.dtype, torch.float32)
    grad = logits.new_full(targets.shape, _LOSS_SCALE, dtype=wide)
    return with_gradients(lambda logits: F.cross_entropy(logits.to(wide), targets, reduction="none"), grad, logits)
