"""The operators of the pure Python build have the native schemas, and accept and refuse the same arguments."""

import math
import random
import re

import pytest
import torch
from torch import Tensor

from support.good_arguments import draw, typical
from tsugi_kpool import ops
from tsugi_kpool.ops import fallback

every_operator = pytest.mark.parametrize("op", ops.OPERATIONS)


def test_schemas_are_the_native_ones():
    native = {name: str(getattr(torch.ops.tsugi, name).default._schema) for name in ops.OPERATIONS}
    assert {name: f"tsugi::{name}{schema}" for name, schema in fallback.SCHEMAS.items()} == native


@every_operator
def test_valid_arguments_are_accepted(op):
    for seed in range(40):
        values = draw(op, random.Random(seed))
        assert (fallback.checked_reference(op)(*values.values()) is None) == op.endswith("_")


def changes_of(value):
    if isinstance(value, Tensor):
        yield from (value[..., :1].clone(), value[:1].clone(), value[None], value.flatten()[0])
        yield from (value.to(dtype) for dtype in (torch.int16, torch.float16, torch.float64))
    elif isinstance(value, list):
        yield from (value[:-1], [*value, value[0]])
        yield from ([*value[:-1], each] for each in changes_of(value[-1]))
    elif isinstance(value, float):
        yield from (math.nan, math.inf, -1.0, 1.0)
    elif type(value) is int:
        yield from (-1, 10**6)


def refusal_of(function, op, name, value):
    try:
        function(*(typical(op) | {name: value}).values())
    except RuntimeError as error:
        return str(error)
    return None


@every_operator
def test_changed_arguments_are_refused_if_the_native_operator_refuses_them(op):
    differing = []
    for name, value in typical(op).items():
        for index, changed in enumerate(changes_of(value)):
            native = refusal_of(getattr(torch.ops.tsugi, op), op, name, changed)
            ours = refusal_of(fallback.checked_reference(op), op, name, changed)
            named = re.compile(rf"{op}: .*\b{name}\b")
            if bool(native) != bool(ours) or (native and named.match(native) and not named.match(ours)):
                differing.append((name, index, native, ours))
    assert differing == []
