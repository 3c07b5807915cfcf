"""TRL's fused head on this package's kernels.

TRL multiplies by the weight of ``lm_head`` itself, and without Triton for every position. Here it does so for trained
positions only, and with this package's kernels, which need two matmuls where TRL needs three. This relies on private
functions of TRL. If those differ, they are left alone with a warning, and batches are still packed.
"""

import functools
import sys
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn

from ...core import sharding
from ...core.calls import CALLS
from ...core.plan import compute_dtype, is_plain
from ...core.refusal import Refusal
from ...frozen import dense as frozen
from ...frozen.stored_weight import is_stored
from ..base import callers
from ..base.arguments import Inputs, bind, parameters_of, signature_of
from ..base.rewrite import NOT_NEEDED, Rewrite, warn_of_version
from ..probing.probe import Mismatch, functions_agree, noise, run_probe
from ..probing.provenance import foreign_function, functions_from
from . import chunks, loss, screening

NAME = "TRL's head"
#: The argument with which TRL's trainers ask a model for its fused head.
FLAG = "fused_lm_head"
_FUNCTION, _SWITCH = "_ChunkedLogProbFunction", "_use_triton"
_OUTPUTS = ("entropy", "log_sum_sq_probs", "mean_logits", "is_top1")
#: What only ``SFTTrainer`` asks for. Other trainers compare log-probabilities between passes, so theirs stay exact.
_OF_SFT = {"log_probs", "entropy", "is_top1"}


class _Arguments(NamedTuple):
    """The parameters of TRL's function that this module implements. Any others must keep their defaults."""

    hidden: Tensor
    weight: Tensor
    bias: Tensor | None
    targets: Tensor
    temperature: float = 1.0
    chunk_size: int = 0
    final_logit_softcapping: float | None = None
    logit_scale: float = 1.0
    outputs: Sequence[str] = _OUTPUTS
    vocab_size: int | None = None

    @classmethod
    def of(cls, named: Inputs) -> "_Arguments":
        return cls(**{name: named[name] for name in cls._fields if name in named})

    @property
    def changes_logits(self) -> bool:
        return self.final_logit_softcapping is not None or self.logit_scale != 1 or self.temperature != 1


#: The parameters of TRL 1.21 that only its own function implements.
_LEFT_TO_TRL = ("support_ids", "score_ids")
#: The targets' log-probabilities, then :data:`_OUTPUTS`, and what the other parameters ask for.
Results = Sequence[Tensor | None]
Function = type[torch.autograd.Function]


def has_forward_of_trl(model: nn.Module) -> bool:
    return bool(functions_from("trl", vars(model).get("forward")))


def takes_its_flag(model: nn.Module) -> bool:
    """Return whether TRL's forward takes :data:`FLAG`. It hides its own signature."""
    return any(FLAG in each.__code__.co_varnames for each in functions_from("trl", model.forward))


def install(rewrite: Rewrite, screen: Rewrite) -> Refusal | None:
    """Make TRL's head faster in the passes of accelerated models, once. Return why that is not possible, or None."""
    utils = getattr(sys.modules.get("trl.trainer.utils"), "__dict__", {})
    theirs, uses_triton = utils.get(_FUNCTION), utils.get(_SWITCH)
    if uses_triton is not None and hasattr(theirs, "_tsugi_original"):
        return None
    if theirs is None or uses_triton is None or not hasattr(theirs, "forward"):
        reason = Refusal(f"trl.trainer.utils has no {_SWITCH if uses_triton is None else _FUNCTION}")
        warn_of_version(NAME, "trl", reason)
        return reason

    def selects_positions(device: torch.device, *args: object, **kwargs: object) -> bool:
        is_ours = getattr(device, "type", None) in ("cpu", "mps") and _fused_caller() is not None
        return is_ours or uses_triton(device, *args, **kwargs)

    members = {"apply": functools.partial(_log_probs, rewrite, screen, theirs), "_tsugi_original": theirs}
    utils[_SWITCH] = selects_positions
    utils[_FUNCTION] = type("_LogProbs", (), members)
    return None


def verify(theirs: Function) -> int | Refusal:
    """Return the number of results of TRL's function, or why it differs from this module's."""
    return _verdict(theirs, theirs.forward, theirs.backward)


@functools.lru_cache(maxsize=8)
def _verdict(theirs: Function, *methods: object) -> int | Refusal:
    if reason := foreign_function((theirs.__name__, method) for method in methods):
        return reason
    verdict = run_probe(functools.partial(_probe, theirs))
    if isinstance(verdict, Refusal):
        warn_of_version(NAME, "trl", verdict)
    return verdict


def _probe(theirs: Function) -> int:
    hidden, weight, bias = noise(6, 8), noise(40, 8, seed=1), noise(40, seed=2)
    everything = _Arguments(hidden, weight, bias, torch.arange(6), 0.7, 16, 5.0, 1.5, _OUTPUTS, 37)
    names = parameters_of(theirs.forward)
    arguments = _Arguments(**{name: value for name, value in everything._asdict().items() if name in names})

    def values(function: Callable[[Function, _Arguments], Results], hidden: Tensor) -> Tensor:
        results = function(theirs, arguments._replace(hidden=hidden))
        # The index shows a result that has moved.
        log_probs, *others = (each.float() + index for index, each in enumerate(results) if each is not None)
        return torch.stack([log_probs, *(each.detach() for each in others)], 1)

    if not functions_agree(functools.partial(values, _by_chunks), functools.partial(values, _by_trl), [hidden], 1e-4):
        raise Mismatch
    return len(_by_trl(theirs, arguments))


def _by_trl(theirs: Function, arguments: _Arguments) -> Results:
    _, *parameters = signature_of(theirs.forward).parameters.values()
    values = arguments._asdict()
    return theirs.apply(*(values.get(each.name, each.default) for each in parameters))


def decline(named: Inputs) -> Refusal | None:
    if given := [name for name in _LEFT_TO_TRL if named.get(name) is not None]:
        return Refusal(f"the call has {given[0]}")
    if unknown := set(named.get("outputs", ())) - {"log_probs", *_OUTPUTS}:
        return Refusal(f"the call asks for {min(unknown)}")

    weight, bias = named["weight"], named["bias"]
    is_known = is_plain(weight) or is_stored(weight)
    if not is_known or weight.requires_grad or (bias is not None and bias.requires_grad):
        return Refusal("the output layer is trained or quantized")
    if named["hidden"].is_cuda and _Arguments.of(named).changes_logits:
        return Refusal("the logits are scaled or capped, which TRL's kernel does without a copy")
    return None if len(named["targets"]) else NOT_NEEDED


def _fused_caller() -> callers.Caller | None:
    caller = callers.current.get()
    return None if caller is None or caller.fused_head is None else caller


def _log_probs(rewrite: Rewrite, screen: Rewrite, theirs: Function, *args: object, **kwargs: object) -> Results:
    caller = _fused_caller()
    first = next(each for each in (*args, *kwargs.values()) if isinstance(each, Tensor))
    is_ours = loss.has_kernel(first) or (frozen.is_slow_in_torch(first) and not frozen.refuse_product(first))
    is_of_zero = any(map(sharding.is_of_zero, args))  # for which TRL's function takes no probe's weight
    if caller is None or is_of_zero or not is_ours:
        return theirs.apply(*args, **kwargs)

    count = rewrite.verify(theirs)
    arguments = count if isinstance(count, Refusal) else _read_call(rewrite, theirs, args, kwargs)
    if isinstance(arguments, Refusal):
        rewrite.count(caller.decoder, arguments)
        return theirs.apply(*args, **kwargs)

    rewrite.count(caller.decoder)
    if (calls := vars(caller.fused_head).get(CALLS)) is not None:
        calls.fast += 1
    results = _screened(screen, caller.decoder, theirs, arguments) or _by_chunks(theirs, arguments)
    return *results, *[None] * (count - len(results))


def _read_call(rewrite: Rewrite, theirs: Function, args: tuple[object, ...], kwargs: Inputs) -> _Arguments | Refusal:
    named = bind(theirs.forward, (None, *args), kwargs, ("ctx", *_Arguments._fields, *_LEFT_TO_TRL))
    if isinstance(named, Refusal):
        warn_of_version(NAME, "trl", named)
        return named
    return rewrite.decline(named) or _Arguments.of(named)


def _logits_function(arguments: _Arguments) -> Callable[[Tensor], Tensor]:
    cap, scale = arguments.final_logit_softcapping, arguments.logit_scale
    dtype = compute_dtype(arguments.hidden)
    decoder = caller.decoder if (caller := _fused_caller()) else None  # which has the model's setting of int8
    weight = arguments.weight[: arguments.vocab_size].to(dtype)
    bias = None if arguments.bias is None else arguments.bias[: arguments.vocab_size].to(dtype)

    def logits_of(rows: Tensor) -> Tensor:
        logits = frozen.head_product(rows.to(dtype), weight, bias, decoder)
        if not arguments.changes_logits:
            return logits
        logits = logits.float() * scale
        logits = logits if cap is None else cap * torch.tanh(logits / cap)
        return logits / arguments.temperature

    return logits_of


def _screened(screen: Rewrite, decoder: nn.Module, theirs: Function, arguments: _Arguments) -> Results | None:
    hidden, classes = arguments.hidden, len(arguments.weight)
    if hidden.is_cuda or not (set(arguments.outputs) == _OF_SFT and decoder.training and hidden.requires_grad):
        return None
    head = screen.decline(len(hidden), classes) or screen.verify(_logits_function(arguments), hidden)
    if isinstance(head, Refusal):
        screen.count(decoder, head)
        return None

    def whole(hidden: Tensor) -> Results:
        log_probs, entropy, *_ = _by_trl(theirs, arguments._replace(hidden=hidden))
        assert log_probs is not None
        return -log_probs, entropy

    per_row = functools.partial(screening.screened, head, functools.partial(screen.count, decoder))
    size = chunks.chunk_rows(classes, hidden.device, copies_logits=False)
    losses, entropy, is_top1 = chunks.ByChunks.apply(hidden, arguments.targets, size, per_row, whole)
    return -losses, entropy, None, None, is_top1 > 0


def _by_chunks(theirs: Function, arguments: _Arguments) -> Results:
    hidden, logits_of = arguments.hidden, _logits_function(arguments)

    def per_row(rows: Tensor, labels: Tensor) -> chunks.Chunk:
        logits = logits_of(rows)
        gradient, statistics = loss.softmax_gradient(logits, labels, -chunks.SCALE)
        return chunks.Chunk(logits, gradient, [-statistics[:, 0], *statistics[:, 1:].unbind(1)])

    def whole(hidden: Tensor) -> Results:
        return _by_trl(theirs, arguments._replace(hidden=hidden))

    size = chunks.chunk_rows(len(arguments.weight), hidden.device, copies_logits=not hidden.is_cuda)
    log_probs, entropy, squares, mean, is_top1 = chunks.ByChunks.apply(hidden, arguments.targets, size, per_row, whole)
    others = zip(_OUTPUTS, (entropy, squares.detach(), mean.detach(), is_top1 > 0))
    return log_probs, *(value if name in arguments.outputs else None for name, value in others)
