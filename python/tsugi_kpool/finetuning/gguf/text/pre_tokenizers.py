"""Recognize how a tokenizer prepares text for byte-pair encoding (BPE), from the steps in its ``tokenizer.json``."""

import json
from collections.abc import Iterator, Mapping

from tokenizers import Regex
from tokenizers.pre_tokenizers import ByteLevel, Digits, PreTokenizer, Sequence, Split

from ..errors import UnsupportedError

#: The name for SentencePiece's BPE, which runs on the whole text, with "▁" for each space.
SENTENCEPIECE = "default"

_CONTRACTION = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)"
_WORD = r"[^\r\n\p{L}\p{N}]?\p{L}+"
_UPPER, _LOWER = r"[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]", r"[\p{Ll}\p{Lm}\p{Lo}\p{M}]"
_CASED_WORDS = (rf"[^\r\n\p{{L}}\p{{N}}]?{_UPPER}*{_LOWER}+", rf"[^\r\n\p{{L}}\p{{N}}]?{_UPPER}+{_LOWER}*")
_SPACES = (r"\s*[\r\n]+", r"\s+(?!\S)", r"\s+")
_SYMBOLS, _PATHS = r" ?[^\s\p{L}\p{N}]+[\r\n]*", r" ?[^\s\p{L}\p{N}]+[\r\n/]*"

CL100K = "|".join([_CONTRACTION, _WORD, r"\p{N}{1,3}", _SYMBOLS, *_SPACES])
QWEN = "|".join([_CONTRACTION, _WORD, r"\p{N}", _SYMBOLS, *_SPACES])
QWEN_WITH_MARKS = QWEN.replace(r"\p{L}+", r"[\p{L}\p{M}]+").replace(r"\s\p{L}", r"\s\p{L}\p{M}")
TEKKEN = "|".join([*_CASED_WORDS, r"\p{N}", _PATHS, *_SPACES])
O200K = "|".join([*(f"{word}{_CONTRACTION}?" for word in _CASED_WORDS), r"\p{N}{1,3}", _PATHS, *_SPACES])

#: llama.cpp's names. With ``ignore_merges``, a word that is in the vocabulary becomes one token.
_NAMES = {
    ("words", "bytes"): "gpt-2",
    ("digits", "words", "bytes"): "smollm",
    (CL100K, "bytes", "ignore_merges"): "llama-bpe",
    (CL100K, "bytes"): "dbrx",
    (QWEN, "bytes"): "qwen2",
    ("NFC", QWEN, "bytes"): "qwen2",  # llama.cpp does not normalize, and most text is NFC already
    (QWEN_WITH_MARKS, "bytes"): "qwen35",
    ("NFC", QWEN_WITH_MARKS, "bytes"): "qwen35",
    (TEKKEN, "bytes", "ignore_merges"): "tekken",
    (O200K, "bytes"): "gpt-4o",
    ("spaces", "byte_fallback"): SENTENCEPIECE,
    ("prefix", "spaces", "byte_fallback"): SENTENCEPIECE,
}
_GPT2_WORDS = r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)"
#: DeepSeek's words have the letters that have a case, except those of these ranges.
_OTHER_LETTERS = (
    r"\x{560}-\x{588}\x{10c7}-\x{10ff}\x{1c80}-\x{1c8f}\x{2d00}-\x{2d2f}\x{a790}-\x{ab6f}\x{10500}-\x{10c7f}"
    r"\x{10d00}-\x{10dff}\x{16e40}-\x{1dfff}"
)
_CASED = rf"\s?[\p{{Lu}}\p{{Ll}}\p{{Lt}}&&[^{_OTHER_LETTERS}]]+"
_PUNCTUATION = r"\s?[!-/:-~\x{ff01}-\x{ff0f}\x{ff1a}-\x{ff5e}\x{2018}-\x{201f}\x{3000}-\x{3002}]+"
_DEEPSEEK_SCRIPTS = r"[\x{800}-\x{9fa5}\x{ac00}-\x{d7ff}]+"
#: Pre-tokenizers that are only read. Without a name, as when Ollama has converted SmolLM2, llama.cpp runs "default".
_ONLY_READ = {
    "default": (r"[\p{P}$+<=>^~|]+", _GPT2_WORDS, r"\p{N}+", "[0-9]{3}", "bytes"),
    "falcon": (r"[\p{P}$+<=>^~|`]+", _GPT2_WORDS, "[0-9]{3}", "bytes"),
    "deepseek-coder": (r"[\r\n]", r"\s?\p{L}+", r"\s?\p{P}+", _DEEPSEEK_SCRIPTS, r"\p{N}", "bytes"),
    "deepseek-llm": (r"[\r\n]", _CASED, _PUNCTUATION, r"\s+\z", _DEEPSEEK_SCRIPTS, r"\p{N}+", "bytes"),
}
#: Other names that llama.cpp treats alike.
_ALIASES = {
    **dict.fromkeys(("llama3", "llama-v3", "falcon3", "pixtral", "lfm2", "midm-2.0"), "llama-bpe"),
    **dict.fromkeys(("starcoder", "refact", "command-r", "codeshell", "exaone", "minerva-7b"), "smollm"),
    **dict.fromkeys(("mpt", "olmo", "phi-2", "mellum", "trillion", "granite-docling"), "gpt-2"),
    **dict.fromkeys(("deepseek-r1-qwen", "stablelm2", "megrez"), "qwen2"),
    "smaug-bpe": "dbrx",
}
#: For each step that is known, the fields that it must have, and what it does.
_STEPS: list[tuple[dict[str, object], tuple[str, ...]]] = [
    ({"type": "NFC"}, ("NFC",)),
    ({"type": "Prepend", "prepend": "▁"}, ("prefix",)),
    ({"type": "Replace", "pattern": {"String": " "}, "content": "▁"}, ("spaces",)),
    ({"type": "Metaspace", "replacement": "▁", "split": False}, ("spaces",)),
    ({"type": "Digits", "individual_digits": True}, ("digits",)),
    ({"type": "ByteLevel", "add_prefix_space": False, "use_regex": True}, ("words", "bytes")),
    ({"type": "ByteLevel", "add_prefix_space": False, "use_regex": False}, ("bytes",)),
]
Step = Mapping[str, object]


def pre_tokenizer_name(normalizer: Step | None, pre_tokenizer: Step | None, model: Step) -> str:
    """Return llama.cpp's name for these parts of a ``tokenizer.json``."""
    if model["type"] != "BPE" or any(map(model.get, ("continuing_subword_prefix", "end_of_word_suffix"))):
        raise UnsupportedError(f"the tokenizer's {model['type']} model is not supported")

    actions: list[str] = []
    for step in (*_flatten(normalizer), *_flatten(pre_tokenizer)):
        is_idle = "spaces" in actions and step["type"] == "Split" and step["pattern"] == {"String": " "}  # as in Gemma
        if not is_idle:
            actions += _actions_of(step)
    actions += ["ignore_merges"] if model.get("ignore_merges") else []
    actions += ["byte_fallback"] if model.get("byte_fallback") and "bytes" not in actions else []

    if tuple(actions) not in _NAMES:
        raise UnsupportedError(f"llama.cpp has no pre-tokenizer with the steps {', '.join(actions) or 'none'}")
    return _NAMES[tuple(actions)]


def byte_level_steps(name: str) -> tuple[PreTokenizer, bool]:
    """Return the pre-tokenizer that llama.cpp runs for this name, and whether it has ``ignore_merges``."""
    known = (actions for actions, own in _NAMES.items() if own == _ALIASES.get(name, name) and "bytes" in actions)
    actions = _ONLY_READ.get(name) or next(known, None)
    if actions is None:
        raise UnsupportedError(f"its pre-tokenizer {name!r} is not supported. Pass its original checkpoint")

    splits = [action for action in actions[: actions.index("bytes")] if action != "words"]
    steps = [Digits(individual_digits=True) if each == "digits" else Split(Regex(each), "isolated") for each in splits]
    original = Sequence([*steps, ByteLevel(add_prefix_space=False, use_regex="words" in actions)])
    return as_in_llama_cpp(name, original), "ignore_merges" in actions


def as_in_llama_cpp(name: str, original: PreTokenizer) -> PreTokenizer:
    """Return the pre-tokenizer that llama.cpp runs for this name.

    llama.cpp approximates the patterns that depend on letter case: a letter outside ASCII has both cases, and a
    combining mark is no letter.
    """
    pattern = {"tekken": TEKKEN, "gpt-4o": O200K}.get(name)
    if pattern is None:
        return original

    pattern = pattern.replace(_UPPER, r"[^\P{L}a-z]").replace(_LOWER, r"[^\P{L}A-Z]")
    return Sequence([Split(Regex(pattern), "isolated"), ByteLevel(add_prefix_space=False, use_regex=False)])


def _flatten(step: Step | None) -> Iterator[Step]:
    parts = step and step.get("normalizers", step.get("pretokenizers"))
    if isinstance(parts, list):
        for part in parts:
            yield from _flatten(part)
    elif step:
        yield step


def _actions_of(step: Step) -> tuple[str, ...]:
    for fields, actions in _STEPS:
        if all(step.get(name) == value for name, value in fields.items()):
            return actions

    # The known patterns match every character, so keeping only the matches is the same as isolating them.
    pattern = step.get("pattern")
    keeps_matches = (step.get("behavior"), step.get("invert")) in (("Isolated", False), ("Removed", True))
    if step["type"] == "Split" and keeps_matches and isinstance(pattern, dict) and "Regex" in pattern:
        return (_usual_spelling(pattern["Regex"]),)
    raise UnsupportedError(f"the tokenizer's step {json.dumps(step, ensure_ascii=False)} is not supported")


def _usual_spelling(pattern: str) -> str:
    """Rewrite the parts that tiktoken's later patterns spell differently, but that match the same."""
    pattern = pattern.replace("\r", r"\r").replace("\n", r"\n")
    pattern = pattern.replace("'(?i:[sdmt]|ll|ve|re)|", f"{_CONTRACTION}|")
    pattern = pattern.replace(r"|\s*[\r\n]|", r"|\s*[\r\n]+|")
    return f"{pattern}+" if pattern.endswith(r"|\s+(?!\S)|\s") else pattern
