"""The report that ``use_backend`` returns."""


def __getattr__(name: str) -> object:
    """Resolve the names of the former module ``backend.report``."""
    from ...compat.moved import look_up

    return look_up(__name__, name)
