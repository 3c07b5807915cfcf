"""Activation of the whole pool, as it is exported: inside ``with whole_pool(model):``, or by ``model.eval()`` under ``Trainer``.

``Trainer`` has no event before an evaluation, but it always calls ``model.eval()``, and ``model.train()`` before a step.
"""

import contextlib
from collections.abc import Iterator
from typing import Any

from torch import nn

from ..handle.registry import find_pool
from ..util.wrappers import unwrap
from .config import KPoolLoraConfig
from .members import Members, find_members, find_tuner


@contextlib.contextmanager
def whole_pool(model: nn.Module, config: KPoolLoraConfig | None = None) -> Iterator[nn.Module]:
    """Activate all N adapters, each scaled by K / N, for the duration of a ``with`` block.

    This is the function that ``export``, ``merge_and_unload`` and a pool loaded for inference compute. Use it to evaluate
    during training.

    Args:
        model: A model with a pool.
        config: K and N of a manually built pool, unless ``attach`` was given them.

    Examples:
        >>> with tsugi_kpool.whole_pool(model), torch.no_grad():
        ...     loss = model(**batch).loss
    """
    inner, config = unwrap(model), config_of(model, config, "whole_pool")
    members = find_members(inner, config.n_adapters)
    if members.whole:
        yield model
        return
    members.begin_whole(config.share)
    try:
        yield model
    finally:
        members.end_whole(inner)


def config_of(model: nn.Module, given: KPoolLoraConfig | None, call: str) -> KPoolLoraConfig:
    """Return the active pool's configuration; for a manually built pool, the one given here or to ``attach``."""
    tuner = find_tuner(unwrap(model))
    if tuner is not None:
        tuner.check_alone(call)
        return tuner.peft_config[tuner.active_pool]
    if given is not None:
        return given
    pool = find_pool(model)
    if pool is None:
        raise ValueError(
            f"{call}: this model has no KPoolLoraConfig. Build an ordinary adapter with get_peft_model(base, "
            "LoraConfig(...)), or a pool with KPoolLoraConfig(...). For a manually built pool, pass config="
        )
    return pool.config


def check_not_whole(model: nn.Module | None, members: Members, call: str) -> None:
    """Raise inside ``with whole_pool(model):``. The whole pool that ``model.eval()`` activated is allowed."""
    with without_evaluation(model):
        if members.shows_whole:
            raise RuntimeError(
                f"pool.{call}: the whole pool is active, inside `with whole_pool(model):`; call it outside of that block"
            )


class _Train:
    """Replaces ``model.train``. A copy of the model gets its own; pickled models refer to this class by name."""

    def __init__(self, model: nn.Module, config: KPoolLoraConfig | None):
        self.model, self.config = model, config
        self.shown: str | None = None  # the pool that ``eval()`` activated whole

    def __call__(self, mode: bool = True) -> nn.Module:
        type(self.model).train(self.model, mode)
        if mode:
            self.end()
        else:
            self.begin()
        return self.model

    def begin(self) -> None:
        attached, members = find_pool(self.model), self._members()
        if self.shown is not None or members is None or (attached is not None and attached.is_open):
            return  # inside a step, eval() only turns dropout off
        if not members.whole and not any(layer.merged for layer in members.layers):
            config: Any = self.config if members.tuner is None else members.tuner.peft_config[members.pool]
            members.begin_whole(config.share)
            self.shown = members.pool

    def end(self) -> None:
        shown, self.shown = self.shown, None
        members = None if shown is None else self._members(shown)
        if members is not None:
            members.end_whole(self.model)

    def _members(self, pool: str | None = None) -> Members | None:
        """Return the adapters of ``pool`` or of the active pool; None if they were merged or deleted, or several are active."""
        try:
            return find_members(self.model, 1 if self.config is None else self.config.n_adapters, pool)
        except (KeyError, ValueError):
            return None


def _train_of(model: nn.Module | None) -> _Train | None:
    train = None if model is None else model.__dict__.get("train")
    return train if isinstance(train, _Train) else None


def evaluate_whole(model: nn.Module, config: KPoolLoraConfig | None) -> None:
    """Make ``model.eval()`` activate the whole pool. ``config`` is needed for a manually built pool."""
    inner = unwrap(model)
    if _train_of(inner) is None:
        train = inner.__dict__["train"] = _Train(inner, config)
        if not inner.training:
            train.begin()


def evaluate_active(model: nn.Module) -> None:
    """Undo :func:`evaluate_whole`."""
    inner = unwrap(model)
    end_evaluation(inner)
    if _train_of(inner) is not None:
        del inner.__dict__["train"]


@contextlib.contextmanager
def without_evaluation(model: nn.Module | None) -> Iterator[None]:
    """Activate the K adapters for the block, if ``model.eval()`` had activated the whole pool."""
    train = _train_of(model)
    shown = train is not None and train.shown is not None
    end_evaluation(model)
    try:
        yield
    finally:
        if train is not None and shown:
            train.begin()


def end_evaluation(model: nn.Module | None) -> None:
    """Restore the adapters that were active before ``model.eval()``."""
    if (train := _train_of(model)) is not None:
        train.end()
