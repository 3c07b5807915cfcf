"""``check_backend``: compare a user's own batch with and without this package."""

import functools
import math
from collections.abc import Callable, Iterator, Mapping

from peft.tuners.lora import LoraLayer
from torch import Tensor, nn

from ..calls import CALLS, DecoderCalls
from ..prepacking import is_prepacked
from ..report import BackendReport
from ..swap import use_backend
from . import setups
from .consistency import compare_derivative, watching_recomputation
from .result import MARGIN, BackendCheck, Comparison, gradient_bound, loss_bound
from .steps import Runner, Step, gradient_difference, loss_difference, norm, worst_difference

__all__ = ["BackendCheck", "check_backend"]

#: The number of differently rounded losses from which the rounding is estimated.
_LOSSES = 4
#: The worst of many parameters varies more than all of them together do.
_WORST_MARGIN = 1.5
#: Wrong masks in attention or in the residual stream move the slope by 0.2 to 0.5.
_WIDEST_SLOPE = 0.2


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

    Example:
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
        check = _compare(Runner(model, batch), functools.partial(use_backend, model, "auto", **settings))
    print(check)
    return check


def _compare(runner: Runner, accelerate: Callable[[], BackendReport]) -> BackendCheck:
    """Compare the model, whose backend is PEFT, with its accelerated self."""
    model = runner.model
    with setups.without_dropout(model):
        peft = runner.step()
        if not 0 < (size := norm(peft.gradients.values())) < math.inf:
            raise ValueError(f"check_backend: PEFT's gradient for batch has the norm {size}")
        with accelerate():
            ours = runner.step()
        rounded, loss_rounding = _measure_rounding(runner, peft, reseeds=bool(peft.draws) and ours.draws != peft.draws)

    # These are the steps that are trained.
    peft_trained = runner.step()
    with accelerate() as report:
        with watching_recomputation(runner) as recomputed:
            runner.step()  # which also runs the probes
        trained = runner.step()

    further = [*_compare_factors(ours, peft, rounded, report)]
    if recomputed:
        further.append(Comparison("recomputation", max(recomputed), MARGIN * setups.epsilon_of(model) + 1e-4))
    if peft_trained.draws and not trained.draws:
        further.append(Comparison("dropout is applied", 1.0, 0.0))

    if trained.draws:
        with accelerate():
            without_gradients = loss_difference(runner.loss(), trained)
            derivative = compare_derivative(runner, trained, ours, loss_rounding)
        bound = gradient_bound(derivative.uncertainty, report)
        if derivative.error > bound:  # the model itself may stop gradients, or have no smooth loss
            bound = max(
                bound, gradient_bound(sum(compare_derivative(runner, peft_trained, peft, loss_rounding)), report)
            )
        further.append(Comparison("dropout: loss under no_grad", without_gradients, loss_bound(loss_rounding, report)))
        further.append(Comparison("dropout: slope of the loss", derivative.error, bound, _WIDEST_SLOPE))

    return BackendCheck(
        loss=ours.loss,
        peft_loss=peft.loss,
        loss_difference=loss_difference(ours.loss, peft),
        gradient_difference=gradient_difference(ours, peft),
        loss_rounding=loss_rounding,
        gradient_rounding=gradient_difference(rounded, peft),
        seconds=trained.seconds,
        peft_seconds=peft_trained.seconds,
        is_random=bool(peft.draws),
        report=report,
        further=tuple(further),
    )


def _measure_rounding(runner: Runner, peft: Step, reseeds: bool) -> tuple[Step, float]:
    """Return a differently rounded step, and the rounding of the loss. With ``reseeds``, random draws differ too."""
    with setups.rounding_differently(runner.model, 1):
        rounded = runner.step(1 if reseeds else 0)

    losses = [rounded.loss]
    for seed in range(2, _LOSSES + 1):
        with setups.rounding_differently(runner.model, seed):
            losses.append(runner.loss(seed if reseeds else 0))

    typical = math.hypot(*(loss - peft.loss for loss in losses)) / math.sqrt(_LOSSES)
    return rounded, max(typical, peft.resolution / 2) / (abs(peft.loss) or 1)


def _compare_factors(ours: Step, peft: Step, rounded: Step, report: BackendReport) -> Iterator[Comparison]:
    """One wrong layer hardly shows in the whole gradient, and neither do all A while B is small."""
    for factor in "AB":
        names = [name for name in peft.gradients if f"lora_{factor}" in name or f"lora_embedding_{factor}" in name]
        if not any(peft.gradients[name].any() for name in names):
            continue

        bound = gradient_bound(gradient_difference(rounded, peft, names), report)
        yield Comparison(f"gradient of all {factor}", gradient_difference(ours, peft, names), bound)
        bound = _WORST_MARGIN * gradient_bound(worst_difference(rounded, peft, names), report)
        yield Comparison(f"gradient of the worst {factor}", worst_difference(ours, peft, names), bound)
