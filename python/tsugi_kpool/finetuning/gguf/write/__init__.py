"""Convert a merged model to GGUF, the file format of llama.cpp and Ollama.

The conversion accepts only what it knows to give the same model as transformers, and raises ``UnsupportedError`` for
everything else. llama.cpp's ``gguf`` package is imported only by ``convert``, so that merging works without it.
"""

import importlib.util
from typing import TYPE_CHECKING

from ..errors import UnsupportedError
from ..families import decoder_of
from ..read.location import GGUF_FILE
from .inputs import Checkpoint, Source

if TYPE_CHECKING:
    from .writer import GgufModel

__all__ = ["GGUF_FILE", "UnsupportedError", "check_family", "convert"]


def check_family(source: Source) -> None:
    """Make the checks that need only the config."""
    decoder_of(source.config, source.trust_remote_code)


def convert(source: Source, checkpoint: Checkpoint, is_quantized: bool) -> "GgufModel":
    """Check that a model can be converted, without reading its weights, and return what writes it."""
    if importlib.util.find_spec("gguf") is None:
        raise UnsupportedError("the gguf package is not installed (pip install gguf)")
    from .writer import GgufModel

    return GgufModel(source, checkpoint, is_quantized)
