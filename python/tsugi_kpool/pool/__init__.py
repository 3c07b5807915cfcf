"""K-of-N pools: the PEFT method, routing, gradient buffers with their HOLD and FIRE triggers, and export."""

from typing import Any

from . import tuner as tuner  # registers KPOOL with PEFT, whichever module of this package is imported first


def __getattr__(name: str) -> Any:
    from ..compat.moved import look_up

    return look_up(__name__, name)
