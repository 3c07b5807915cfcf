"""The refusal to read or to write a model in GGUF."""


class UnsupportedError(Exception):
    """The model has an unknown feature, or its file is missing or damaged. The message names the cause."""
