"""Convert and check the values of options. Each reader takes a string, and is an argparse ``type``."""

import argparse
import io
import math
import re
from collections.abc import Callable
from typing import Any

# Repeated here because the modules that use them import torch.
DTYPES = ("float32", "bfloat16", "float16")
FIELDS = (
    "messages",
    "question",
    "answer",
    "context",
    "system",
    "history",
    "tools",
    "reasoning",
    "text",
    "text_pair",
    "label",
)
_DIALOGUE_FIELDS = ("speaker", "time", "thread")


def read_number(expected: str, allowed: Callable[[float], bool], kind: type = float) -> Callable[[str], Any]:
    """Return an argparse ``type`` that accepts the finite numbers for which ``allowed`` is true."""

    def read(text: str) -> Any:
        try:
            value = kind(text)
            valid = math.isfinite(value) and allowed(value)
        except (ValueError, OverflowError):  # isfinite overflows on huge integers
            valid = False
        if not valid:
            raise argparse.ArgumentTypeError(f"{text} is not a {expected}")
        return value

    return read


positive = read_number("whole number of at least 1 and below 2^31", lambda value: 1 <= value < 2**31, int)
whole = read_number("whole number from 0 to 2^64 - 1", lambda value: 0 <= value < 2**64, int)
port = read_number("port from 0 to 65535 (0 picks a free port)", lambda value: 0 <= value < 2**16, int)
amount = read_number("number above 0", lambda value: value > 0)
from_zero = read_number("number of at least 0", lambda value: value >= 0)
weight = read_number("number other than 0", lambda value: value != 0)
factor = read_number("number of at least 1", lambda value: value >= 1)
share = read_number("number from 0 to 1", lambda value: 0 <= value <= 1)
fraction = read_number("number in [0, 1)", lambda value: 0 <= value < 1)
seed = read_number("whole number from 0 to 2^32 - 1", lambda value: 0 <= value < 2**32, int)
run_format = read_number("format from 1 to 7", lambda value: 1 <= value <= 7, int)
length = read_number("whole number of at least 2", lambda value: 2 <= value < 2**31, int)


def column_names(text: str) -> dict[str, str]:
    """Read ``FIELD=NAME,...``. A format string may contain commas, and a repeated field gets all of its columns."""
    found: dict[str, str] = {}
    fields = FIELDS if "{" in text else (*FIELDS, *_DIALOGUE_FIELDS)
    for pair in re.split(rf",(?=\s*(?:{'|'.join(fields)})\s*=)", text):
        field, _, name = (part.strip() for part in pair.partition("="))
        if field not in fields or not name or ("," in name and "{" not in name):
            raise argparse.ArgumentTypeError(f"{text} is not FIELD=NAME,... with fields among {', '.join(fields)}")
        if field in found:
            name = "\\n".join(each if "{" in each else f"{{{each}}}" for each in (found[field], name))
        found[field] = name
    return found


def encoding(name: str) -> str:
    try:
        io.TextIOWrapper(io.BytesIO(), name)
    except LookupError:
        raise argparse.ArgumentTypeError(f"{name} is not a text encoding, such as cp1252 or shift-jis") from None
    return name
