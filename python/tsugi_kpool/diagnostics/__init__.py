"""The metrics that a handle writes to files and reports to experiment trackers."""


def __getattr__(name: str) -> object:
    from ..compat.moved import look_up

    return look_up(__name__, name)
