"""Notices a gradient at a position whose hidden state a packed pass has not computed."""

from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

from ....ops.autograd import transformed
from ....util.rows import upload
from ...core.calls import DecoderCalls
from ..base.lengths import rounded_length


def with_ones(hidden: Tensor, is_skipped: np.ndarray) -> Tensor:
    """Fill these positions [rows, length]. At zeros, a reader such as an L2 penalty would send no gradient."""
    if not (is_skipped.any() and hidden.requires_grad and hidden.shape[:2] == is_skipped.shape):
        return hidden
    return hidden.masked_fill(upload(is_skipped, hidden.device)[..., None], 1)


def forbid_gradients(hidden: Tensor, is_skipped: np.ndarray) -> None:
    """Make such a backward pass fail, because the program has not asked to skip these positions [rows, length]."""

    def check(is_read: Tensor) -> None:
        if is_read.is_cpu:
            _fail_if(is_read)
        else:  # wait for a GPU only when it has all its work, but before the optimizer steps
            torch.autograd.Variable._execution_engine.queue_callback(lambda: _fail_if(is_read))

    _watch(hidden, is_skipped, check)


def _fail_if(is_read: Tensor) -> None:
    if is_read:
        raise RuntimeError(
            "use_backend: the loss reads the outputs of padding or of tokens without a label. Those were skipped, "
            "because the caller seemed not to read them, so the loss and its gradients are wrong. Call "
            "use_backend(model, packing=False) to compute every position."
        )


def warn_of_gradients(hidden: Tensor, is_skipped: np.ndarray, calls: DecoderCalls) -> None:
    """Warn of such a backward pass. With ``packing=True``, the program has asked for zeros there."""

    def check(is_read: Tensor) -> None:
        calls.reads_padding = is_read
        if is_read.is_cpu:
            warn_of_read_padding(calls)

    _watch(hidden, is_skipped, check)


def warn_of_read_padding(calls: DecoderCalls) -> None:
    """A GPU's answer is read before the next pass, so that the backward pass does not wait for it."""
    is_read, calls.reads_padding = calls.reads_padding, None
    if is_read:
        calls.warn(
            "use_backend: the loss reads padded positions, whose hidden states are zero with packing=True, so it "
            "differs from PEFT's. Mask those positions, or leave out packing=True."
        )


def _watch(hidden: Tensor, is_skipped: np.ndarray, check: Callable[[Tensor], None]) -> None:
    skipped = np.flatnonzero(is_skipped)
    if not (len(skipped) and hidden.requires_grad and hidden.shape[:2] == is_skipped.shape):
        return
    skipped = np.resize(skipped, rounded_length(len(skipped), hidden.device))

    def hook(grad: Tensor | None) -> None:
        if grad is None or transformed() or torch._C._functorch.is_legacy_batchedtensor(grad):
            return
        at_skipped = grad.detach().flatten(0, 1).index_select(0, upload(skipped, grad.device))
        check(at_skipped.nan_to_num_(0, 0, 0).any())  # an overflow in float16 reaches every position

    hidden.register_hook(hook)
