"""Which tokens are trained, and which examples are held out."""

from __future__ import annotations

import datetime
import itertools

import numpy as np
import pytest

from support.chat_models import TEMPLATE, byte_tokenizer
from tsugi_kpool.data import DataError, Report
from tsugi_kpool.data.tokens import encoder as tokens
from tsugi_kpool.data.tokens.encoder import Encoder, Tokens
from tsugi_kpool.data.tokens.store import TokenStore

TURNS = [("system", "S"), ("user", "é?"), ("assistant", "é?"), ("user", "Q"), ("assistant", "A"), ("user", "Thanks")]
CHAT = {"messages": [{"role": role, "content": content} for role, content in TURNS]}
#: Templates whose output for a conversation does not start with their output for its first turns.
UNSTABLE = {
    "marks the last turn": TEMPLATE.replace("{{ m.content }}", "{{ '[think]' if loop.last }}{{ m.content }}"),
    "closes the conversation": TEMPLATE.replace("{% endif %}", "{% else %}<pad>{% endif %}"),
    "prompts for reasoning": TEMPLATE.replace("<assistant>", "<assistant>[think]"),
    "moves the system prompt": TEMPLATE.replace("in messages", "in messages[1:]").replace(
        "{{ m.content }}", "{{ messages[0].content if loop.last and m.role == 'user' }}{{ m.content }}"
    ),
}


def trained_runs(example: dict, template: str = TEMPLATE, max_length: int = 99) -> tuple[list[str], str]:
    tokenizer, report, runs = byte_tokenizer(template), Report(), []
    for ids, trained in Encoder(tokenizer, max_length, report, [tokenizer.eos_token]).encode("line 1", example):
        assert len(ids) == len(trained) <= max_length and trained[-1] and not trained[0]
        groups = itertools.groupby(range(len(ids)), trained.__getitem__)
        runs += [tokenizer.decode(ids[list(indexes)]) for is_trained, indexes in groups if is_trained]
    return runs, "\n".join(report.pop_remarks())


@pytest.mark.parametrize("template", [TEMPLATE, *UNSTABLE.values()], ids=["stable", *UNSTABLE])
def test_all_assistant_turns_are_trained_with_their_end_token(template):
    runs, remarks = trained_runs(CHAT, template)
    lead = "[think]" * (template == UNSTABLE["marks the last turn"])
    assert runs == [f"{lead}é?<end>", f"{lead}A<end>"]
    is_split = template in (UNSTABLE[name] for name in UNSTABLE if name != "closes the conversation")
    assert remarks.startswith("split 1 conversation") if is_split else not remarks


def tokenized(example: dict, template: str = TEMPLATE, max_length: int = 99) -> tuple[list[str], str]:
    """Return the trained text of each example of a run of format 1, and its remarks."""
    tokenizer, report = byte_tokenizer(template), Report()
    examples = Encoder(tokenizer, max_length, report, ()).encode_earlier("line 1", example, datetime.datetime.now())
    return [tokenizer.decode(ids[trained]) for ids, trained in examples], "\n".join(report.pop_remarks())


@pytest.mark.parametrize("template", [TEMPLATE, UNSTABLE["prompts for reasoning"]], ids=["stable", "unstable"])
def test_format_1_gives_one_example_for_a_conversation(template):
    assert tokenized(CHAT, template) == (["é?<end>A<end>"], "")


def test_format_1_reports_what_it_cuts_and_rejects():
    assert tokenized(CHAT, max_length=11) == (["é"], "truncated 1 row: longer than --max-length 11 (line 1)")
    assert tokenized(CHAT, max_length=9)[1].startswith("skipped 1 row")
    assert tokenized({"text": "abcde"}, max_length=4)[0] == ["bcd", "e<end>"]
    with pytest.raises(DataError, match="line 1: .* rejects this row: it leaves out or changes the system message"):
        tokenized(CHAT, TEMPLATE.replace("in messages", "in messages if m.role != 'system'"))


def test_long_conversation_is_split_between_exchanges():
    runs, remarks = trained_runs(CHAT, max_length=14)
    assert runs == trained_runs(CHAT)[0] and remarks == "split 1 conversation: longer than --max-length 14 (line 1)"


def test_long_exchange_is_truncated_or_skipped():
    exchange = {"messages": CHAT["messages"][:3]}
    assert trained_runs(exchange, max_length=11) == (["é"], "truncated 1 row: longer than --max-length 11 (line 1)")
    assert trained_runs(exchange, max_length=9) == (
        [],
        "skipped 1 row: truncated before the answer by --max-length 9 (line 1)",
    )
    assert trained_runs(CHAT, max_length=19) == (["é?<end>", "A<end>"], "")


def test_long_text_is_split_and_each_token_trained_once():
    runs, remarks = trained_runs({"text": "abcdefgh"}, max_length=4)
    assert runs == ["bcd", "efg", "h<end>"] and remarks.startswith("split 1 text")


@pytest.mark.parametrize(
    ("template", "cause"),
    [
        ("{{ raise_exception('No such role') }}", "No such role"),
        (TEMPLATE.replace("in messages", "in messages[2:]"), "leaves out the system message"),
        (TEMPLATE.replace("m.content", "m.content if m.role != 'assistant'"), "leaves out or changes the answer"),
    ],
)
def test_row_that_the_template_cannot_render_is_an_error(template, cause):
    with pytest.raises(DataError, match=f"line 1: .*{cause}.*--chat-template"):
        trained_runs(CHAT, template)


@pytest.mark.parametrize(
    "example", [{"text": "a<user>b"}, {"messages": CHAT["messages"][:2] + [{"role": "assistant", "content": "<user>"}]}]
)
def test_special_tokens_in_the_data_are_reported(example):
    assert trained_runs(example)[1].endswith("which the model reads as that token (line 1: <user>)")
    assert trained_runs({"text": "<s>a<end>"}) == (["a<end>"], "")


def test_huge_text_is_tokenized_in_pieces_without_loss(monkeypatch):
    monkeypatch.setattr(tokens, "_PIECE", 7)
    text = "one two  three\n" + "x" * 20
    assert trained_runs({"text": text})[0] == [text[1:] + "<end>"]


def split(numbers, fraction: float = 0.1, most: int = 99) -> list[list[int]]:
    store = TokenStore()
    for row, number in enumerate(numbers):
        store.add(Tokens(np.array([0, number]), np.array([False, True])), row)
    assert store[0].trained.tolist() == [False, True] and store[0].ids[0] == 0
    return [[int(part[i].ids[1]) for i in range(len(part))] for part in store.split(fraction, most)]


def test_held_out_examples_do_not_depend_on_order_and_do_not_leak():
    train, held_out = split(range(100))
    assert len(held_out) == 10 and sorted(train + held_out) == list(range(100))
    assert split([*range(99, -1, -1), *range(100)]) == [train[::-1] + train, held_out]


def test_held_out_size_is_bounded():
    assert [len(split(range(n), 0.05, most=4)[1]) for n in (1, 2, 60, 1000)] == [0, 1, 3, 4]
    assert split(range(50), 0)[1] == []


@pytest.mark.filterwarnings("error")
def test_file_is_closed_with_the_last_subset_of_its_store():
    store = TokenStore()
    for row in range(4):
        store.add(Tokens(np.array([0, row]), np.array([False, True])), row)
    file, subset = store._file, store.sample(3).sample(2)

    del store
    assert subset[1].ids.tolist() == [0, 1]
    del subset
    assert file.closed


def test_examples_of_one_conversation_stay_together():
    store = TokenStore()
    for row, part in itertools.product(range(20), range(3)):
        store.add(Tokens(np.array([0, part]), np.array([False, True])), row, b"row %d" % row)
    train, held_out = store.split(0.1, 99)
    assert (len(train), len(held_out)) == (54, 6) and not set(train.rows) & set(held_out.rows)
