"""``check_backend``: compare a user's own batch with and without this package."""

import functools
from collections.abc import Mapping

from peft.tuners.lora import LoraLayer
from torch import Tensor, nn

from ..core.calls import CALLS, DecoderCalls
from ..frozen.prepacking import is_prepacked
from ..swap import use_backend
from . import setups
from .comparisons import compare
from .result import BackendCheck
from .steps import Runner

__all__ = ["BackendCheck", "check_backend"]


def check_backend(model: nn.Module, batch: Mapping[str, object] | Tensor) -> BackendCheck:
    """Run a training step with and without this package, and print how much the loss and the gradients differ.

    The step runs in training mode, under the caller's autocast, with the options that ``use_backend`` has set on the
    model. A new adapter's zero B gets random values. The backends draw different dropout masks, so they are compared
    with all rates at zero. The step with dropout is then compared with finite differences of its own loss, with a pass
    without gradients, and with its recomputation under gradient checkpointing. All this takes as long as 6 to 15 steps.

    The model's backend, parameters, gradients, buffers and modes, and the state of the random generators, stay as they
    were. Call it before wrapping the model in DDP or passing it to ``attach``, whose hooks would see these passes.

    Args:
        model: A module with trainable PEFT LoRA layers.
        batch: The keyword arguments of a call of the model, or its one input tensor, on the model's device. If the
            model returns no ``loss``, the distance of its first output from a fixed target takes that place.

    Returns:
        A :class:`BackendCheck`.

    Raises:
        TypeError: If ``model`` is not a module, or ``batch`` is neither a mapping nor a tensor.
        ValueError: If the model has no LoRA layer, or the loss has no finite gradient.

    Examples:
        >>> batch = tokenizer(texts, return_tensors="pt", padding=True)
        >>> batch["labels"] = batch.input_ids.masked_fill(batch.attention_mask == 0, -100)
        >>> assert tsugi_kpool.check_backend(model, batch).agrees
    """
    if not isinstance(model, nn.Module):
        raise TypeError(f"check_backend: model is a {type(model).__name__}, expected a torch.nn.Module")
    if not isinstance(batch, Mapping | Tensor):
        raise TypeError(
            f"check_backend: batch is a {type(batch).__name__}, expected a mapping of arguments or a tensor"
        )
    if not any(isinstance(module, LoraLayer) for module in model.modules()):
        raise ValueError(f"check_backend: model is a {type(model).__name__} without LoRA layers")

    found = (vars(module).get(CALLS) for module in model.modules())
    options = next((calls for calls in found if isinstance(calls, DecoderCalls)), DecoderCalls())
    settings = dict(packing=options.packing, logits=options.logits, prepack=is_prepacked(model))

    # Switching to PEFT first also gives this check its own counters.
    with setups.training(model), setups.with_nonzero_adapters(model), use_backend(model, "peft"):
        check = compare(Runner(model, batch), functools.partial(use_backend, model, "auto", **settings))
    print(check)
    return check
