"""TRL's fused head on this package's kernels.

TRL multiplies by the weight of ``lm_head`` itself, and without Triton for every position. Here it does so for trained
positions only, and on the CPU with this package's kernels. This relies on private functions of TRL. If those differ,
they are left alone, and batches are still packed.
"""

import functools
import inspect
import sys
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn

from .. import frozen
from ..calls import CALLS
from ..plan import has_cpu_kernels, is_plain
from . import callers, head, loss
from .probe import Mismatch, functions_agree, noise, run_probe
from .provenance import foreign_origin

_OUTPUTS = ("entropy", "log_sum_sq_probs", "mean_logits", "is_top1")


class _Arguments(NamedTuple):
    """The parameters of TRL's function."""

    hidden: Tensor
    weight: Tensor
    bias: Tensor | None
    targets: Tensor
    temperature: float
    chunk_size: int
    final_logit_softcapping: float | None
    logit_scale: float
    outputs: Sequence[str]
    support_ids: Tensor | None = None
    score_ids: Tensor | None = None


#: Returns the targets' log-probabilities, then :data:`_OUTPUTS`, and the log-probabilities of ``score_ids``.
LogProbs = Callable[..., Sequence[Tensor | None]]


def install() -> None:
    """Make TRL's head faster in the passes of accelerated models, once."""
    utils = getattr(sys.modules.get("trl.trainer.utils"), "__dict__", {})
    theirs, uses_triton = utils.get("_ChunkedLogProbFunction"), utils.get("_use_triton")
    if theirs is None or uses_triton is None or not hasattr(theirs, "forward") or not _is_known(theirs):
        return

    def selects_positions(device: torch.device) -> bool:
        return uses_triton(device) or (device.type in ("cpu", "mps") and _fused_head() is not None)

    utils["_use_triton"] = selects_positions
    utils["_ChunkedLogProbFunction"] = type("_LogProbs", (), {"apply": functools.partial(_log_probs, theirs.apply)})


@functools.cache
def _is_known(theirs: type[torch.autograd.Function]) -> bool:
    names = tuple(inspect.signature(theirs.forward).parameters)[1:]
    if names != _Arguments._fields or foreign_origin(theirs.forward) or foreign_origin(theirs.backward):
        return False
    return run_probe(lambda: _verify(theirs.apply)) is None


def _verify(theirs: LogProbs) -> None:
    hidden = noise(6, 8)
    arguments = _Arguments(
        hidden, noise(40, 8, seed=1), noise(40, seed=2), torch.arange(6), 0.7, 16, 5.0, 1.5, _OUTPUTS
    )

    def values(function: LogProbs, hidden: Tensor) -> Tensor:
        log_probs, *others = (each for each in function(*arguments._replace(hidden=hidden)) if each is not None)
        return torch.stack([log_probs, *(each.detach().float() for each in others)], 1)

    def ours(*given: object) -> Sequence[Tensor | None]:
        return _by_chunks(theirs, _Arguments._make(given))

    both = functools.partial(values, ours), functools.partial(values, theirs)
    if has_cpu_kernels(hidden) and not functions_agree(*both, [hidden], 1e-4):
        raise Mismatch


def _fused_head() -> nn.Module | None:
    caller = callers.current.get()
    return None if caller is None else caller.fused_head


def _log_probs(theirs: LogProbs, *given: object) -> Sequence[Tensor | None]:
    layer, arguments = _fused_head(), _Arguments(*given)  # type: ignore[arg-type]
    is_trained = any(each is not None and each.requires_grad for each in (arguments.weight, arguments.bias))
    is_usual = len(arguments.targets) and arguments.support_ids is None and arguments.score_ids is None
    if (
        layer is None
        or is_trained
        or not (is_usual and is_plain(arguments.weight) and has_cpu_kernels(arguments.hidden))
    ):
        return theirs(*given)

    if (calls := vars(layer).get(CALLS)) is not None:
        calls.fast += 1
    return _by_chunks(theirs, arguments)


def _by_chunks(theirs: LogProbs, arguments: _Arguments) -> Sequence[Tensor | None]:
    hidden, cap, scale = arguments.hidden, arguments.final_logit_softcapping, arguments.logit_scale
    dtype = torch.get_autocast_dtype("cpu") if torch.is_autocast_enabled("cpu") else hidden.dtype
    weight = arguments.weight.to(dtype)
    bias = None if arguments.bias is None else arguments.bias.to(dtype)

    def per_row(rows: Tensor, labels: Tensor) -> head.Chunk:
        logits = frozen._product(rows.to(dtype), weight, bias)
        if cap is not None or scale != 1 or arguments.temperature != 1:
            logits = logits.float() * scale
            logits = logits if cap is None else cap * torch.tanh(logits / cap)
            logits = logits / arguments.temperature
        gradient, statistics = loss.softmax_gradient(logits, labels, -head.SCALE)
        return head.Chunk(logits, gradient, [-statistics[:, 0], *statistics[:, 1:].unbind(1)])

    def whole(hidden: Tensor) -> Sequence[Tensor | None]:
        return theirs(*arguments._replace(hidden=hidden))

    size = head.chunk_rows(len(weight), hidden.device)
    log_probs, entropy, squares, mean, is_top1 = head.ByChunks.apply(hidden, arguments.targets, size, per_row, whole)
    others = zip(_OUTPUTS, (entropy, squares.detach(), mean.detach(), is_top1 > 0))
    return log_probs, *(value if name in arguments.outputs else None for name, value in others), None
