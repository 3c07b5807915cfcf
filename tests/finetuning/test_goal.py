"""The goal is guessed from the content of the rows, and the plan changes smoothly with their number."""

import math
import random
from collections import Counter

import numpy as np
import pytest

from support.encoders import labeled_rows
from tsugi_kpool import FinetuneConfig
from tsugi_kpool.data.tokens.encoder import Tokens
from tsugi_kpool.data.tokens.store import TokenStore
from tsugi_kpool.finetuning.console import Console
from tsugi_kpool.finetuning.goal import Content, read_content
from tsugi_kpool.finetuning.reading import read_data
from tsugi_kpool.finetuning.scoring.metrics import measure, wilson_interval
from tsugi_kpool.finetuning.tasks import defaults


def word(seed, length=6):
    return "".join(random.Random(seed).choices("abcdefghijklmnopqrstuvwxyz", k=length))


def sentence(seed, words):
    return " ".join(word(f"{seed} {n}") for n in range(words))


def table(count, question, answer):
    return [{"prompt": question(n), "completion": answer(n)} for n in range(count)]


def content_of(rows, goal=None):
    return read_content(read_data(FinetuneConfig("model", rows), Console(False))[0], goal)


def price(n):
    return f"{random.Random(n).randint(10, 40)} euros"


CALL = {"role": "assistant", "tool_calls": [{"name": "ring", "arguments": {}}]}
TABLES = {
    "prices that repeat": (table(501, lambda n: f"How much is the {word(n)}?", price), "memorize", "text"),
    "prices without a question": (table(300, lambda n: f"Tell me the price of {word(n)}.", price), "memorize", "text"),
    "faq with long answers": (
        table(213, lambda n: f"{sentence(n, 9)}?", lambda n: sentence(-n, 90)),
        "memorize",
        "text",
    ),
    "faq with four wordings": (
        table(80, lambda n: f"{sentence(n, 6)}?", lambda n: f"At {n // 4}."),
        "memorize",
        "text",
    ),
    "one answer": (table(40, lambda n: f"Is {n} big?", lambda n: "Yes"), "memorize", "text"),
    "a few instructions": (table(30, lambda n: sentence(n, 9), lambda n: sentence(-n, 9)), "memorize", "text"),
    "labels by name": (labeled_rows(6), "generalize", "labels"),
    "labels as answers": (table(200, lambda n: sentence(n, 8), lambda n: word(n % 20)), "generalize", "labels"),
    "two labels": (table(60, lambda n: f"Ticket {n}", lambda n: word(n % 2)), "generalize", "labels"),
    "labels in short texts": (table(200, lambda n: f"{word(n % 9)} {n}", lambda n: f"{n % 9}"), "generalize", "labels"),
    "json": (table(100, lambda n: f"Book {n}?", lambda n: {"people": n}), "generalize", "json"),
    "translations": (table(600, lambda n: sentence(n, 9), lambda n: sentence(-n, 9)), "generalize", "text"),
    "too many questions": (table(4000, lambda n: f"Who is {word(n)}?", word), "generalize", "text"),
    "tool calls": (
        [{"messages": [{"role": "user", "content": f"Ring {n}?"}, CALL]} for n in range(400)],
        "generalize",
        "text",
    ),
    "plain text": ([{"text": sentence(n, 9)} for n in range(5)], "generalize", "text"),
}


@pytest.mark.parametrize("name", TABLES)
def test_guess(name):
    rows, goal, kind = TABLES[name]
    content = content_of(rows)
    assert (content.goal, content.kind) == (goal, kind) and str(content).startswith(f"{goal}, because")
    assert content_of(rows, goal).kind == kind  # the saved config names the goal, and must repeat the run


def test_explicit_goal_wins():
    assert content_of(TABLES["prices that repeat"][0], "generalize").memorizing == 0
    content = content_of(TABLES["labels as answers"][0], "memorize")
    assert (content.memorizing, str(content)) == (1, "memorize, because of --goal")


def test_labels_that_are_spelled_in_several_ways_are_found():
    labels = ("C#", "C++", "Good", "good.", "bad")
    assert Content("labels", 0, "", labels).similar_labels() == [["Good", "good."]]


def test_numbers_are_their_own_indexes():
    assert content_of([{"text": word(n), "label": n % 12} for n in range(24)]).labels == tuple(map(str, range(12)))


@pytest.mark.long("plans many large tables")
@pytest.mark.parametrize("question", ["Who is {}?", "Write a poem that has {} {} {} and {} in it."])
def test_a_tenth_more_rows_change_the_plan_little(question):
    rows = table(220, lambda n: question.format(*sentence(n, 4).split()), lambda n: sentence(-n, 400))
    plans = []
    for count in sorted({round(3 * 1.1**power) for power in range(46)}):
        content, per_epoch = content_of(rows[:count]), math.ceil(count / 8)
        plans.append((defaults.epochs(count, per_epoch, content) * per_epoch, defaults.learning_rate(576, content)))
    ratios = np.array(plans[1:]) / np.array(plans[:-1])
    assert ratios.min() > 0.75 and ratios.max() <= 2


def test_rate_falls_with_the_width():
    facts, chats = Content("text", 1, ""), Content("text", 0, "")
    assert [defaults.learning_rate(width, facts) for width in (576, 960, 4096, 8192)] == [2e-3, 1.3e-3, 4.3e-4, 2.5e-4]
    assert [defaults.learning_rate(width, chats) for width in (576, 4096)] == [6.6e-4, 2e-4]


def test_stratified_split_is_proportional_and_keeps_every_label():
    texts = np.array([*range(321), *range(100)])  # with copies
    labels = np.repeat([0, 1, 2, 3], [200, 100, 20, 1])[texts]
    store = TokenStore()
    for row, text in enumerate(texts):
        store.add(Tokens(np.array([text, 1]), np.array([False, True])), row)

    train, held_out = store.split(0.1, 256, labels)
    assert Counter(labels[held_out.rows].tolist()) == {0: 20, 1: 10, 2: 2}
    assert set(texts[train.rows]) == set(texts) - set(texts[held_out.rows])
    assert set(labels[store.split(0.99, 999, labels)[0].rows]) == {0, 1, 2, 3}


def test_label_metrics():
    metrics = measure("m", "labels", [*"aaabbc"], [*"aabbb?"])
    assert (metrics.answers, metrics.accuracy) == (6, 4 / 6) and metrics.macro_f1 == pytest.approx((0.8 + 0.8 + 0) / 3)
    assert metrics.confusions == [("a", "b", 1), ("c", "?", 1)]
    assert wilson_interval(81, 263) == pytest.approx((0.2553, 0.3662), abs=1e-4)  # Newcombe's example


def test_json_metrics():
    pairs = [
        ('{"a": 1, "b": {"c": [2, 3]}}', '{"b":{"c":[2,3]},"a":1}'),
        ('{"a": 1, "b": 2}', '{"a": 1, "b": "2", "c": 3}'),
        ('{"a": 1}', '{"a": 1 ...'),
        ("{}", "no JSON"),
    ]
    metrics = measure("m", "json", *zip(*pairs))
    assert (metrics.accuracy, metrics.parses, metrics.right_fields) == (0.25, 0.5, 4 / 7)
