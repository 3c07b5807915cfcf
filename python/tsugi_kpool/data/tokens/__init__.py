"""From an example to its tokens: chat templates, trained spans and their store."""


def __getattr__(name: str) -> object:
    """Resolve the names of the former module ``data.tokens``."""
    from ...compat.moved import look_up

    return look_up(__name__, name)
