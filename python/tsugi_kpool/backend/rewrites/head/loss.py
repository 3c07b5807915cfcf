"""The causal language modeling loss of transformers, without float32 copies of the logits.

transformers allocates up to four float32 tensors of the logits' size per step. Here one kernel computes the loss and
its gradient in float32. This wraps ``ForCausalLMLoss`` for accelerated models only.
"""

import functools
import math
from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from .... import ops
from ....ops import autograd
from ....util.rows import upload
from ...core.calls import CALLS
from ...core.plan import has_kernels
from ...core.refusal import Refusal
from ..base.arguments import Inputs, bind, signature_of
from ..base.rewrite import TOO_SMALL, Rewrite, no_kernel, warn_of_version
from ..probing import provenance
from ..probing.probe import Mismatch, functions_agree, noise, run_probe

NAME = "loss"
#: The parameters of the function that this module reimplements. Any others must keep their defaults.
_PARAMETERS = ("logits", "labels", "vocab_size", "num_items_in_batch", "ignore_index", "shift_labels", "kwargs")
#: The fewest logits for which the kernel pays off.
_MIN_LOGITS = 2**18
#: The gradient is kept multiplied by about this, so that small probabilities do not underflow in float16.
_SCALE = 2**15


class _Loss(functools.partial[Tensor]):
    """Wraps ``ForCausalLMLoss``. A model that has stored it is pickled with that function instead."""

    rewrite: Rewrite
    #: The accelerated part of the model that counts the calls.
    part: nn.Module

    def __call__(self, logits: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        reason = self.rewrite.decline(logits) or self.rewrite.verify(self)
        arguments = reason or bind(self.func, (logits, *args), kwargs, _PARAMETERS)
        if isinstance(arguments, Refusal):
            self.count(arguments)
            if not reason:
                warn_of_version(NAME, "transformers", arguments)
            return self.func(logits, *args, **kwargs)

        result = _causal_lm_loss(**arguments)
        self.count(Refusal("the labels are not classes, or are all ignored") if result is None else None)
        return self.func(logits, *args, **kwargs) if result is None else result

    def count(self, reason: Refusal | None = None) -> None:
        self.rewrite.count(self.part, reason)

    def __reduce__(self) -> tuple[Any, ...]:
        return functools.partial, (self.func,)


def has_kernel(logits: Tensor) -> bool:
    return has_kernels("loss", logits)


def count_kernel(function: object) -> None:
    """Count a call of the kernel that has replaced one of this loss function. That of a twin has no counter."""
    if isinstance(function, _Loss):
        function.count()


def softmax_gradient(logits: Tensor, targets: Tensor, scale: float) -> tuple[Tensor, Tensor]:
    """Return the gradient of the summed loss times ``scale``, and each row's statistics. The first is its loss."""
    if not ops.available():
        return _softmax_gradient_by_torch(logits.detach(), targets[:, None], scale)
    return autograd.below_autograd(autograd.overload("_softmax_gradient"), logits, targets, scale)


def _softmax_gradient_by_torch(logits: Tensor, targets: Tensor, scale: float) -> tuple[Tensor, Tensor]:
    wide = logits.float()
    log_probs = wide.log_softmax(1)
    probs = log_probs.exp()
    of_target = log_probs.gather(1, targets)

    entropy = -log_probs.clamp_(min=-100).mul_(probs).sum(1)  # the bound keeps -inf out of the product
    squares = 2 * probs.norm(dim=1).log()
    is_top1 = wide.argmax(1) == targets[:, 0]
    statistics = torch.stack([-of_target[:, 0], entropy, squares, wide.mean(1), is_top1], 1)

    probs.scatter_(1, targets, 0)
    probs.scatter_(1, targets, -probs.sum(1, keepdim=True))
    return probs.mul_(scale).to(logits.dtype), statistics


def install(rewrite: Rewrite, model_class: Any, original: Callable) -> None:
    """Wrap the ``loss_function`` property of transformers' ``PreTrainedModel``, once.

    ``original`` is ``ForCausalLMLoss``. ``LOSS_MAPPING`` stays as it is: ``Trainer`` compares its entries by identity
    to decide how to count tokens.
    """
    getter = model_class.loss_function.fget
    if hasattr(getter, "_tsugi_original") or not original.__module__.startswith("transformers."):
        return

    def loss_function(model: nn.Module) -> Callable:
        found = getter(model)
        if not (found is original and ops.is_eager() and rewrite.matches(model)):
            return found

        loss = _Loss(original)
        loss.rewrite = rewrite
        loss.part = next(child for child in model.children() if CALLS in child.__dict__)
        return functools.update_wrapper(loss, original)

    loss_function.__dict__["_tsugi_original"] = getter
    model_class.loss_function = model_class.loss_function.getter(loss_function)


def decline(logits: Tensor) -> Refusal | None:
    if logits.numel() < _MIN_LOGITS:
        return TOO_SMALL
    return None if has_kernel(logits) else no_kernel("loss", logits)


def verify(function: object) -> Refusal | None:
    """Return a refusal unless this is ``ForCausalLMLoss``, and computes what this module does. Liger replaces it."""
    if not isinstance(function, _Loss):
        return Refusal("the model has another loss")
    helpers = provenance.functions_of(function.func.__module__)
    return _verdict(function.func, (*helpers, ("cross_entropy", F.cross_entropy)))


def unknown_option(function: _Loss, inputs: Inputs) -> str | None:
    """Return the name of an argument of a model's call that only a later version of its loss takes, or None."""
    parameters = signature_of(function.func).parameters
    return next((name for name in parameters if name not in _PARAMETERS and inputs.get(name) is not None), None)


@functools.lru_cache(maxsize=8)
def _verdict(original: Callable[..., Tensor], helpers: tuple[tuple[str, object], ...]) -> Refusal | None:
    if reason := provenance.foreign_function((("loss_function", original), *helpers)):
        return reason
    if reason := run_probe(lambda: _probe(original)):
        warn_of_version(NAME, "transformers", reason)
    return reason


def _probe(original: Callable[..., Tensor]) -> None:
    logits = 3 * noise(2, 4, 16)
    labels = torch.tensor([[1, 2, -100, 3], [4, 5, 6, 7]])

    def losses(function: Callable[..., Any], logits: Tensor) -> Tensor:
        with_count = function(logits, labels, 16, num_items_in_batch=3, shift_labels=labels)
        return torch.stack([function(logits, labels, 16), with_count])

    both = functools.partial(losses, _causal_lm_loss), functools.partial(losses, original)
    if has_kernel(logits) and not functions_agree(*both, [logits]):
        raise Mismatch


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
    targets, logits = upload(shift_labels.reshape(-1), logits.device), logits.view(-1, vocab_size)
    if targets.dtype is not torch.int64 or len(targets) != len(logits):
        return None
    is_ignored = targets == ignore_index
    targets = targets.masked_fill(is_ignored, 0)
    are_classes = ((targets >= 0) & (targets < vocab_size)).all()
    count = len(targets) - is_ignored.sum()
    divisor = upload(torch.as_tensor(count if num_items_in_batch is None else num_items_in_batch), logits.device)

    if not logits.is_cpu:  # reading any value would wait for the whole forward pass
        torch._assert_async(are_classes, "a label is neither ignore_index nor in the vocabulary")
        return _CrossEntropySum.apply(logits, targets, is_ignored, _SCALE) / divisor
    if not (count and are_classes):
        return None
    scale = _SCALE / 2 / (math.frexp(divisor.item())[0] or 1)  # so that the backward pass multiplies by a power of 2
    return _CrossEntropySum.apply(logits, targets, is_ignored, scale) / divisor


def _differentiate(logits: Tensor, targets: Tensor, is_ignored: Tensor, scale: float) -> tuple[Tensor, Tensor]:
    """Return the scaled gradient and the loss of each row. On a GPU, the ignored rows still have a gradient."""
    gradient, statistics = softmax_gradient(logits, targets, scale)
    if gradient.is_cpu:
        gradient.index_fill_(0, is_ignored.nonzero().flatten(), 0)
    return gradient, statistics[:, 0].masked_fill(is_ignored, 0)


def _weigh_rows(gradient: Tensor, weights: Tensor, targets: Tensor, losses: Tensor) -> Tensor:
    """Scale a gradient in place. Only the target's entry is large enough to bias its row, so that is rounded once."""
    of_target = (-losses).expm1()[:, None] * weights
    return gradient.mul_(weights / _SCALE).scatter_(1, targets[:, None], of_target.to(gradient.dtype))


class _CrossEntropySum(torch.autograd.Function):
    """The summed cross entropy of the rows that are not ignored."""

    @staticmethod
    def forward(ctx: Any, logits: Tensor, targets: Tensor, is_ignored: Tensor, scale: float) -> Tensor:
        gradient, losses = _differentiate(logits, targets, is_ignored, scale)
        # Not save_for_backward: callers may modify the logits before the backward pass, as they may with torch's loss.
        if ctx.needs_input_grad[0]:  # an inference tensor has no version
            ctx.kept = gradient, losses, logits, logits._version, targets, is_ignored, scale
        return losses.sum()

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, None, None, None]:
        if ctx.kept is None:
            raise RuntimeError("Trying to backward through the graph a second time; specify retain_graph=True")
        gradient, losses, logits, version, targets, is_ignored, scale = ctx.kept
        if torch.is_grad_enabled():  # create_graph=True
            if logits._version != version:
                raise RuntimeError("the logits were modified in place, but backward with create_graph=True needs them")
            total = F.cross_entropy(logits.float(), targets.masked_fill(is_ignored, -100), reduction="sum")
            return torch.autograd.grad(total, logits, grad, create_graph=True)[0], None, None, None

        weights = torch.where(is_ignored, 0, grad)[:, None]
        if autograd.must_be_composed(grad, None):
            return (gradient.float() * (weights / scale)).to(gradient.dtype), None, None, None
        is_kept = torch._C._autograd._get_current_graph_task_keep_graph()
        ctx.kept = ctx.kept if is_kept else None
        if not gradient.is_cpu:
            return _weigh_rows(gradient.clone() if is_kept else gradient, weights, targets, losses), None, None, None

        factor = grad.item() / scale  # in float64
        rest = abs(math.frexp(factor)[0])
        # Rounding to 16 bits twice would bias the sum of each row, which costs GPT-2 5% of what it learns.
        if logits.itemsize == 2 and logits._version == version and 0.5001 < rest < 0.9999:
            del gradient  # before its replacement is allocated
            gradient, factor = _differentiate(logits, targets, is_ignored, scale * rest)[0], factor / rest
        return gradient * factor if is_kept else gradient.mul_(factor), None, None, None
