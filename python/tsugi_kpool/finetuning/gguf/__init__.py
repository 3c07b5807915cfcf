"""Models in GGUF, the file format of llama.cpp and Ollama: their families, their text, the reader and the writers.

Importing this package needs neither torch nor llama.cpp's ``gguf`` package.
"""


def __getattr__(name: str) -> object:
    """Forward the names that this package had when it held only the writer."""
    from ...compat.moved import look_up

    return look_up(__name__, name)
