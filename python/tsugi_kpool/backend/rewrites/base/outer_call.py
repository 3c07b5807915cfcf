"""The call that the user's program makes of a transformers model, which may run several backbones."""

import threading
from collections.abc import Callable
from typing import TypeVar

import torch
from torch import nn

from ...core.calls import DecoderCalls
from ...core.refusal import Refusal
from ...frozen import precision
from ...frozen.quantized import int8_setting

T = TypeVar("T")
#: A backbone that has run, and why packing has failed there, if it has.
_Part = tuple[DecoderCalls, Refusal | None]


class _Current(threading.local):
    parts: list[_Part] | None = None
    forward: precision.Forward | None = None


_current = _Current()


def run_outer_call(model: nn.Module, call: Callable[[], T]) -> T:
    """Call a model. Unless this is part of another's call, follow its precision, and warn if nothing was packed."""
    if _current.parts is not None or not torch.is_grad_enabled():
        return call()

    parts: list[_Part] = []
    _current.parts, _current.forward = parts, None
    try:
        output = call()
    finally:
        _current.parts = None
    if not parts:
        return output

    calls, failure = parts[0]
    precision.follow(model, output, int8_setting(calls), _current.forward, calls.precisions)
    if calls.options.packing and failure and all(each for _, each in parts):
        calls.warn_of_option("packing=True", failure, has_applied=any(each.has_packed for each, _ in parts))
    return output


def note_backbone(calls: DecoderCalls, failure: Refusal | None = None) -> None:
    if _current.parts is not None:
        _current.parts.append((calls, failure))


def note_forward(verdict: precision.Forward) -> None:
    _current.forward = verdict
