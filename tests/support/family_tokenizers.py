"""Tokenizers with the steps of each model family, on a small vocabulary that is trained here or on the real one."""

import base64
import functools
import json
import sys

from tokenizers import AddedToken, Regex, Tokenizer, decoders, models, normalizers, pre_tokenizers, processors, trainers
from transformers.models.qwen3_5.tokenization_qwen3_5 import PRETOKENIZE_REGEX
from transformers.tokenization_utils_base import generate_merges

from support.engines import BUILD

REAL = BUILD / "tokenizers"
TEXTS = [
    "What's the price (in $)? It IS 1234567.89, or 13% off: don't wait!!!",
    "a  b   c    d          e \n\n  indented\tand\r\nmore \n",
    "東京は晴れです。你好，世界！안녕하세요",
    "Thumbs 👍🏽 up, 🇪🇺 and 👨‍👩‍👧 ❤️",
    "Merci, ça va! HTTPServer getURL /usr/bin/\n//x they'LL Привет, мир می‌روم",
]
PATTERNS = {
    "respelled": r"'(?i:[sdmt]|ll|ve|re)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]"
    r"|\s+(?!\S)|\s",
    "cl100k": r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+"
    r"|\s+(?!\S)|\s+",
    "qwen": r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+"
    r"|\s+(?!\S)|\s+",
    "qwen3.5": PRETOKENIZE_REGEX,
    "tekken": r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+"
    r"|[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*"
    r"|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+",
    "o200k": r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+"
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)?"
    r"|[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*(?i:'s|'t|'re|'ve|'m|'ll|'d)?"
    r"|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+",
}


def _train(texts, size, pre_tokenizer, alphabet=()):
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizer
    trainer = trainers.BpeTrainer(vocab_size=size, initial_alphabet=list(alphabet), max_token_length=7)
    trainer.show_progress = False
    tokenizer.train_from_iterator(texts, trainer)
    stored = json.loads(tokenizer.to_str())["model"]
    return stored["vocab"], [*map(tuple, stored["merges"])]


@functools.cache
def _byte_vocabulary(real, texts):
    """The small one has merges across the ends of words, so that a wrong pre-tokenizer gives other tokens."""
    if real is None:
        whole = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
        return _train(texts or TEXTS, 480, whole, pre_tokenizers.ByteLevel.alphabet())

    if real.endswith(".json"):
        pieces = [entry["token_bytes"] for entry in json.loads((REAL / real).read_bytes())["vocab"][:130_072]]
    else:
        pieces = [line.split()[0] for line in (REAL / real).read_text().splitlines()]
    visible = [*range(33, 127), *range(161, 173), *range(174, 256)]
    letters = {byte: chr(256 + n) for n, byte in enumerate(sorted(set(range(256)).difference(visible)))}
    vocab = {base64.b64decode(piece).decode("latin-1").translate(letters): n for n, piece in enumerate(pieces)}
    return vocab, generate_merges(vocab)


def byte_level(pattern, real=None, ignore_merges=False, is_inverted=False, texts=()):
    """``pattern`` is a name of PATTERNS, or "gpt2" or "smollm". A small vocabulary learns ``texts``, or TEXTS."""
    tokenizer = Tokenizer(models.BPE(*_byte_vocabulary(real, texts), ignore_merges=ignore_merges))
    steps = [pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=pattern not in PATTERNS)]
    if pattern in PATTERNS:
        behavior = "removed" if is_inverted else "isolated"
        steps.insert(0, pre_tokenizers.Split(Regex(PATTERNS[pattern]), behavior, invert=is_inverted))
    elif pattern == "smollm":
        steps.insert(0, pre_tokenizers.Digits(individual_digits=True))
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.Sequence(steps), decoders.ByteLevel()
    return tokenizer


@functools.cache
def _pieces(real):
    if real is None:  # the CJK characters and the emoji fall back to bytes
        texts = [text.replace(" ", "▁") for text in (*TEXTS[:2], TEXTS[4], " Hi [INST] < Where is it? < And when?")]
        trained, _ = _train(texts, 220, None)
        words = [word for word in sorted(trained, key=trained.get) if not {"\n", "\r", "\t"} & set(word)]
        pieces = ["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256)), *words]
        scores = [-float(n) for n in range(len(pieces))]
    else:
        sys.path.append(str(REAL))
        try:
            import sentencepiece
        finally:
            sys.path.pop()
        model = sentencepiece.SentencePieceProcessor(str(REAL / real))
        pieces, scores = (list(map(get, range(len(model)))) for get in (model.id_to_piece, model.get_score))
    vocab = {piece: n for n, piece in enumerate(pieces)}
    return vocab, generate_merges(vocab, dict(zip(pieces, scores)))


def sentencepiece_style(prefix, real=None):
    """``prefix`` is where a space is added: "legacy", Metaspace's "first" or "always", or "gemma" for nowhere."""
    tokenizer = Tokenizer(models.BPE(*_pieces(real), unk_token="<unk>", fuse_unk=True, byte_fallback=True))
    tokenizer.decoder = decoders.Sequence([decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()])
    if prefix == "legacy":
        tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    elif prefix == "gemma":
        tokenizer.normalizer = normalizers.Replace(" ", "▁")
        tokenizer.pre_tokenizer = pre_tokenizers.Split(" ", "merged_with_previous")
        runs = [token for token in tokenizer.get_vocab() if set(token) == {"▁"} and len(token) > 1]
        tokenizer.add_tokens([AddedToken(token, normalized=False) for token in [*sorted(runs), "\n", "\n\n"]])
    else:
        tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme=prefix, split=False)
    tokenizer.add_special_tokens(["<unk>", "<s>", "</s>"])
    return tokenizer


def start_with(tokenizer, bos):
    tokenizer.post_processor = processors.TemplateProcessing(
        f"{bos} $A", special_tokens=[(bos, tokenizer.token_to_id(bos))]
    )
