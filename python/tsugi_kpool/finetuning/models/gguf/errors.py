"""The refusal to convert a model."""


class UnsupportedError(Exception):
    """The model has a feature that the conversion does not know. The message names it."""
