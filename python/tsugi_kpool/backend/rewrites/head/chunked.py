"""The output layer and the loss in chunks, for trained tokens only, so that the logits never exist at once.

A model may scale or cap its logits in its own way. So each chunk goes through the model's forward again, with a decoder
that only returns that chunk of its hidden states (``snapshot.py``).
"""

import functools
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.utils.checkpoint import checkpoint
from transformers import PreTrainedModel
from transformers.utils import ModelOutput

from ....util.rows import upload
from ...core.plan import original_class
from ...core.refusal import Refusal
from ..base.arguments import Inputs
from ..base.callers import BYPASSED, IGNORED, Caller, Intercept, caller_of, calling, targets_of
from ..base.lengths import rounded_length
from ..base.rewrite import Rewrite
from ..packing.forms import CallForm, float_outputs, probe_batch
from ..probing.probe import Mismatch, agree, noise
from ..probing.twin import TwinBuilder
from . import loss, screening
from .chunks import SCALE, ByChunks, Chunk, PerRow, chunk_rows
from .snapshot import HeadSnapshot, with_hidden


class Split:
    """A pass of a causal LM that has stopped before its head.

    Args:
        model: The causal LM.
        inputs: The arguments of its call, with labels.
        call: Calls the model with its hooks, if the caller is outside of those. By default, its class's forward runs.
        hides_the_cache: Whether the decoder may leave out its cache.

    Attributes:
        output: The model's output, with logits for no token.
        decoded: The decoder's output. None if the model has not called an accelerated decoder, and has all logits.
    """

    def __init__(
        self,
        model: PreTrainedModel,
        inputs: Inputs,
        call: Callable[..., ModelOutput] | None = None,
        hides_the_cache: bool = False,
    ):
        self._model, self._hides_the_cache = model, hides_the_cache
        self._forward = model.forward if call else functools.partial(original_class(model).forward, model)
        # Reading them later would wait for the decoder's work on a GPU.
        self._targets = targets_of(inputs).contiguous().cpu()
        self._inputs = {name: value for name, value in inputs.items() if name not in ("labels", "shift_labels")}

        self._head: HeadSnapshot | None = None
        self.decoded: ModelOutput | None = None
        with ExitStack() as stack, self._intercepting(functools.partial(self._decode, stack)):
            self.output = (call or self._forward)(**self._inputs)

    def _intercepting(self, intercept: Intercept) -> AbstractContextManager[None]:
        read = self._targets != IGNORED
        return calling(Caller(self._model.base_model, read, True, intercept, hides_the_cache=self._hides_the_cache))

    def _decode(self, stack: ExitStack, run: Callable[[], ModelOutput]) -> ModelOutput:
        self.decoded = run()
        self._head = HeadSnapshot(self._model, self._inputs, self.decoded)  # inside any wrapper that sets autocast
        stack.enter_context(self._head.gathering())

        nothing = self.decoded.last_hidden_state[0, :0]
        return with_hidden(self.decoded, nothing if self._head.is_sharded else nothing.detach())

    def trained(self) -> tuple[Tensor, Tensor]:
        """Return the hidden states [n, width] and the targets [n] of the trained positions.

        Where lengths are rounded, copies of the first position follow, whose targets are ignored.
        """
        states = (self.output.logits if self.decoded is None else self.decoded.last_hidden_state).flatten(0, 1)
        targets = self._targets.flatten()
        rows = (targets != IGNORED).nonzero()[:, 0]
        targets = targets[rows]
        if fillers := rounded_length(len(rows), states.device) - len(rows):
            rows = torch.cat([rows, rows[:1].expand(fillers)])
            targets = F.pad(targets, (0, fillers), value=IGNORED)
        return states.index_select(0, upload(rows, states.device)), upload(targets, states.device)

    def dequantized_head(self) -> AbstractContextManager[None]:
        """Return a context in which the chunks share one decoding of a GGUF head."""
        return nullcontext() if self._head is None else self._head.dequantized()

    def logits_of(self, hidden: Tensor) -> Tensor:
        if self._head is None:
            return hidden
        return self._head.logits_of(hidden).to(self.output.logits)  # a wrapper may cast or move them

    def refuse(self) -> Refusal | None:
        """Return why the loss may depend on more than the hidden states of the trained positions, or None."""
        if self.decoded is None:
            return BYPASSED
        if self.decoded.last_hidden_state.shape[:2] != self._targets.shape:
            return Refusal("the labels are not as long as the hidden states")
        config = self._model.config.get_text_config()
        for name in sorted(float_outputs(self.decoded) - {"last_hidden_state"}):
            is_requested = self._inputs.get(f"output_{name}") or getattr(config, f"output_{name}", False)
            if not (is_requested and name in ("hidden_states", "attentions")):
                return Refusal(f"the decoder returns {name}, which the loss may use")
        return None

    def finish_with_logits(self, inputs: Inputs) -> ModelOutput:
        """Run the model's own head and loss, without running the decoder again."""
        with self._intercepting(lambda run: self.decoded or run()):
            return self._forward(**inputs)

    def finish_without_logits(self, count: Tensor | int | None, screen: Rewrite | None = None) -> ModelOutput:
        """Return the model's output with ``logits=None``, and with its summed loss divided by ``count``."""
        hidden, targets = self.trained()
        count = int((self._targets != IGNORED).sum()) if count is None else count

        # The logits of no token need a gradient only if a parameter after the decoder does, or if the head is sharded.
        logits, is_sharded = self.output.logits, self._head is not None and self._head.is_sharded
        is_trained = logits.requires_grad and not is_sharded
        is_class = (self._targets >= 0) & (self._targets < logits.shape[-1])
        are_valid = int(is_class.sum()) == len(targets)  # otherwise torch reports them, or ignores the fillers
        is_fused = are_valid and targets.dtype is torch.int64 and loss.has_kernel(logits)

        screened = self._screened(screen, hidden) if screen and is_fused and not is_trained else None
        copies_logits = not screened and (hidden.is_cpu or not is_fused)
        size = chunk_rows(logits.shape[-1], hidden.device, copies_logits)

        # On a GPU, even one chunk gains: it scales the gradient of the hidden states, and not that of the logits.
        if len(targets) <= size and copies_logits:
            total = self._loss(hidden, targets, count)
        else:
            recomputing = functools.partial(self._recomputing, targets, size)
            if is_trained:
                (each,) = recomputing(hidden)
            else:
                per_row = screened or (self._by_kernel if is_fused else self._by_torch)
                with self.dequantized_head():
                    each, *_ = ByChunks.apply(hidden, targets, size, per_row, recomputing)
            if self._head is not None:
                self._head.detach_parameters()
            total = each.sum() / (count.to(each.device) if isinstance(count, Tensor) else count)
        if is_sharded:  # This adds zero. Its backward pass runs the hooks that gather the weights of the last norm.
            total = total + logits.sum().to(total)
        return type(self.output)(**{**self.output, "loss": total, "logits": None})

    def _screened(self, rewrite: Rewrite, hidden: Tensor) -> PerRow | None:
        if not (hidden.is_cpu and hidden.requires_grad):
            return None

        count = functools.partial(rewrite.count, self._model.base_model)
        head = rewrite.decline(len(hidden), self.output.logits.shape[-1]) or rewrite.verify(self.logits_of, hidden)
        if isinstance(head, Refusal):
            count(head)
            return None
        return functools.partial(screening.screened, head, count)

    @property
    def _loss_function(self) -> Callable[..., Tensor]:
        return (self._model if self._head is None else self._head.model).loss_function

    def _loss(self, hidden: Tensor, targets: Tensor, divisor: Tensor | int = 1) -> Tensor:
        logits, targets = self.logits_of(hidden), targets.contiguous()
        return self._loss_function(logits, targets, logits.shape[-1], num_items_in_batch=divisor, shift_labels=targets)

    def _by_kernel(self, hidden: Tensor, targets: Tensor) -> Chunk:
        logits = self.logits_of(hidden)
        loss.count_kernel(self._loss_function)
        gradient, statistics = loss.softmax_gradient(logits, targets.to(logits.device), SCALE)
        return Chunk(logits, gradient, [statistics[:, 0]])

    def _by_torch(self, hidden: Tensor, targets: Tensor) -> Chunk:
        total = self._loss(hidden, targets)
        return Chunk(total, torch.full_like(total, SCALE), [_spread(total, len(hidden))])

    def _recomputing(self, targets: Tensor, size: int, hidden: Tensor) -> list[Tensor]:
        chunks = zip(hidden.split(size), targets.split(size))
        totals = (_spread(checkpoint(self._loss, *chunk, use_reentrant=False), len(chunk[0])) for chunk in chunks)
        return [torch.cat([*totals])]


def _spread(total: Tensor, rows: int) -> Tensor:
    return (total / rows).expand(rows)


def decline(model: PreTrainedModel, inputs: Inputs) -> Refusal | None:
    """Return why the arguments of this call need all logits, or None."""
    function = model.loss_function
    if loss.verify(function) or inputs.get("ignore_index", IGNORED) != IGNORED:
        return Refusal("the loss is not the usual cross entropy of a causal LM")
    if name := loss.unknown_option(function, inputs):
        return Refusal(f"the call has {name}")
    config = model.config.get_text_config()
    if inputs.get("output_router_logits") or getattr(config, "output_router_logits", False):
        return Refusal("the loss includes that of the MoE routers")
    if inputs.get("return_dict") is False or not (config.return_dict and model.config.return_dict):
        return Refusal("the call has return_dict=False")
    if isinstance(kept := inputs.get("logits_to_keep"), Tensor) or kept:
        return Refusal("the call has logits_to_keep")
    if not isinstance(inputs.get("labels"), Tensor):
        return Refusal("the call has no labels")
    return None


# ---- the probe -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class LossForm:
    """The optional arguments that a call has for its loss."""

    has_mask: bool
    has_count: bool
    has_shifted_labels: bool

    @classmethod
    def of(cls, inputs: Inputs) -> "LossForm":
        return cls(*(inputs.get(name) is not None for name in ("attention_mask", "num_items_in_batch", "shift_labels")))


class _DecoderOutput(dict[str, Tensor]):
    """Stands for any decoder's output that has only hidden states."""

    def __getattr__(self, name: str) -> Tensor | None:
        return self.get(name)

    def __missing__(self, index: object) -> Tensor:
        return [*self.values()][index]  # type: ignore[call-overload]


def verify(model: PreTrainedModel, form: LossForm) -> None:
    """Raise :class:`Mismatch` unless the model's twin has the same loss with and without logits."""
    inputs = probe_batch(model, CallForm(has_mask=form.has_mask))
    labels = inputs["input_ids"].flip(1)  # also on padding, which some models leave out of their loss
    inputs["labels"] = labels.masked_fill(torch.arange(8) % 3 == 2, IGNORED)
    if form.has_count:
        inputs["num_items_in_batch"] = torch.tensor(7)
    if form.has_shifted_labels:
        inputs["shift_labels"] = labels.masked_fill(torch.arange(8) % 2 == 0, IGNORED)

    decoded = _DecoderOutput(last_hidden_state=noise(*labels.shape, model.config.get_text_config().hidden_size))

    def decode(*args: object, **kwargs: object) -> object:
        caller = caller_of(twin.base_model)
        return caller.intercept(lambda: decoded) if caller and caller.intercept else decoded

    twin: PreTrainedModel = TwinBuilder(stubs={model.base_model: decode}).twin_of(model)
    with torch.no_grad():
        try:
            want = twin.forward(**inputs).loss
        except AttributeError as error:  # the decoder's twin has no layers
            raise Mismatch(BYPASSED) from error
        split = Split(twin, inputs)
        if reason := split.refuse():
            raise Mismatch(reason)
        got = split.finish_without_logits(inputs.get("num_items_in_batch")).loss
    if not agree(got[None], want[None], 2e-6):
        raise Mismatch("the probe gave a different result: the model computes its loss in its own way")
