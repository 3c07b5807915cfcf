"""Build the tokenizer that llama.cpp runs for a file.

transformers' reader gives that of the original checkpoint, at best. It ignores a pre-tokenizer that it does not know,
and puts no space after SentencePiece's special tokens.
"""

import re

from gguf import TokenType
from tokenizers import AddedToken, Regex, Tokenizer, decoders, models, normalizers, pre_tokenizers, processors
from transformers import PreTrainedTokenizerFast
from transformers.tokenization_utils_base import generate_merges

from ..errors import UnsupportedError
from ..text.pre_tokenizers import byte_level_steps
from .corrections import has_gemma4_merges, implied_pre_tokenizer
from .file import GgufFile

_SPECIAL = {"bos_token": "bos", "eos_token": "eos", "unk_token": "unknown", "pad_token": "padding"}
#: The engines stop at these tokens, whatever the metadata says.
_ENDS = ("<|eot_id|>", "<|eom_id|>", "<|im_end|>", "<end_of_turn>", "<|end|>", "<|endoftext|>", "<|end_of_text|>")
_GEMMA4_ENDS = ("<turn|>", "<eos>", "<|tool_response>")
#: In gpt-oss, "<|end|>" also separates the reasoning from the answer.
_HARMONY_ENDS = ("<|return|>", "<|call|>", "<|endoftext|>")
_OWN_ENDS = {"gemma4": _GEMMA4_ENDS, "gpt-oss": _HARMONY_ENDS, "gptoss": _HARMONY_ENDS}
#: In a file with such a name, llama.cpp removes the whitespace after all added tokens but these.
_STRIPPING_NAME, _NOT_STRIPPING = re.compile("(?i)phi-?3"), ("<unk>", "<s>", "<|endoftext|>")


def read_tokenizer(file: GgufFile, size: int) -> PreTrainedTokenizerFast:
    """``size`` is the number of embeddings. Ollama's files of Gemma 3 have one token more."""
    tokens: list[str] = file.get("tokenizer.ggml.tokens", list)[:size]
    types: list[int] = file.get("tokenizer.ggml.token_type", list)[:size]
    vocabulary = {token: index for index, token in enumerate(tokens)}
    if not len(vocabulary) == len(types) == size:
        raise UnsupportedError(
            f"it has {len(vocabulary):,} distinct tokens and {len(types):,} types for {size:,} embeddings"
        )

    backend = _backend(file, vocabulary)
    added = _add_tokens(file, backend, dict(zip(tokens, types)))
    ids = {name: file.get(f"tokenizer.ggml.{key}_token_id", int, -1) for name, key in _SPECIAL.items()}
    named = {name: tokens[index] for name, index in ids.items() if 0 <= index < size and tokens[index] in added}

    adds_bos = _adds_bos(file, backend)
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
    ids += [added[token] for token in _ends(file) if token in added]
    return [index for index in dict.fromkeys(ids) if index in added.values()]


def _ends(file: GgufFile) -> tuple[str, ...]:
    return _OWN_ENDS.get(file.architecture, _ENDS)


def _adds_bos(file: GgufFile, backend: Tokenizer) -> bool:
    """Without the key, llama.cpp adds the token for Llama's and Mistral's vocabularies. For Gemma 4, it always does."""
    is_usual = file.get("tokenizer.ggml.model", str) == "llama" or backend.model.ignore_merges
    return file.get("tokenizer.ggml.add_bos_token", bool, is_usual) or has_gemma4_merges(file)


def _add_tokens(file: GgufFile, backend: Tokenizer, types: dict[str, int]) -> set[str]:
    """Add the tokens that are found in a text before it is split into words, and return them."""
    ends, controls = _ends(file), (TokenType.CONTROL, TokenType.UNKNOWN)
    special = [token for token, own in types.items() if own in controls or token in ends]
    whole = [token for token, own in types.items() if own == TokenType.USER_DEFINED and token not in ends]
    strips = file.architecture == "phi3" and _STRIPPING_NAME.search(file.get("general.name", str, "")) is not None

    def added(token: str, is_special: bool) -> AddedToken:
        return AddedToken(token, normalized=False, special=is_special, rstrip=strips and token not in _NOT_STRIPPING)

    backend.add_special_tokens([added(token, True) for token in special])
    backend.add_tokens([added(token, False) for token in whole])
    return {*special, *whole}


def _backend(file: GgufFile, vocabulary: dict[str, int]) -> Tokenizer:
    kind = file.get("tokenizer.ggml.model", str)
    if has_gemma4_merges(file):
        return _gemma4(file, vocabulary)
    if kind == "llama":
        return _sentencepiece(file, vocabulary)
    if kind == "gpt2":
        return _byte_level(file, vocabulary)
    raise UnsupportedError(f"the tokenizer {kind!r} is not supported")


def _sentencepiece(file: GgufFile, vocabulary: dict[str, int]) -> Tokenizer:
    scores = dict(zip(vocabulary, file.get("tokenizer.ggml.scores", list)))
    adds_space = file.get("tokenizer.ggml.add_space_prefix", bool, True)
    return _with_byte_fallback(vocabulary, generate_merges(vocabulary, scores), adds_space)


def _gemma4(file: GgufFile, vocabulary: dict[str, int]) -> Tokenizer:
    """It has SentencePiece's pieces, but joins them in the order of its merges, and never across a line's end."""
    backend = _with_byte_fallback(vocabulary, _merges(file, vocabulary), adds_space=False)
    backend.pre_tokenizer = pre_tokenizers.Split(Regex(r"\n+"), "isolated")
    return backend


def _with_byte_fallback(vocabulary: dict[str, int], merges: list[tuple[str, str]], adds_space: bool) -> Tokenizer:
    backend = Tokenizer(models.BPE(vocabulary, merges, byte_fallback=True))

    before: list[normalizers.Normalizer] = [normalizers.Replace(" ", "▁")]
    after = [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()]
    if adds_space:
        before.insert(0, normalizers.Prepend("▁"))
        after.append(decoders.Strip(" ", left=1))
    backend.normalizer, backend.decoder = normalizers.Sequence(before), decoders.Sequence(after)
    return backend


def _byte_level(file: GgufFile, vocabulary: dict[str, int]) -> Tokenizer:
    name = implied_pre_tokenizer(file) or file.get("tokenizer.ggml.pre", str, "default")
    pre_tokenizer, ignores_merges = byte_level_steps(name)
    backend = Tokenizer(models.BPE(vocabulary, _merges(file, vocabulary), ignore_merges=ignores_merges))
    backend.pre_tokenizer, backend.decoder = pre_tokenizer, decoders.ByteLevel()
    return backend


def _merges(file: GgufFile, vocabulary: dict[str, int]) -> list[tuple[str, str]]:
    pairs = (merge.partition(" ")[::2] for merge in file.get("tokenizer.ggml.merges", list))
    return [pair for pair in pairs if all(token in vocabulary for token in (*pair, "".join(pair)))]
