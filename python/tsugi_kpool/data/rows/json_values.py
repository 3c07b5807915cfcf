"""Decode JSON without losing the spelling of a number, or the values of a repeated key."""

import json
from typing import Any


class RepeatedKeys(dict):
    """An object in which a key occurs twice. ``pairs`` has all of its values."""

    pairs: list[tuple[str, Any]]


class Number(str):
    """A number in its own spelling, so that the answer 1.50 is the same as in a table."""

    __slots__ = ()


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    result = dict(pairs)
    if len(result) < len(pairs):
        result = RepeatedKeys(result)
        result.pairs = pairs
    return result


DECODER = json.JSONDecoder(object_pairs_hook=_object, parse_int=Number, parse_float=Number)
