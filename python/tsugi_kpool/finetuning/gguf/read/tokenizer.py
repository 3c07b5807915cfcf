"""Build the tokenizer that llama.cpp runs for a file.

transformers' reader gives that of the original checkpoint, at best. It ignores a pre-tokenizer that it does not know,
and puts no space after SentencePiece's special tokens.
"""

from gguf import TokenType
from tokenizers import AddedToken, Tokenizer, decoders, models, normalizers, processors
from transformers import PreTrainedTokenizerFast
from transformers.tokenization_utils_base import generate_merges

from ..errors import UnsupportedError
from ..text.pre_tokenizers import byte_level_steps
from .file import GgufFile

_SPECIAL = {"bos_token": "bos", "eos_token": "eos", "unk_token": "unknown", "pad_token": "padding"}
#: The engines stop at these tokens, whatever the metadata says.
_ENDS = ("<|eot_id|>", "<|eom_id|>", "<|im_end|>", "<end_of_turn>", "<|end|>", "<|endoftext|>", "<|end_of_text|>")


def read_tokenizer(file: GgufFile, size: int) -> PreTrainedTokenizerFast:
    """``size`` is the number of embeddings. Ollama's files of Gemma 3 have one token more."""
    tokens: list[str] = file.get("tokenizer.ggml.tokens", list)[:size]
    types: list[int] = file.get("tokenizer.ggml.token_type", list)[:size]
    vocabulary = {token: index for index, token in enumerate(tokens)}
    if not len(vocabulary) == len(types) == size:
        raise UnsupportedError(
            f"it has {len(vocabulary):,} distinct tokens and {len(types):,} types for {size:,} embeddings"
        )

    kind = file.get("tokenizer.ggml.model", str)
    if kind not in ("llama", "gpt2"):
        raise UnsupportedError(f"the tokenizer {kind!r} is not supported")
    backend = _sentencepiece(file, vocabulary) if kind == "llama" else _byte_level(file, vocabulary)

    special = [
        token for token, own in zip(tokens, types) if own in (TokenType.CONTROL, TokenType.UNKNOWN) or token in _ENDS
    ]
    whole = [token for token, own in zip(tokens, types) if own == TokenType.USER_DEFINED and token not in _ENDS]
    backend.add_special_tokens([AddedToken(token, normalized=False, special=True) for token in special])
    backend.add_tokens([AddedToken(token, normalized=False) for token in whole])

    ids = {name: file.get(f"tokenizer.ggml.{key}_token_id", int, -1) for name, key in _SPECIAL.items()}
    named = {
        name: tokens[index] for name, index in ids.items() if 0 <= index < size and tokens[index] in special + whole
    }
    # Without this key, llama.cpp adds the token for the vocabularies of Llama and Mistral.
    adds_bos = file.get("tokenizer.ggml.add_bos_token", bool, kind == "llama" or backend.model.ignore_merges)
    for name in ("eos_token", "bos_token")[: 1 + adds_bos]:
        if name not in named:
            raise UnsupportedError(f"its tokenizer.ggml.{name}_id is {ids[name]}, expected the ID of a special token")
    if file.get("tokenizer.ggml.add_eos_token", bool, False):
        raise UnsupportedError("its tokenizer.ggml.add_eos_token is true, so every prompt would end the text")

    if adds_bos:
        bos = named["bos_token"]
        backend.post_processor = processors.TemplateProcessing([bos, "$A"], special_tokens=[(bos, vocabulary[bos])])
    return PreTrainedTokenizerFast(tokenizer_object=backend, **named)


def stop_ids(file: GgufFile, tokenizer: PreTrainedTokenizerFast) -> list[int]:
    added = tokenizer.get_added_vocab()
    ids = [file.get(f"tokenizer.ggml.{name}_token_id", int, -1) for name in ("eos", "eot", "eom")]
    ids += file.get("tokenizer.ggml.eos_token_ids", list, [])
    ids += [added[token] for token in _ENDS if token in added]
    return [index for index in dict.fromkeys(ids) if index in added.values()]


def _sentencepiece(file: GgufFile, vocabulary: dict[str, int]) -> Tokenizer:
    scores = dict(zip(vocabulary, file.get("tokenizer.ggml.scores", list)))
    backend = Tokenizer(models.BPE(vocabulary, generate_merges(vocabulary, scores), byte_fallback=True))

    before: list[normalizers.Normalizer] = [normalizers.Replace(" ", "▁")]
    after = [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()]
    if file.get("tokenizer.ggml.add_space_prefix", bool, True):
        before.insert(0, normalizers.Prepend("▁"))
        after.append(decoders.Strip(" ", left=1))
    backend.normalizer, backend.decoder = normalizers.Sequence(before), decoders.Sequence(after)
    return backend


def _byte_level(file: GgufFile, vocabulary: dict[str, int]) -> Tokenizer:
    pre_tokenizer, ignores_merges = byte_level_steps(file.get("tokenizer.ggml.pre", str, "default"))
    pairs = (merge.partition(" ")[::2] for merge in file.get("tokenizer.ggml.merges", list))
    merges = [pair for pair in pairs if all(token in vocabulary for token in (*pair, "".join(pair)))]

    backend = Tokenizer(models.BPE(vocabulary, merges, ignore_merges=ignores_merges))
    backend.pre_tokenizer, backend.decoder = pre_tokenizer, decoders.ByteLevel()
    return backend
