"""The passes that ``check_backend`` runs, and what it compares.

The int8 GEMM alone can move a gradient by 5%, and that of one layer by 20%. So ``audit.py`` checks each of its
calls, and the comparisons with PEFT run without it. Every bound is a constant, or comes from steps of PEFT.
"""

import math
from collections.abc import Callable, Iterator
from typing import NamedTuple

from ..frozen.dense import is_experts
from ..report.backend_report import BackendReport
from . import setups
from .audit import Audit
from .consistency import compare_derivative, watching_recomputation
from .result import MARGIN, BackendCheck, Comparison, gradient_bound, loss_bound
from .steps import Runner, Step, gradient_difference, loss_difference, norm, scale_difference, worst_difference

#: Switches the backend on, until the report is exited.
Accelerate = Callable[..., BackendReport]
#: The number of differently rounded losses from which the rounding is estimated.
_LOSSES = 4
#: The worst of many parameters varies more than all of them together do.
_WORST_MARGIN = 2
#: Wrong masks in attention or in the residual stream move the slope by 0.2 to 0.5.
_WIDEST_SLOPE = 0.2
#: Only an error far below that of a wrong mask is compared with more of PEFT's masks.
_NO_WRONG_MASK = 0.02
#: The most that the approximations may move a gradient: about as far as bfloat16 can.
_MOST_BY_INT8 = 0.25
#: The share of a gradient's rounding that may lie along the gradient, and the change of its size that always agrees.
_ALONG, _NEGLIGIBLE_SCALE = 0.5, 0.02


class _Plain(NamedTuple):
    """The steps with all dropout rates at zero."""

    peft: Step
    #: PEFT's step, rounded differently.
    rounded: Step
    ours: Step
    #: This package's step under the audit, and its step with int8 turned off.
    audited: Step
    dense: Step
    audit: Audit
    loss_rounding: float


def compare(runner: Runner, accelerate: Accelerate) -> BackendCheck:
    """Compare the model, whose backend is PEFT, with its accelerated self."""
    with setups.without_dropout(runner.model):
        plain = _plain_steps(runner, accelerate)

    # These are the steps that are trained.
    peft = runner.step()
    with accelerate() as report:
        with watching_recomputation(runner) as recomputed:
            runner.step()  # which also runs the probes
        ours = runner.step()

    further = [*_compare_factors(plain.audited, plain.peft, plain.rounded), *plain.audit.comparisons()]
    rounding = gradient_difference(plain.rounded, plain.peft)
    audited = None
    if plain.audit.has_approximated:
        audited = loss_difference(plain.audited.loss, plain.peft), gradient_difference(plain.audited, plain.peft)
        further += _compare_approximations(plain, rounding)
    if recomputed:
        further.append(Comparison("recomputation", max(recomputed), MARGIN * setups.epsilon_of(runner.model) + 1e-4))

    if ours.draws:
        further += _compare_dropout(runner, accelerate, plain, peft)
    elif peft.draws:
        further.append(Comparison("dropout is applied", 1.0, 0.0))

    return BackendCheck(
        loss=plain.ours.loss,
        peft_loss=plain.peft.loss,
        loss_difference=loss_difference(plain.ours.loss, plain.peft),
        gradient_difference=gradient_difference(plain.ours, plain.peft),
        loss_rounding=plain.loss_rounding,
        gradient_rounding=rounding,
        seconds=ours.seconds,
        peft_seconds=peft.seconds,
        is_random=bool(plain.peft.draws),
        report=report,
        further=tuple(further),
        without_approximations=audited,
    )


def _plain_steps(runner: Runner, accelerate: Accelerate) -> _Plain:
    peft = runner.step()
    if not 0 < (size := norm(peft.gradients.values())) < math.inf:
        raise ValueError(f"check_backend: PEFT's gradient for batch has the norm {size}")

    audit = Audit()
    with accelerate(), audit.watching():
        ours = audited = dense = runner.step()
    if runner.ranks.any(audit.has_approximated):
        with accelerate():
            ours = runner.step()
        with accelerate(int8="off"):
            dense = runner.step()

    reseeds = bool(peft.draws) and ours.draws != peft.draws  # other random numbers then count as rounding
    rounded, losses = _round_differently(runner, audited, peft, reseeds)
    typical = math.hypot(*(loss - peft.loss for loss in losses)) / math.sqrt(_LOSSES)
    return _Plain(peft, rounded, ours, audited, dense, audit, max(typical, peft.resolution / 2) / (abs(peft.loss) or 1))


def _round_differently(runner: Runner, ours: Step, peft: Step, reseeds: bool) -> tuple[Step, list[float]]:
    """Return a differently rounded step of PEFT, and several such losses.

    A few values can decide the rounding, which then varies severalfold between steps. In a mixture, they send tokens to
    other experts, and a pretrained model has outliers. So the step is the farthest of several in a mixture, and
    wherever the first one does not explain our difference.
    """
    with setups.rounding_differently(runner.model, 1):
        farthest = runner.step(1 if reseeds else 0)
    losses = [farthest.loss]

    has_experts = any(is_experts(type(module)) for module in runner.model.modules())
    needs_several = has_experts or runner.ranks.any(not _explains(ours, peft, farthest))
    for seed in range(2, _LOSSES + 1):
        with setups.rounding_differently(runner.model, seed):
            if not needs_several:
                losses.append(runner.loss(seed if reseeds else 0))
                continue
            step = runner.step(seed if reseeds else 0)
        losses.append(step.loss)
        farthest = max(farthest, step, key=lambda each: gradient_difference(each, peft))
    return farthest, losses


def _explains(ours: Step, peft: Step, rounded: Step) -> bool:
    is_close = gradient_difference(ours, peft) <= gradient_bound(gradient_difference(rounded, peft))
    return is_close and all(each.difference <= each.bound for each in _compare_factors(ours, peft, rounded))


def _compare_approximations(plain: _Plain, rounding: float) -> Iterator[Comparison]:
    """In bfloat16, a gradient that is 10% too large can be within PEFT's rounding, but not along the gradient."""
    yield Comparison("effect of the int8 GEMM", gradient_difference(plain.ours, plain.dense), _MOST_BY_INT8 + rounding)
    bound = _ALONG * rounding + _NEGLIGIBLE_SCALE
    yield Comparison("size of its gradient", scale_difference(plain.audited, plain.dense), bound)


def _compare_factors(ours: Step, peft: Step, rounded: Step) -> Iterator[Comparison]:
    """One wrong layer hardly shows in the whole gradient, and neither do all A while B is small."""
    for factor in "AB":
        names = [name for name in peft.gradients if f"lora_{factor}" in name or f"lora_embedding_{factor}" in name]
        if not any(peft.gradients[name].any() for name in names):
            continue

        bound = gradient_bound(gradient_difference(rounded, peft, names))
        yield Comparison(f"gradient of all {factor}", gradient_difference(ours, peft, names), bound)
        bound = _WORST_MARGIN * gradient_bound(worst_difference(rounded, peft, names))
        yield Comparison(f"gradient of the worst {factor}", worst_difference(ours, peft, names), bound)


def _compare_dropout(runner: Runner, accelerate: Accelerate, plain: _Plain, peft: Step) -> Iterator[Comparison]:
    """``peft`` is PEFT's step with dropout."""
    with accelerate(int8="off"):
        ours = runner.step()
        without_gradients = loss_difference(runner.loss(), ours)
        error = compare_derivative(runner, ours, plain.dense, plain.loss_rounding).error
    yield Comparison("dropout: loss under no_grad", without_gradients, loss_bound(plain.loss_rounding))

    uncertainty = max(math.sqrt(plain.loss_rounding), gradient_difference(plain.rounded, plain.peft) / MARGIN)
    if error > gradient_bound(uncertainty):  # the model itself may stop gradients, or have no smooth loss
        uncertainty = max(uncertainty, sum(compare_derivative(runner, peft, plain.peft, plain.loss_rounding)))
    if error > gradient_bound(uncertainty):  # under some masks, a token is about to change its expert
        with accelerate(int8="off"):
            error = min(error, compare_derivative(runner, runner.step(1), plain.dense, plain.loss_rounding).error)
    for seed in range(1, _LOSSES):  # a model's approximate gradient, such as YOSO's, has another error under each mask
        if gradient_bound(uncertainty) < error < _NO_WRONG_MASK:
            of_peft = compare_derivative(runner, runner.step(seed), plain.peft, plain.loss_rounding)
            uncertainty = max(uncertainty, sum(of_peft))
    yield Comparison("dropout: slope of the loss", error, gradient_bound(uncertainty), _WIDEST_SLOPE)
