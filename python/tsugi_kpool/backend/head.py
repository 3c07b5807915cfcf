"""The output layer and the loss in chunks, for trained tokens only, so that the logits never exist at once.

A model may scale or cap its logits in its own way. So each chunk goes through the model's forward again, with a decoder
that only returns that chunk of its hidden states.
"""

import inspect
import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from . import loss, packing
from .layout import upload
from .plan import is_dense

#: The gradient is computed for the loss times this, so that small probabilities do not underflow in float16.
_SCALE = 2**10
#: Maps rows of hidden states and their targets to a differentiable sum, its term for each row, and more values per row.
PerRow = Callable[[Tensor, Tensor], Sequence[Tensor]]


def chunk_rows(vocabulary: int, device: torch.device) -> int:
    """Return the tokens whose logits exist at once. Fewer than 256 would slow the matmul down."""
    return max(2 ** (24 if device.type == "cpu" else 26) // vocabulary, 256)


def call_with(take_over: Any, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call a model, with ``take_over`` as :data:`.packing.caller`."""
    token = packing.caller.set(take_over)
    try:
        return function(*args, **kwargs)
    finally:
        packing.caller.reset(token)


def targets_of(inputs: dict[str, Any]) -> Tensor:
    """Return the label that each position predicts."""
    shifted = inputs.get("shift_labels")
    return F.pad(inputs["labels"], (0, 1), value=-100)[..., 1:] if shifted is None else shifted


def split(model: Any, inputs: dict[str, Any]) -> tuple[Any, Tensor, Tensor, Callable[[Tensor], Tensor]]:
    """Run a causal LM without its head.

    Returns:
        Its output, the hidden states [n, width] and the targets [n] of the trained positions, and a function that maps
        hidden states to logits.
    """
    targets, decoded = targets_of(inputs), list[Any]()
    inputs = {name: value for name, value in inputs.items() if not name.endswith("labels")}

    def with_hidden(hidden: Tensor) -> Any:
        return type(decoded[0])(**{**decoded[0], "last_hidden_state": hidden[None]})

    def decode(run: Any) -> Any:
        decoded.append(run(targets != -100))
        return with_hidden(decoded[0].last_hidden_state[0, :0])

    def head(hidden: Tensor) -> Tensor:
        return call_with(lambda _: with_hidden(hidden), model.forward, **inputs).logits[0]

    output, rows = call_with(decode, model, **inputs), (targets != -100).flatten().nonzero()[:, 0]
    if not decoded:  # the model has not called an accelerated decoder, and has computed all logits
        decoded.append(type(output)(logits=output.logits))
    states = decoded[0][0].flatten(0, 1)
    hidden = states.index_select(0, upload(rows, states.device))
    targets = upload(targets.flatten()[rows], states.device)
    return output, hidden, targets, head if "last_hidden_state" in decoded[0] else lambda logits: logits


def refuse(model: Any, inputs: dict[str, Any]) -> str | None:
    """Return why the loss of this call needs all logits, or None."""
    forward, config = inspect.unwrap(type(model).forward), model.config.get_text_config()
    names = forward.__code__.co_names
    if "loss_function" not in names or "logsumexp" in names or not forward.__module__.startswith("transformers."):
        return "the model computes its loss in its own way"
    if not loss.is_usual(model.loss_function) or inputs.get("ignore_index", -100) != -100:
        return "the loss is not the usual cross entropy of a causal LM"
    if inputs.get("output_router_logits") or getattr(config, "output_router_logits", False):
        return "the loss includes that of the MoE routers"
    if inputs.get("return_dict") is False or not config.return_dict or isinstance(inputs.get("logits_to_keep"), Tensor):
        return "the call has return_dict=False or logits_to_keep"
    return None if (targets_of(inputs) != -100).any() else "no token is trained"


def forward_without_logits(model: Any, inputs: dict[str, Any]) -> Any:
    """Return the output of a causal LM with its loss, and ``logits=None``."""
    output, hidden, targets, head = split(model, inputs)

    def losses(rows: Tensor, labels: Tensor, divisor: Any = 1) -> list[Tensor]:
        logits, labels = head(rows), labels.contiguous()
        total = model.loss_function(logits, labels, logits.shape[-1], num_items_in_batch=divisor, shift_labels=labels)
        return [total, (total / len(rows)).expand(len(rows))]

    def recomputing(hidden: Tensor) -> list[Tensor]:
        chunks = zip(hidden.split(size), targets.split(size))
        return [torch.cat([checkpoint(losses, *chunk, use_reentrant=False)[1] for chunk in chunks])]

    size, count = chunk_rows(output.logits.shape[-1], hidden.device), inputs.get("num_items_in_batch")
    count = len(targets) if count is None else count
    if len(targets) <= size:  # the loss kernel runs only once if it knows the divisor
        return type(output)(**{**output, "loss": losses(hidden, targets, count)[0], "logits": None})
    if is_dense(layer := model.get_output_embeddings()) and not any(p.requires_grad for p in layer.parameters()):
        (each,) = ByChunks.apply(hidden, targets, size, losses, recomputing)
    else:
        (each,) = recomputing(hidden)
    count = count.to(each.device) if isinstance(count, Tensor) else count
    return type(output)(**{**output, "loss": each.sum() / count, "logits": None})


class ByChunks(torch.autograd.Function):
    """Applies a :data:`PerRow` function with frozen weights, and at once computes each row's gradient.

    That takes one matmul less than recomputing the logits would. ``whole`` computes the same values from all hidden
    states, and serves for the gradients of the other values and for higher derivatives.
    """

    @staticmethod
    def forward(ctx: Any, hidden: Tensor, targets: Tensor, size: int, function: PerRow, whole: Any) -> Any:
        values, gradients, needs_gradient = [], list[Tensor](), ctx.needs_input_grad[0]
        count = math.ceil(len(hidden) / size)  # of equal chunks, so that none is too small for the kernels
        # The hooks of checkpointing and offloading must not see what is saved here.
        with torch.enable_grad(), torch.autograd.graph.saved_tensors_hooks(Tensor.detach, lambda tensor: tensor):
            for rows, labels in zip(hidden.detach().tensor_split(count), targets.tensor_split(count)):
                total, *found = function(rows.requires_grad_(needs_gradient), labels)
                gradients += torch.autograd.grad(total * _SCALE, rows) if needs_gradient else [rows]
                values.append([value.detach() for value in found])
        ctx.save_for_backward(hidden, torch.cat(gradients))
        ctx.set_materialize_grads(False)
        ctx.whole, device = whole, hidden.device.type
        ctx.autocast = device, torch.get_autocast_dtype(device), torch.is_autocast_enabled(device)
        return tuple(map(torch.cat, zip(*values)))

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> tuple[Tensor | None, ...]:
        (hidden, gradient), is_twice = ctx.saved_tensors, torch.is_grad_enabled()
        if grads[0] is not None and not is_twice and all(grad is None for grad in grads[1:]):
            return (gradient * (grads[0] / _SCALE).to(hidden.device)[:, None]).to(hidden.dtype), None, None, None, None
        with torch.enable_grad(), torch.autocast(*ctx.autocast):
            values = ctx.whole(hidden := hidden.view_as(hidden))
        values, grads = zip(*((value, grad) for value, grad in zip(values, grads) if grad is not None))
        return *torch.autograd.grad(values, hidden, grads, create_graph=is_twice), None, None, None, None
