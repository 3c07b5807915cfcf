"""The causal language modeling loss of transformers on the CPU, without float32 copies of the logits.

transformers allocates up to four float32 tensors of the logits' size per step. Here the loss and its gradient come from one pass
over cache-sized chunks, in float32, and tokens without a label are skipped. This wraps ``ForCausalLMLoss``, and acts only on
logits that an accelerated layer has just computed. Float32 logits are left alone unless torch allows TF32-class precision.
"""

import functools
from collections.abc import Callable
from inspect import signature
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from .. import ops
from ..ops import autograd
from . import frozen
from .calls import has_swapped_child

#: The parameters of the function that this module reimplements. If they differ, it is left alone.
_PARAMETERS = ["logits", "labels", "vocab_size", "num_items_in_batch", "ignore_index", "shift_labels", "kwargs"]
#: Logits per chunk and thread, and the fewest for which chunks pay off.
_CHUNK = 2**18
#: The gradient is kept multiplied by this, so that small probabilities do not underflow in float16.
_SCALE = 2**15


class _Loss(functools.partial[Tensor]):
    """Wraps ``ForCausalLMLoss``. A model that has stored it is pickled with that function instead."""

    def __call__(self, logits: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        result = _causal_lm_loss(logits, *args, **kwargs) if _applies(logits, self.func.__globals__) else None
        return self.func(logits, *args, **kwargs) if result is None else result

    def __reduce__(self) -> tuple[Any, ...]:
        return functools.partial, (self.func,)


def install(model_class: Any, original: Callable) -> None:
    """Wrap the ``loss_function`` property of transformers' ``PreTrainedModel``, once. ``original`` is ``ForCausalLMLoss``.

    ``LOSS_MAPPING`` stays as it is: ``Trainer`` compares its entries by identity to decide how to count tokens.
    """
    getter = model_class.loss_function.fget
    is_known = original.__module__.startswith("transformers.") and [*signature(original).parameters] == _PARAMETERS
    if hasattr(getter, "_tsugi_original") or not is_known:
        return
    loss = functools.update_wrapper(_Loss(original), original)

    def loss_function(model: nn.Module) -> Callable:
        found = getter(model)
        return loss if found is original and ops.is_eager() and has_swapped_child(model) else found

    loss_function.__dict__["_tsugi_original"] = getter
    model_class.loss_function = model_class.loss_function.getter(loss_function)


def _applies(logits: Tensor, helpers: dict[str, Any]) -> bool:
    return (
        isinstance(logits.grad_fn, autograd.LoraBackward)
        and torch.is_grad_enabled()
        and logits.is_cpu
        and logits.numel() >= _CHUNK
        and (logits.dtype in (torch.bfloat16, torch.float16) or frozen.uses_int16(logits.dtype))
        # Liger and others replace these functions, and may copy their names.
        and getattr(F.cross_entropy, "__globals__", None) is vars(F)
        and getattr(helpers.get("fixed_cross_entropy"), "__globals__", None) is helpers
    )


def _causal_lm_loss(
    logits: Tensor,
    labels: Tensor,
    vocab_size: int,
    num_items_in_batch: Tensor | int | None = None,
    ignore_index: int = -100,
    shift_labels: Tensor | None = None,
    **kwargs: Any,
) -> Tensor | None:
    """Compute the loss. Return None for invalid labels, which torch then reports."""
    if shift_labels is None:
        shift_labels = F.pad(labels, (0, 1), value=ignore_index)[..., 1:]
    targets, logits = shift_labels.reshape(-1).cpu(), logits.view(-1, vocab_size)
    rows = (targets != ignore_index).nonzero().flatten()
    if targets.dtype is not torch.int64 or len(targets) != len(logits) or not len(rows):
        return None
    targets = targets[rows]
    if targets.min() < 0 or targets.max() >= vocab_size:
        return None
    total = _CrossEntropySum.apply(logits, rows, targets)
    return total / (len(rows) if num_items_in_batch is None else torch.as_tensor(num_items_in_batch, device="cpu"))


class _CrossEntropySum(torch.autograd.Function):
    """The summed cross entropy of ``logits[rows]``."""

    @staticmethod
    def forward(ctx: Any, logits: Tensor, rows: Tensor, targets: Tensor) -> Tensor:
        gradient, step = torch.empty_like(logits), max(_CHUNK // logits.shape[1], 1) * torch.get_num_threads()
        unlabeled = rows.new_ones(len(logits), dtype=torch.bool).index_fill_(0, rows, False)
        gradient.index_fill_(0, unlabeled.nonzero().flatten(), 0)
        losses = []
        for part, target in zip(rows.split(step), targets[:, None].split(step)):
            log_probs = logits.index_select(0, part).log_softmax(1, dtype=torch.float32)
            losses.append(log_probs.gather(1, target))
            softmax_minus_label = log_probs.exp_().scatter_(1, target, losses[-1].expm1())
            gradient.index_copy_(0, part, softmax_minus_label.mul_(_SCALE).to(logits.dtype))
        # Not save_for_backward: callers may modify the logits before the backward pass, as they may with torch's loss.
        ctx.kept = gradient, logits, logits._version, rows, targets
        return -torch.cat(losses).sum()

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, None, None]:
        if ctx.kept is None:
            raise RuntimeError("Trying to backward through the graph a second time; specify retain_graph=True")
        gradient, logits, version, rows, targets = ctx.kept
        if torch.is_grad_enabled():  # create_graph=True
            if logits._version != version:
                raise RuntimeError("the logits were modified in place, but backward with create_graph=True needs them")
            total = F.cross_entropy(logits[rows].float(), targets, reduction="sum")
            return torch.autograd.grad(total, logits, grad, create_graph=True)[0], None, None
        if torch._C._autograd._get_current_graph_task_keep_graph() or autograd.must_be_composed(grad, None):
            return (gradient.float() * (grad / _SCALE)).to(gradient.dtype), None, None
        ctx.kept = None
        # As a Python number the factor is not rounded to 16 bits.
        return gradient.mul_(grad.item() / _SCALE), None, None
