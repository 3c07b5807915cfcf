"""Selection and validation of hold_action and lr_scaling."""

from __future__ import annotations

import warnings
from types import SimpleNamespace

import pytest
import torch

from support.sync_worker import Toy, config, make_optimizer
from tsugi_kpool.pool.holding import Deferred, Local, check_choices, kind_of
from tsugi_kpool.pool.stepwise import StepwiseAggregator

SYNCHRONOUS = {"aggregation_mode": "synchronous"}


def optimizer(kind="AdamW"):
    return getattr(torch.optim, kind)([torch.nn.Parameter(torch.zeros(2))], lr=0.1)


def fields_of(**fields):
    """Return a config with these fields, bypassing validation."""
    return SimpleNamespace(**{**vars(config()), **fields})


@pytest.mark.parametrize(
    ("fields", "handed_over", "scaling"),
    [
        ({"lr_scaling": "sqrt"}, True, "sqrt"),
        ({"lr_scaling": "sqrt", **SYNCHRONOUS}, True, "none"),  # single steps are not scaled
        ({"lr_scaling": None}, True, "adam"),
        ({"lr_scaling": None}, False, "linear"),
    ],
    ids=str,
)
def test_lr_scaling_selection(fields, handed_over, scaling):
    stepped = optimizer() if handed_over else None
    kind = kind_of("defer", fields_of(**fields), stepped, stepped, None)
    assert kind.func is Deferred and kind.keywords["scaling"] == scaling


def test_local_steps_require_optimizer():
    local = fields_of(hold_action="local")
    check_choices(local, optimizer(), None, None)
    assert kind_of("local", local, optimizer(), None, None).func is Local
    with pytest.raises(ValueError, match="hold_action is 'local'"):
        check_choices(local, None, None, None)


@pytest.mark.parametrize(
    ("fields", "steps", "alone"),
    [({}, True, False), ({"overlap": False}, False, False), (SYNCHRONOUS, False, True)],
    ids=str,
)
def test_steps_itself_and_is_alone(fields, steps, alone):
    model = Toy()
    aggregator = StepwiseAggregator(model.adapters(), config(**fields), optimizer=make_optimizer(model.trained()))
    assert (aggregator.steps_itself, aggregator.is_alone) == (steps, alone)
    assert not StepwiseAggregator(Toy().adapters(), config(**fields)).steps_itself


@pytest.mark.parametrize("kind", ["AdamW", "SGD", "NAdam"])
def test_unsupported_adam_variant_warns(kind):
    for asked in (None, "linear"):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            check_choices(fields_of(lr_scaling=asked), optimizer(kind), optimizer(kind), None)
        expected = asked is None and kind == "NAdam"
        assert [f"'linear' for {kind}" in str(w.message) for w in caught] == [True] * expected


def test_zero_max_grad_norm_raises():
    with pytest.raises(ValueError, match="max_grad_norm is 0, expected a number > 0"):
        check_choices(fields_of(), None, None, 0)
