"""``tsugi-kpool evaluate``: the loss of a local model and the answers that it reproduces, or those of a server."""

import argparse
import dataclasses
import json
import re
import sys
from collections.abc import Iterable
from typing import Any

from ..data import Example
from ..data.layouts import trained_turns
from ..data.report import shorten
from ..data.values import as_json, parsed
from ..finetuning.config import FinetuneConfig
from ..finetuning.console import Console
from ..finetuning.dataset import Examples, read_data
from ..finetuning.score import Failure, Score, question_of, sample_rows, text_of
from .client import Client
from .common import CommandError
from .finetuning import config_from, explained

_SHOWN = 3
Rows = Iterable[tuple[str, Example]]


@explained
def main(options: argparse.Namespace) -> int:
    config, console = config_from(options), Console(file=sys.stderr if options.json else None)
    examples, _ = read_data(config, console)
    chosen = sample_rows(range(examples.count), options.max_rows) if options.max_rows else range(examples.count)
    rows = console.counting(examples.select(chosen), "evaluating")
    if options.against or re.match("https?://", options.model):
        if examples.texts == examples.count:
            raise CommandError(f"{examples.name} has no questions to ask a server. Evaluate a local model for its loss")
        score = _ask_server(options.against or options.model, options.model if options.against else None, rows, console)
    else:
        score = _ask_model(config, examples, rows, console)
    if options.json:
        print(json.dumps({"reproduced": score.reproduced} | dataclasses.asdict(score), ensure_ascii=False))
        return 0
    for failure in score.failures[:_SHOWN]:
        console.say("wrong", f"{failure.where}: {shorten(failure.question.strip(), 200)}")
        console.say("expected", shorten(failure.expected.strip(), 200))
        console.say("answer", shorten(failure.answer, 200))
    if score.loss is not None:
        console.say("loss", f"{score.loss:.3f} per trained token")
    if score.answers:
        more = "; --json lists all others" * (len(score.failures) > _SHOWN)
        console.say("answers", f"{score.reproduced} of {score.answers} reproduced{more}")
    return 0


def _ask_model(config: FinetuneConfig, examples: Examples, rows: Rows, console: Console) -> Score:
    with console.capturing():
        from ..data.tokens import Encoder
        from ..finetuning.answers import Examiner
        from ..finetuning.model import fast_matmuls, load_for_inference, unlearned_tokens
        from ..finetuning.source import open_model

        source = open_model(config)
        model, description = load_for_inference(source, config)
        console.say("model", description)
        unlearned = unlearned_tokens(model, source.tokenizer, source.stops)  # training has avoided them
        unlearned = set() if unlearned >= set(source.stops) else unlearned
        encoder = Encoder(source.tokenizer, source.max_length, examples.report, source.stops, unlearned)
        with fast_matmuls():
            score = Examiner(model, encoder, source.stop_ids, config.micro_batch_tokens).score(rows, _SHOWN)
    console.warn(*examples.report.pop_remarks())
    if score.loss is None:
        raise CommandError(f"{examples.name} has no answer within {source.max_length} tokens: raise --max-length")
    return score


def _ask_server(url: str, name: str | None, rows: Rows, console: Console) -> Score:
    client, score = Client(url, name or ""), Score()
    names = [each for each in client.models if name in (each, each.removesuffix(":latest"))]
    if not names and len(client.models) > 1:
        listed = ", ".join(client.models)
        raise CommandError(f"pass one of the models of {url} as MODEL, and the URL as --against: {listed}")
    model = next(iter(names or client.models), name or "")
    console.say("server", f"{model} at {client.url}")
    if name and not names and client.models:
        console.warn(f"the server has no model {name}, so its only model, {model}, is asked")
    for where, example in rows:
        messages = example.get("messages", [])
        for index in trained_turns(messages):
            expected = text_of(messages[index])
            most = len(json.dumps(messages[index], ensure_ascii=False).encode()) + 16  # a token has at least one byte
            answer = text_of(_parsed(client.reply(model, _spelled(messages[:index]), example.get("tools"), most)))
            score.answers += 1
            if _final(answer) != _final(expected):
                score.failures.append(Failure(where, question_of(messages, index), expected, answer.strip()))
    return score


def _final(text: str) -> str:
    """Return an answer without its reasoning, which servers return in different ways."""
    return text.rpartition("</think>")[2].strip()


def _spelled(history: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return messages as OpenAI's API takes them, with ids and with arguments as strings."""
    messages, ids = json.loads(json.dumps(history)), list[str]()
    for number, message in enumerate(messages):
        message.pop("train", None)
        for call in message.get("tool_calls", ()):
            ids.append(call.setdefault("id", f"call{number:03}{len(ids):02}"))
            call["function"]["arguments"] = json.dumps(call["function"]["arguments"], ensure_ascii=False)
        if message["role"] == "tool" and ids:
            message.setdefault("tool_call_id", ids.pop(0))
    return messages


def _parsed(message: dict[str, Any]) -> dict[str, Any]:
    for call in message.get("tool_calls") or ():
        arguments = parsed(call["function"].get("arguments"))
        call["function"] = {"name": call["function"].get("name"), "arguments": as_json(arguments)}
    return message
