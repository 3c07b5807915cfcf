"""Rewrites of the output layer and the loss."""


def __getattr__(name: str) -> object:
    """Resolve the names of the former module ``backend.rewrites.head``."""
    from ....compat.moved import look_up

    return look_up(__name__, name)
