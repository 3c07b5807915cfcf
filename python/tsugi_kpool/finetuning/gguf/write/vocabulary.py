"""Translate a tokenizer to GGUF's metadata.

The source is the tokenizer that transformers has built, because training used that one. It can differ from the
checkpoint's own ``tokenizer.json`` and ``tokenizer.model``.
"""

import json
import re

from gguf import TokenType
from transformers import PreTrainedTokenizerBase

from ....data.tokens.encoder import any_of
from ..errors import UnsupportedError
from ..text.pre_tokenizers import SENTENCEPIECE, as_in_llama_cpp, pre_tokenizer_name
from ..text.prompts import SAMPLES, adds_bos, render

#: llama.cpp strips the whitespace after special tokens only in a model with this name, which must have these tokens.
#: It keeps the whitespace after all but the last of them.
_STRIPPING_NAME, _STRIPPING_NEEDS = "Phi-3", ("<unk>", "<s>", "<|endoftext|>", "</s>")
#: Gemma 4's special tokens around reasoning and tool calls, which a server must find in the generated text.
_VISIBLE = re.compile(r'<\|(channel|tool_call|tool_response)>|<(channel|tool_call|tool_response)\|>|<\|"\|>')
_TEXT = "Hello, world. It is 12:30."


class Vocabulary:
    """A tokenizer as llama.cpp runs it, for an embedding with ``size`` rows."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase, size: int):
        if not hasattr(tokenizer, "backend_tokenizer"):
            raise UnsupportedError(f"the tokenizer class {type(tokenizer).__name__} is not supported")
        self._tokenizer = tokenizer
        stored = json.loads(tokenizer.backend_tokenizer.to_str())
        self.pre_tokenizer = pre_tokenizer_name(stored["normalizer"], stored["pre_tokenizer"], stored["model"])
        self.is_sentencepiece = self.pre_tokenizer == SENTENCEPIECE
        self._splitter = as_in_llama_cpp(self.pre_tokenizer, tokenizer.backend_tokenizer.pre_tokenizer)
        self.merges: list[tuple[str, str]] = [(left, right) for left, right in stored["model"]["merges"]]

        self._added = {token["content"]: token for token in stored["added_tokens"] if token["id"] < size}
        by_id = {index: token for token, index in stored["model"]["vocab"].items()}
        by_id |= {token["id"]: content for content, token in self._added.items()}
        self.tokens: list[str] = [by_id.get(index, f"[PAD{index}]") for index in range(size)]
        self._ids = {token: index for index, token in enumerate(self.tokens)}
        if len(self._ids) < size:
            raise UnsupportedError("the tokenizer gives two IDs to one token")
        self._made = {left + right for left, right in self.merges}
        self.types = [self._type_of(by_id[index]) if index in by_id else TokenType.UNUSED for index in range(size)]

        #: What the user should know.
        self.warnings: list[str] = []
        if self.is_sentencepiece:
            self._check_sentencepiece()
        strips = any(token["rstrip"] and token["special"] for token in self._added.values())
        self._strips = strips and all(token in self._ids for token in _STRIPPING_NEEDS)
        #: Whether llama.cpp puts a space before the text and after each special token, and what must precede a prompt.
        self.adds_spaces, self.prompt_prefix = self._choose_spaces()

    @property
    def scores(self) -> list[float]:
        """For SentencePiece, which first joins the two pieces that give the token with the highest score."""
        ranks: dict[str, int] = {}
        for rank, (left, right) in enumerate(self.merges):
            ranks.setdefault(left + right, rank)
        return [-float(ranks.get(token, len(self.merges))) for token in self.tokens]

    def model_name(self, name: str) -> str:
        """Return the closest name with which llama.cpp tokenizes correctly. It has rules for some parts of a name."""
        if self._strips:
            return f"{name} ({_STRIPPING_NAME})"
        return re.sub(r"(?i)(?<=phi)-?(?=3)|(?<=modern)-(?=bert)", " ", name)

    def has_same_tokens(self, question: str) -> bool:
        """Return whether llama.cpp tokenizes the prompt for this question as transformers does."""
        prompt = render(self._tokenizer, [question])
        return not prompt or self._encode(self.prompt_prefix + prompt, self.adds_spaces) == self._expected(prompt)

    def _type_of(self, token: str) -> TokenType:
        if self.is_sentencepiece and token == self._tokenizer.unk_token:
            return TokenType.UNKNOWN
        if self.is_sentencepiece and re.fullmatch("<0x[0-9A-F]{2}>", token):
            return TokenType.BYTE
        if token not in self._added:
            return TokenType.NORMAL
        if self._added[token]["special"] and not _VISIBLE.fullmatch(token):
            return TokenType.CONTROL
        # Gemma lists its runs of spaces as added tokens, but only the merges can turn spaces into them.
        is_spaces = self.is_sentencepiece and "▁" in token and token in self._made
        return TokenType.NORMAL if is_spaces else TokenType.USER_DEFINED

    def _check_sentencepiece(self) -> None:
        for byte in range(256):
            if f"<0x{byte:02X}>" not in self._ids and not (byte < 128 and chr(byte) in self._ids):
                raise UnsupportedError(f"the tokenizer has no token for the byte {byte}")

        merges = set(self.merges)
        normal = {token for token, kind in zip(self.tokens, self.types) if kind == TokenType.NORMAL}
        splits = ((token[:end], token[end:]) for token in normal for end in range(1, len(token)))
        if any(left in normal and right in normal and (left, right) not in merges for left, right in splits):
            self.warnings.append(
                "SentencePiece did not make this tokenizer's merges, so llama.cpp may split some words differently"
            )

    def _choose_spaces(self) -> tuple[bool, str]:
        """Return the settings with which llama.cpp gives the trained prompts their tokens.

        transformers may put a space only before the first word of a text, for which llama.cpp has no setting.
        """
        tokenizer = self._tokenizer
        rendered = (render(tokenizer, turns, system) for turns in SAMPLES for system in (None, "Be brief."))
        prompts = list(filter(None, rendered))
        choices = [(True, ""), (False, ""), (False, " ")] if self.is_sentencepiece else [(False, "")]

        def errors(choice: tuple[bool, str]) -> tuple[int, bool]:
            has_spaces, prefix = choice
            wrong = sum(self._encode(prefix + text, has_spaces) != self._expected(text) for text in prompts)
            return wrong, self._encode(_TEXT, has_spaces) != self._expected(_TEXT)

        best = min(choices, key=errors)
        if errors(best)[0]:
            self.warnings.append(
                "llama.cpp and this tokenizer differ in the spaces beside special tokens, which may change answers"
            )
        return best

    def _expected(self, text: str) -> list[int]:
        return self._tokenizer.encode(text, add_special_tokens=False)

    def _encode(self, text: str, adds_spaces: bool) -> list[int]:
        """Return the tokens that llama.cpp gives."""
        backend = self._tokenizer.backend_tokenizer
        whole = [token for token in self._added if token in text and self.types[self._ids[token]] != TokenType.NORMAL]

        ids, strips = [], False
        for part in re.split(f"({any_of(whole).pattern})", text):
            if part in whole:
                ids.append(self._ids[part])
                strips = self._strips and part not in _STRIPPING_NEEDS[:-1]
            elif part := part.lstrip() if strips else part:
                if self.is_sentencepiece:
                    words = [(" " * adds_spaces + part).replace(" ", "▁")]
                else:
                    words = [word for word, _ in self._splitter.pre_tokenize_str(part)]
                ids += [token.id for word in words for token in backend.model.tokenize(word)]
        return ids

    @property
    def adds_bos(self) -> bool:
        """Whether llama.cpp must add the BOS token. Training adds none to a prompt, so the template decides."""
        prompt = render(self._tokenizer, SAMPLES[0])
        return adds_bos(self._tokenizer) and (not prompt or prompt.startswith(self._tokenizer.bos_token))
