"""``tsugi-kpool chat``: answer one message, or hold a conversation on a terminal."""

import argparse
import contextlib
import sys
from collections.abc import Iterator
from typing import Any

from ..data.tokens.templates import ChatTemplate
from ..finetuning.console import Console
from .common import CommandError, first_line
from .finetuning import config_from, explained


@explained
def main(options: argparse.Namespace) -> int:
    config, console = config_from(options), Console(file=sys.stderr)
    is_interactive = options.message is None and sys.stdin.isatty()
    message = "" if is_interactive else sys.stdin.read().strip() if options.message in (None, "-") else options.message
    if not (is_interactive or message.strip()):
        raise CommandError("the message is empty. Pass one as an argument, or on standard input")
    if options.continues and options.system is not None:
        raise CommandError(f"--system is {options.system!r}, but a text that --continue continues has no system prompt")
    with console.capturing():
        from ..finetuning.models.model import fast_matmuls, find_device, load_base, load_for_inference
        from ..finetuning.models.source import open_for_inference
        from ..finetuning.tasks import writes_text

        source = open_for_inference(config)
        if not writes_text(source):
            raise CommandError(f"{config.model} is an encoder, which gives labels. Use `tsugi-kpool predict`")
        model, description = load_for_inference(load_base(source, config, find_device(config)), source, config)
        source.add_stops(source.stops)
        conversation = Conversation(model, source, options, console)
        if is_interactive:
            console.say("model", description)
            console.say("keys", "Ctrl-C stops an answer, /new forgets the conversation, /exit quits")
        with fast_matmuls():
            for text in _typed() if is_interactive else [message]:
                if is_interactive and text == "/new":
                    conversation.turns.clear()
                    continue
                with contextlib.suppress(*[KeyboardInterrupt] * is_interactive):
                    try:
                        conversation.answer(text)
                    finally:
                        print(flush=True)
    return 0


def _typed() -> Iterator[str]:
    with contextlib.suppress(ImportError):
        import readline  # noqa: F401  gives input() line editing and a history
    with contextlib.suppress(EOFError):
        while (text := input("\n> ").strip()) not in ("/exit", "/quit", "/bye"):
            yield from filter(None, [text])
    print()


class Conversation:
    def __init__(self, model: Any, source: Any, options: argparse.Namespace, console: Console):
        from ..finetuning.models.generation import PromptCache

        self._cache = PromptCache()
        self._model, self._source, self._options, self._console = model, source, options, console
        self._template, settings = ChatTemplate(source.tokenizer, console.warn), source.chat_settings()
        system = settings.get("system") if options.system is None else options.system
        self._system = [{"role": "system", "content": system}] if system else []
        self._variables = source.thinking_variables
        self._tools = {"tools": settings["tools"]} if settings.get("tools") else {}
        self.turns: list[dict[str, str]] = []

    def answer(self, text: str) -> None:
        """Print the answer as it is generated, and add both to the conversation."""
        from ..finetuning.models.generation import generate
        from ..finetuning.models.streaming import ReplyStreamer

        source, options, question = self._source, self._options, {"role": "user", "content": text}
        stops = list({*source.stop_ids, source.tokenizer.eos_token_id} - {None})
        room = source.context - min(options.max_new_tokens, source.context // 4)
        while len(prompt := self._prompt(question)) > room > 0 and self.turns:
            del self.turns[:2]
            self._console.warn("the conversation exceeds the model's context, so its oldest turns are forgotten")
        if len(prompt) >= source.context > 1:
            raise CommandError(
                f"the message has {len(prompt):,} tokens, and the model takes {source.context:,}. Shorten it"
            )

        streamer = ReplyStreamer(source.tokenizer)
        ids = generate(self._model, prompt, stops, options.max_new_tokens, options.temperature, streamer, self._cache)
        self.turns += [question, {"role": "assistant", "content": streamer.answer}]
        print(" ..." * (ids[-1] not in stops), end="", file=sys.stderr, flush=True)

    def _prompt(self, question: dict[str, str]) -> list[int]:
        messages = [*self._system, *self.turns, question]
        if self._options.continues:
            return self._text_prompt(question["content"])

        self._template.prepare_for({"messages": messages} | self._tools)
        try:
            text = self._template.render(messages, self._tools.get("tools"), True, **self._variables)
        except Exception as error:  # a template is a program, and can raise anything
            raise CommandError(
                f"the chat template failed: {first_line(error)}. Pass another with --chat-template"
            ) from None
        return self._source.tokenizer.encode(text, add_special_tokens=False, verbose=False)

    def _text_prompt(self, text: str) -> list[int]:
        """Begin as a trained text does. Each message is a text of its own."""
        from ..data.tokens.encoder import start_of_text  # which loads NumPy

        tokenizer = self._source.tokenizer
        start = start_of_text(tokenizer)
        ids = tokenizer.encode(text.rstrip(" "), add_special_tokens=False, verbose=False)
        return ids if ids[:1] == start else start + ids
