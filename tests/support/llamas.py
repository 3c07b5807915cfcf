"""The shapes of the Llama models that run on the stand-in GPU."""

from typing import Any

_LLAMA = dict(num_attention_heads=32, num_key_value_heads=8, vocab_size=128256, max_position_embeddings=2**17)
SHAPES: dict[str, dict[str, Any]] = {
    "Llama-3.2-1B": _LLAMA
    | dict(num_hidden_layers=16, hidden_size=2048, intermediate_size=8192, tie_word_embeddings=True),
    "Llama-3.1-8B": _LLAMA | dict(num_hidden_layers=32, hidden_size=4096, intermediate_size=14336),
    "tiny": _LLAMA | dict(num_hidden_layers=2, hidden_size=512, intermediate_size=2048, vocab_size=512),
    "0.9 GiB": _LLAMA | dict(num_hidden_layers=8, hidden_size=2048, intermediate_size=8192, vocab_size=512),
}
