"""Small byte-level tokenizers with chat templates, for tests of tokenization and training."""

from __future__ import annotations

import re

from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

TEMPLATE = (
    "{% for m in messages %}<{{ m.role }}>{{ m.content }}<end>{% endfor %}"
    "{% if add_generation_prompt %}<assistant>{% endif %}"
)
SPECIAL = ["<pad>", "<s>", "<end>", "<system>", "<user>", "<assistant>"]
VOCABULARY = len(SPECIAL) + 256


def byte_tokenizer(template: str | None = TEMPLATE) -> PreTrainedTokenizerFast:
    names = [*SPECIAL, *sorted(pre_tokenizers.ByteLevel.alphabet())]
    tokenizer = Tokenizer(models.BPE({name: i for i, name in enumerate(names)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(SPECIAL)
    return PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, bos_token="<s>", eos_token="<end>", chat_template=template
    )


MARKUP = re.compile(
    r"<\|[\w:]+\|?>|<[a-z_]+\|>|<｜[^｜<>]+｜>|\[/?[A-Z_]{3,}\]|</?(?:think|assistant)>|<(?:start|end)_of_\w+>"
)


def markup_tokenizer(template: str) -> PreTrainedTokenizerFast:
    """Return a tokenizer that has a real template's special tokens, and merges across the end of most prompts."""
    merges = [("Ċ", "Ċ"), ("Ċ", "Ġ"), ("Ġ", "A"), ("Ġ", "Ġ"), ("A", "1")]
    names = [*sorted(pre_tokenizers.ByteLevel.alphabet()), *map("".join, merges)]
    tokenizer = Tokenizer(models.BPE({name: i for i, name in enumerate(names)}, merges))
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    tokenizer.add_special_tokens(["<BOS>", "<EOS>", *MARKUP.findall(template)])
    return PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, bos_token="<BOS>", eos_token="<EOS>", chat_template=template
    )
