"""Matmuls with frozen weights: dense, quantized, and in the output layer."""


def __getattr__(name: str) -> object:
    """Resolve the names of the former module ``backend.frozen``."""
    from ...compat.moved import look_up

    return look_up(__name__, name)
