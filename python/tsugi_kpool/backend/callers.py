"""Intercepts the calls of a PEFT model that have labels: those of TRL's trainers, and those that may drop the logits.

Such a caller reads only the trained positions, so its batch can be packed without any visible change. TRL multiplies by
the weight of ``lm_head`` itself, and without Triton for every position. Here it does so for trained positions only, and on
the CPU with this package's kernels.
"""

import functools
import inspect
import sys
from typing import Any

import torch
from torch import Tensor

from . import frozen, head, loss, packing
from .calls import CALLS, DecoderCalls
from .plan import has_cpu_kernels, is_ordinary_call, is_plain

#: The parameters of the function of TRL that this module reimplements. If they differ, it is left alone.
_PARAMETERS = "hidden weight bias targets temperature chunk_size final_logit_softcapping logit_scale outputs".split()


def install(tuner_class: Any) -> None:
    """Wrap the forward of PEFT's ``BaseTuner``, once."""
    original = tuner_class.forward

    @functools.wraps(original)
    def forward(self: Any, *args: Any, **kwargs: Any) -> Any:
        if args or not isinstance(kwargs.get("labels"), Tensor) or not is_ordinary_call():
            return original(self, *args, **kwargs)
        calls = getattr(getattr(self.model, "base_model", None), "__dict__", {}).get(CALLS)
        if isinstance(calls, DecoderCalls) and kwargs.get("fused_lm_head") and _patch_trl():
            return head.call_with(_Trl(head.targets_of(kwargs) != -100, self.model), original, self, **kwargs)
        if isinstance(calls, DecoderCalls) and calls.logits is False and self.model.training:
            if (reason := head.refuse(self.model, kwargs)) is None:
                return head.forward_without_logits(self.model, kwargs)
            calls.with_logits[reason] += 1
        return original(self, **kwargs)

    if original.__globals__ is not globals():
        tuner_class.forward = forward


class _Trl:
    """The :data:`.packing.caller` of a pass for TRL's fused head."""

    def __init__(self, trained: Tensor, model: Any):
        self.trained, self.head = trained, model.get_output_embeddings()

    def __call__(self, run: Any) -> Any:
        return run(self.trained)


@functools.cache
def _patch_trl() -> bool:
    """Make TRL's head faster in the passes of :class:`_Trl`. Return whether this version of TRL is known."""
    utils: Any = sys.modules.get("trl.trainer.utils")
    theirs, selects = getattr(utils, "_ChunkedLogProbFunction", None), getattr(utils, "_use_triton", None)
    names = [*inspect.signature(theirs.forward).parameters][1:] if theirs and selects else []
    if theirs is None or selects is None or names != [*_PARAMETERS, "support_ids", "score_ids"]:
        return False
    utils._use_triton = lambda device: selects(device) or (device.type in ("cpu", "mps") and _is_ours())
    utils._ChunkedLogProbFunction = type(theirs.__name__, (), {"apply": functools.partial(_log_probs, theirs.apply)})
    return True


def _is_ours() -> bool:
    return isinstance(packing.caller.get(), _Trl)


def _log_probs(theirs: Any, hidden: Tensor, weight: Tensor, bias: Tensor | None, targets: Tensor, *options: Any) -> Any:
    temperature, _, cap, scale, outputs, *other_ids = options
    is_frozen = is_plain(weight) and not any(p is not None and p.requires_grad for p in (weight, bias))
    is_usual = len(targets) and all(ids is None for ids in other_ids)
    if not (_is_ours() and is_usual and is_frozen and has_cpu_kernels(hidden)):
        return theirs(hidden, weight, bias, targets, *options)
    dtype = torch.get_autocast_dtype("cpu") if torch.is_autocast_enabled("cpu") else hidden.dtype
    cast = weight.to(dtype), None if bias is None else bias.to(dtype)

    def per_row(rows: Tensor, labels: Tensor) -> list[Tensor]:
        logits = frozen._product(rows.to(dtype), *cast)
        if cap is not None or scale != 1 or temperature != 1:
            logits = logits.float() * scale
            logits = (logits if cap is None else cap * torch.tanh(logits / cap)) / temperature
        total, statistics = loss.CrossEntropySum.apply(logits, labels, labels < 0)
        return [-total, -statistics[:, 0], *statistics[:, 1:].unbind(1)]

    def whole(hidden: Tensor) -> Any:
        return theirs(hidden, weight, bias, targets, *options)

    if (calls := vars(getattr(packing.caller.get(), "head", None)).get(CALLS)) is not None:
        calls.fast += 1
    size = head.chunk_rows(len(weight), hidden.device)
    log_probs, entropy, squares, mean, is_top1 = head.ByChunks.apply(hidden, targets, size, per_row, whole)
    named = dict(entropy=entropy, log_sum_sq_probs=squares.detach(), mean_logits=mean.detach(), is_top1=is_top1 > 0)
    return log_probs, *(value if name in outputs else None for name, value in named.items()), None
