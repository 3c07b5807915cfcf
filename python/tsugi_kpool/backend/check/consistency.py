"""Checks a step with dropout against itself, because the two backends draw different masks."""

import contextlib
import functools
import math
from collections.abc import Callable, Iterator
from typing import NamedTuple

from torch import Tensor
from torch.utils._pytree import tree_leaves
from torch.utils.checkpoint import set_checkpoint_early_stop

from ..core.plan import CHECKPOINT
from ..core.sharding import whole
from .setups import with_values
from .steps import Gradients, Runner, Step, norm, subtract

#: About how many elements of a checkpointed output are kept for the comparison.
_SAMPLED = 2**12
Function = Callable[..., object]


@contextlib.contextmanager
def watching_recomputation(runner: Runner) -> Iterator[list[float]]:
    """Collect how far each recomputed output is from that of its forward pass. Other random draws count as 1."""
    differences: list[float] = []

    def checkpoint(original: Function, function: Function, /, *args: object, **kwargs: object) -> object:
        runs: list[tuple[list[Tensor], bytes]] = []

        def watched(*args: object, **kwargs: object) -> object:
            before = runner.random_state()
            output = function(*args, **kwargs)
            after = runner.random_state()
            runs.append((_samples_of(output), b"" if after == before else after))

            (want, drawn), (got, drawn_again) = runs[0], runs[-1]
            if len(runs) > 1:
                error = norm(map(Tensor.sub, got, want)) / (norm(want) or 1)
                differences.append(error if drawn == drawn_again else 1.0)
            return output

        return original(watched, *args, **kwargs)

    layers = [vars(module) for module in runner.model.modules() if callable(vars(module).get(CHECKPOINT))]
    with contextlib.ExitStack() as stack, set_checkpoint_early_stop(False):
        for layer in layers:
            stack.callback(layer.__setitem__, CHECKPOINT, layer[CHECKPOINT])
            layer[CHECKPOINT] = functools.partial(checkpoint, layer[CHECKPOINT])
        yield differences


def _samples_of(output: object) -> list[Tensor]:
    """Sample the hidden states, which come first. A later output may be a mask with infinite values."""
    tensors = [each.detach() for each in tree_leaves(output) if isinstance(each, Tensor)][:1]
    return [each.flatten()[:: each.numel() // _SAMPLED | 1].float().clone() for each in tensors]


class Derivative(NamedTuple):
    """How far the loss's slope in one direction is from what the gradient says, relative to the steepest slope."""

    error: float
    uncertainty: float


def compare_derivative(runner: Runner, step: Step, plain: Step, loss_rounding: float) -> Derivative:
    """Compare a step's gradient with finite differences of its loss, under the same dropout masks.

    Rounding spoils a short difference and curvature a long one, so their spread gives the uncertainty.
    """
    if not 0 < norm(step.gradients.values()) < math.inf:
        return Derivative(math.inf, 0.0)

    direction = _direction_of(step, plain)
    change = math.sqrt(loss_rounding)
    distances = [factor * change * (abs(step.loss) or 1) for factor in (0.25, 0.5, 1)]
    errors = [_unexplained_change(runner, step, direction, distance) / (2 * distance) for distance in distances]
    return Derivative(min(map(abs, errors)), max(max(errors) - min(errors), loss_rounding / change))


def _direction_of(step: Step, plain: Step) -> Gradients:
    """Return what dropout has added to the gradient of the ``plain`` step, because a wrong mask shows most there.

    It is scaled so that the slope is at most 1, and so that all A weigh as much as the rest, however small B is.
    """
    added = subtract(step.gradients, plain.gradients)
    direction: Gradients = {}
    for is_of_a in (True, False):
        names = [name for name in added if ("lora_A" in name) == is_of_a]
        scale = 2 * norm(added[name] for name in names) * norm(step.gradients[name] for name in names)
        direction |= {name: added[name] / (scale or math.inf) for name in names}
    return direction


def _unexplained_change(runner: Runner, step: Step, direction: Gradients, distance: float) -> float:
    change = 0.0
    for sign in (1, -1):
        values, predicted = {}, 0.0
        for name, parameter in runner.trained.items():
            start = whole(parameter).detach()
            values[parameter] = (start + sign * distance * direction[name]).to(start.dtype)
            # A 16-bit parameter moves only by what its rounding leaves.
            predicted += float(((values[parameter] - start) * step.gradients[name]).sum())

        with with_values(values):
            change += sign * (runner.loss(step.seed) - predicted)
    return change
