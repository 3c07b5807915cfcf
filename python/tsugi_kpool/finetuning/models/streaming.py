"""Print a reply while it is generated. gpt-oss writes several messages, each with a header that names its channel."""

import re

from torch import Tensor
from transformers import PreTrainedTokenizerBase, TextStreamer

_HEADER_STARTS, _HEADER_END = ("<|start|>", "<|channel|>"), "<|message|>"
_RECIPIENT = re.compile(r"to=([\w.-]+)")


class ReplyStreamer(TextStreamer):
    """Prints each message as a paragraph. Of a header, it prints only the name of a tool that is called."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase):
        super().__init__(tokenizer, skip_prompt=True, skip_special_tokens=True)
        added = tokenizer.get_added_vocab()
        has_channels = all(token in added for token in (*_HEADER_STARTS, _HEADER_END))
        self._header_starts = [added[token] for token in _HEADER_STARTS if has_channels]
        self._header_end = added.get(_HEADER_END)
        self._header: list[int] = []
        #: The text of the last message, which is what later prompts have of the reply.
        self.answer = ""

    def put(self, value: Tensor) -> None:
        if self.next_tokens_are_prompt:
            super().put(value)
            return

        for token in value.view(-1, 1):
            if self._header and int(token) == self._header_end:
                self._begin_message()
            elif self._header or int(token) in self._header_starts:
                self._header.append(int(token))
            else:
                super().put(token)

    def on_finalized_text(self, text: str, stream_end: bool = False) -> None:
        text = text if self.answer else text.lstrip()
        self.answer += text
        print(text, end="", flush=True)

    def _begin_message(self) -> None:
        self.end()
        self.next_tokens_are_prompt = False
        if self.answer:
            print(end="\n\n")
        self.answer = ""

        if recipient := _RECIPIENT.search(str(self.tokenizer.decode(self._header))):
            self.on_finalized_text(f"{recipient[1]} ")
        self._header = []
