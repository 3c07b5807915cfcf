"""``check_backend``: compare a user's own batch with and without this package."""

import contextlib
import dataclasses
import functools
import math
from collections.abc import Mapping
from typing import TYPE_CHECKING

from peft.tuners.lora import LoraLayer
from torch import Tensor, nn

from ..core.sharding import is_of_zero
from ..frozen.prepacking import is_prepacked
from ..injection import options_of
from ..rewrites.base.callers import has_labels
from ..rewrites.base.shared_keys import avoid_reentrant_checkpointing
from ..rewrites.head import trl_head
from ..swap import use_backend
from . import setups
from .comparisons import compare
from .ranks import Ranks
from .result import TRAINERS_STEP, BackendCheck, Comparison
from .steps import LossFunction, Runner, own_loss
from .trainers import is_trainer, step_of

if TYPE_CHECKING:
    from transformers import Trainer

__all__ = ["BackendCheck", "check_backend"]


def check_backend(
    model: "nn.Module | Trainer",
    batch: Mapping[str, object] | Tensor | None = None,
    *,
    loss: LossFunction | None = None,
) -> BackendCheck:
    """Run a training step with and without this package, and print how much the loss and the gradients differ.

    The step runs in training mode, under the caller's autocast, with the options that ``use_backend`` has set on the
    model. A new adapter's zero B gets random values. The backends draw different dropout masks, so they are compared
    with all rates at zero. The step with dropout is then compared with finite differences of its own loss, with a pass
    without gradients, and with its recomputation under gradient checkpointing.
    Each integer GEMM and the sampled output layer are compared with float32 on their own operands. All this
    takes as long as 10 to 25 steps.

    The model's backend, parameters, gradients, buffers and modes, and the state of the random generators, stay as they
    were. Call it before wrapping the model in DDP or passing it to ``attach``, whose hooks would see these passes.
    If FSDP2 has sharded the model, call it on all ranks, each with its own batch. The frozen weights stay sharded.

    Args:
        model: A module with trainable PEFT LoRA layers. Or a ``Trainer``, such as one of TRL: then the step is its
            ``compute_loss``, with its mixed precision and checkpointing, and by default on its first batch.
        batch: The keyword arguments of a call of the model, or its one input tensor, on the model's device. If the
            model returns no ``loss``, the distance of its first output from a fixed target takes that place.
        loss: Computes the loss as ``loss(model, batch)``, in place of that call. ``batch`` may then be anything.

    Returns:
        A :class:`BackendCheck`.

    Raises:
        TypeError: If an argument has the wrong type, or ``loss`` does not return one value.
        ValueError: If the model has no LoRA layer, if ZeRO stage 3 has partitioned it, or if the loss has no finite
            gradient.

    Examples:
        >>> batch = tokenizer(texts, return_tensors="pt", padding=True)
        >>> batch["labels"] = batch.input_ids.masked_fill(batch.attention_mask == 0, -100)
        >>> assert tsugi_kpool.check_backend(model, batch).agrees
        >>> assert tsugi_kpool.check_backend(trainer).agrees
    """
    trainer = model if is_trainer(model) else None
    if trainer is not None:
        model = trainer.model
    if not isinstance(model, nn.Module):
        raise TypeError(f"check_backend: model is a {type(model).__name__}, expected a torch.nn.Module or a Trainer")
    if loss is not None and not callable(loss):
        raise TypeError(f"check_backend: loss is a {type(loss).__name__}, expected a function of model and batch")
    if trainer is None and loss is None and not isinstance(batch, Mapping | Tensor):
        raise TypeError(
            f"check_backend: batch is a {type(batch).__name__}, expected a mapping of arguments or a tensor"
        )
    if not any(isinstance(module, LoraLayer) for module in model.modules()):
        raise ValueError(f"check_backend: model is a {type(model).__name__} without LoRA layers")
    if any(map(is_of_zero, model.parameters())):
        raise ValueError("check_backend: ZeRO stage 3 has partitioned model; check it in a run without that stage")

    Ranks(model).reshard()
    options = options_of(model)
    accelerate = functools.partial(
        use_backend,
        model,
        packing=options.packing,
        logits=options.logits,
        prepack=is_prepacked(model),
        int8=options.int8,
        graphs=options.graphs,
    )

    # SFTTrainer only adds this flag to its batch.
    lacks_trainer = trainer is None and loss is None and any(map(trl_head.has_forward_of_trl, model.modules()))
    if lacks_trainer and isinstance(batch, Mapping) and has_labels(dict(batch)):
        batch = {"use_cache": False, trl_head.FLAG: True, **batch}
        lacks_trainer = False

    step = contextlib.nullcontext((batch, own_loss)) if trainer is None else step_of(trainer, batch)
    # Switching to PEFT first also gives this check its own counters.
    with setups.training(model), use_backend(model, "peft"), step as (inputs, default_loss):
        for module in model.modules():  # PEFT's own gradient would be wrong
            avoid_reentrant_checkpointing(module)
        with setups.with_nonzero_adapters(model):
            runner = Runner(model, inputs, loss or default_loss)
            check = dataclasses.replace(compare(runner, accelerate), reads_left_padding=_reads_left_padding(inputs))

    if lacks_trainer:
        check = dataclasses.replace(check, further=(*check.further, Comparison(TRAINERS_STEP, 0.0, math.inf)))
    print(check)
    return check


def _reads_left_padding(batch: object) -> bool:
    """A causal model predicts the first token of a row from the position before it."""
    mask, labels = (batch.get(name) if isinstance(batch, Mapping) else None for name in ("attention_mask", "labels"))
    if not (isinstance(mask, Tensor) and isinstance(labels, Tensor) and mask.ndim == 2 and mask.shape == labels.shape):
        return False
    is_before_text = mask.cumsum(1)[:, :-1] == 0
    return bool((is_before_text & (labels[:, 1:] != -100).to(mask.device)).any())
