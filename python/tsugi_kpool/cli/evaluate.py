"""``tsugi-kpool evaluate``: the scores of a local model or a server, beside the untrained model and a baseline."""

import argparse
import dataclasses
import json
import re
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

from ..data import Example
from ..data.files.sources import is_hub_name
from ..data.rows.layouts import trained_turns
from ..data.rows.report import counted, shorten
from ..data.rows.trained import Trained
from ..data.rows.values import as_json, parsed
from ..finetuning.config import FinetuneConfig
from ..finetuning.console import Console
from ..finetuning.dataset import Examples
from ..finetuning.folder import CHAT_SETTINGS, read_json, trained_in
from ..finetuning.goal import read_content
from ..finetuning.scoring import doubts, unseen
from ..finetuning.scoring.metrics import Kind, Metrics
from ..finetuning.scoring.score import Failure, Score, pairs_of, sample_rows, text_of
from .client import Client
from .common import CommandError
from .finetuning import config_from, explained

_SHOWN = 3
Rows = Iterable[tuple[str, Example]]


class _Rows(NamedTuple):
    """The numbers of the rows to evaluate, by whether the model was trained on them."""

    unseen: list[int]
    trained: list[int]


class _Result(NamedTuple):
    #: The scores of all rows and of the unseen ones, and the metrics of the latter.
    score: Score
    unseen: Score
    kind: Kind
    scores: dict[str, Metrics]
    #: A server reports no loss.
    loss_unit: str | None = None


@explained
def main(options: argparse.Namespace) -> int:
    config, console = config_from(options), Console(file=sys.stderr if options.json else None)
    if "dataset_train_split" not in options and Path(options.data).expanduser().is_dir():
        config = dataclasses.replace(config, dataset_train_split="test")
    is_served = bool(options.against or re.match("https?://", options.model))
    if is_served and config.base:
        raise CommandError(f"--base {config.base} is for a local adapter, but a server has its own base model")
    examples = Examples(config.data, config.dataset_train_split, config, console, _trained(config, is_served, console))

    known, rows = unseen.TrainedRows.beside(options.model), _Rows([], [])
    for row in sorted(sample_rows(range(examples.count), options.max_rows or examples.count)):
        (rows.trained if known and examples.row(row)[1] in known else rows.unseen).append(row)

    if is_served:
        result = _score_server(options, examples, rows, known, console)
    else:
        result = _score_model(config, examples, rows, known, console)
    console.warn(*doubts.about(result.unseen, result.kind, known.pairs if known else ()))
    if options.json:
        print(json.dumps(_as_json(result, rows), ensure_ascii=False))
    else:
        _show(result, rows, console)
    return 0


def _trained(config: FinetuneConfig, is_served: bool, console: Console) -> Trained | None:
    folder = Path(config.model).expanduser()
    if is_served or folder.exists() or not is_hub_name(config.model):
        return trained_in(folder)
    with console.capturing():
        from ..finetuning.models.source import open_model

        return open_model(config).trained()


def _as_json(result: _Result, rows: _Rows) -> dict[str, object]:
    score = result.score
    return {
        "reproduced": score.reproduced,
        "loss": score.loss,
        "answers": score.answers,
        "failures": [*map(dataclasses.asdict, score.failures)],
        "trained_rows": len(rows.trained),
        "scores": {name: dataclasses.asdict(metrics) for name, metrics in result.scores.items()},
    }


def _show(result: _Result, rows: _Rows, console: Console) -> None:
    score, can_be_exact = result.score, result.kind != "numbers"
    for failure in score.failures[:_SHOWN] if can_be_exact else ():
        console.say("wrong", f"{failure.where}: {shorten(failure.question.strip(), 200)}")
        console.say("expected", shorten(failure.expected.strip(), 200))
        console.say("answer", shorten(failure.answer, 200))
    if score.loss is not None:
        console.say("loss", f"{score.loss:.3f} per {result.loss_unit}")
    if score.answers and can_be_exact:
        more = "; --json lists all others" * (len(score.failures) > _SHOWN)
        console.say("answers", f"{score.reproduced} of {score.answers} reproduced{more}")

    if rows.trained:
        total = counted(len(rows.trained) + len(rows.unseen), "row")
        console.say("trained", f"the model was trained on {len(rows.trained):,} of these {total}")
    if result.scores:
        is_unseen = rows.trained and result.kind != "passages"  # whose answers were all trained
        unseen.show(result.scores, result.kind, console, "unseen" if is_unseen else "scores")
    if winner := unseen.winner(result.scores, result.kind):
        remedy = f". {unseen.EMBEDDING_ADVICE}" * (winner is result.scores.get("cosine"))
        console.say("note", f"the model scores below this one: {winner.name}{remedy}")


def _score_model(
    config: FinetuneConfig, examples: Examples, rows: _Rows, known: unseen.TrainedRows | None, console: Console
) -> _Result:
    with console.capturing():
        from ..finetuning.models.model import fast_matmuls, find_device, load_for_inference
        from ..finetuning.models.source import open_for_inference
        from ..finetuning.tasks import task_for

        source = open_for_inference(config)
        if examples.texts < examples.count:
            source.fit_conversations(config)
        task = task_for(source, examples.report)
        model, description = load_for_inference(task.load(config, find_device(config)), source, config)
        console.say("model", description)
        task.check_scoring(model)

        kind = task.kind or (known or read_content(examples)).kind
        max_tokens, generated = config.micro_batch_tokens, unseen.generated_for(kind, _SHOWN)
        with fast_matmuls():
            new, old = (
                task.score(model, console.progress(examples.select(part), len(part), "scoring"), max_tokens, generated)
                for part in rows
            )
            console.warn(*examples.report.pop_remarks())
            if not (new.tokens or old.tokens or new.answers):
                raise CommandError(
                    f"{examples.name} has no answer within {source.max_length} tokens: raise --max-length"
                )

            conversations = [row for row in examples.select(rows.unseen) if "messages" in row[1]]
            scores = task.compare(model, conversations, new, kind, known.pairs if known else (), max_tokens)
    return _Result(new + old, new, kind, scores, task.LOSS_UNIT)


def _score_server(
    options: argparse.Namespace, examples: Examples, rows: _Rows, known: unseen.TrainedRows | None, console: Console
) -> _Result:
    if examples.texts == examples.count:
        raise CommandError(f"{examples.name} has no questions to ask a server. Evaluate a local model for its loss")
    client, model = _connect(options.against or options.model, options.model if options.against else None, console)
    thinks = _thinks(options)
    new, old = (
        _ask_server(client, model, console.progress(examples.select(part), len(part), "asking"), thinks)
        for part in rows
    )

    kind, scores = known.kind if known else read_content(examples).kind, {}
    if new.answers:
        scores["model"] = unseen.metrics_of("this model", kind, new)
        scores["baseline"] = unseen.best_baseline(kind, known.pairs if known else (), new.pairs)
    return _Result(new + old, new, kind, scores)


def _thinks(options: argparse.Namespace) -> bool | None:
    """Return the mode that the user or the model's folder asks for, or None to leave it to the server."""
    if mode := getattr(options, "thinking", None):
        return mode == "on"
    settings = read_json(Path(options.model).expanduser() / CHAT_SETTINGS)
    return settings.get("enable_thinking", False) if settings.get("thinking") else None


def _connect(url: str, name: str | None, console: Console) -> tuple[Client, str]:
    """Return the client, and the server's name of the model."""
    client = Client(url, name or "")
    names = [each for each in client.models if name in (each, each.removesuffix(":latest"))]
    if not names and len(client.models) > 1:
        listed = ", ".join(client.models)
        raise CommandError(f"pass one of the models of {url} as MODEL, and the URL as --against: {listed}")
    model = next(iter(names or client.models), name or "")
    console.say("server", f"{model} at {client.url}")
    if name and not names and client.models:
        console.warn(f"the server has no model {name}, so its only model, {model}, is asked")
    return client, model


def _ask_server(client: Client, model: str, rows: Rows, thinks: bool | None = None) -> Score:
    score = Score()
    for where, example in rows:
        messages = example.get("messages", [])
        for index, pair in zip(trained_turns(messages), pairs_of(example)):
            most = len(json.dumps(messages[index], ensure_ascii=False).encode()) + 16  # a token has at least one byte
            reply = client.reply(model, _spelled(messages[:index]), example.get("tools"), most, thinks)
            answer = text_of(_parsed(reply))
            is_right = _final(answer) == _final(pair.answer)
            score.add(pair, None if is_right else Failure(where, pair.question, pair.answer, answer.strip()))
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
