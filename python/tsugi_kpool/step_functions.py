"""A pool's training step as plain functions of the model. The umbrella package ``tsugi`` exports them."""

import contextlib
from collections.abc import Sequence

from peft import LoraConfig
from torch import nn

from .attachment import attach
from .handle.base import AggregationDecision, Pool
from .handle.registry import find_pool


def plesio_init(model: nn.Module, config: LoraConfig, sender_id: str | None = None) -> None:
    """Attach a pool without an optimizer. ``sender_id`` identifies this process in diagnostics.

    Raises RuntimeError if the model has no pool or is already attached.

    Examples:
        >>> plesio_init(model, config)
        >>> active = apply_kpool_step(model, step)
        >>> with pre_forward_step(model, step, active):
        ...     model(**batch).loss.backward()
        >>> decisions = post_backward_step(model, step, active)
        >>> optimizer.step()
        >>> plesio_shutdown(model)
    """
    if find_pool(model) is not None:
        raise RuntimeError("plesio_init: the model is already attached; call plesio_shutdown(model) first")
    try:
        pool = attach(model, config=config)
    except ValueError as error:
        raise RuntimeError(f"plesio_init: {error}") from error
    pool.diagnostics.sender_id = sender_id


def plesio_shutdown(model: nn.Module) -> None:
    """Close the model's pool, if attached. Held gradients are flushed to ``.grad``, with a warning to apply them."""
    pool = find_pool(model)
    if pool is not None:
        pool.abandon()
        pool.close()


def apply_kpool_step(model: nn.Module, step: int) -> tuple[int, ...]:
    """Begin a step and return the active adapter indices in ascending order. See :func:`plesio_init` for an example."""
    pool = _require_pool(model, "apply_kpool_step")
    pool.abandon()  # this API allows leaving a step unfinished
    if hasattr(pool, "checks"):
        pool.checks.check_applied(refuses=False)  # and skipping the optimizer step
    return pool.begin(step)


def pre_forward_step(model: nn.Module, step: int, active: tuple[int, ...]) -> contextlib.AbstractContextManager[None]:
    """Return a context manager for the forward and backward passes of the step begun by ``apply_kpool_step``."""
    _check_open_step(_require_pool(model, "pre_forward_step"), "pre_forward_step", step, active)
    return contextlib.nullcontext()


def post_backward_step(model: nn.Module, step: int, active: tuple[int, ...]) -> list[AggregationDecision]:
    """End the step and return a HOLD or FIRE decision per active adapter. Call it before ``optimizer.step()``."""
    pool = _require_pool(model, "post_backward_step")
    _check_open_step(pool, "post_backward_step", step, active)
    pool.end(step, pool.active, 1.0)
    return pool.decisions


def get_runtime(model: nn.Module) -> Pool:
    """Return the ``Pool`` attached to a model, as in ``get_runtime(model).flush()``."""
    return _require_pool(model, "get_runtime")


def _require_pool(model: nn.Module, call: str) -> Pool:
    pool: Pool | None = find_pool(model)
    if pool is None:
        raise RuntimeError(f"{call}: no pool is attached to this model; call plesio_init(model, config) first")
    return pool


def _check_open_step(pool: Pool, call: str, step: int, active: Sequence[int]) -> None:
    if not pool.is_open or pool.current_step != step:
        raise RuntimeError(f"{call}: step {step} has not begun; call apply_kpool_step(model, {step}) first")
    if tuple(active) != pool.active:
        raise ValueError(f"{call}: active is {tuple(active)}, but apply_kpool_step returned {pool.active}")
