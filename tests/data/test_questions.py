"""A document becomes questions whose answers are its own words."""

import hashlib
import json
import random
import re
import subprocess
import sys
import tracemalloc

import pytest

from tsugi_kpool.data import Report
from tsugi_kpool.data.examples import examples_of
from tsugi_kpool.data.files.sources import Sources
from tsugi_kpool.data.questions import with_questions
from tsugi_kpool.data.questions.passages import passages_of
from tsugi_kpool.data.questions.sentences import MAX_SENTENCE
from tsugi_kpool.data.questions.wordings import MIN_WORDINGS
from tsugi_kpool.data.rows.columns import Columns

HANDBOOK = """# Larkfield handbook

## Opening hours

The workshop opens at 7:30 in the morning. It is closed every Wednesday for cleaning.

## Fees

Membership costs 38 euros a month. Students pay 14 euros for the same access.
"""


def passages(text):
    return [(each.text, each.headings) for each in passages_of(("", line) for line in text.split("\n"))]


def rows_of(source):
    report = Report()
    texts = examples_of(source, Sources(Columns({}), report, is_for_answers=True), None, None, None)
    examples = with_questions(texts, report)
    return [tuple(message["content"] for message in example["messages"]) for _, example in examples]


CASES = {
    "Then, at noon, Dr. Lee met J. R. Hay at 3 p.m. on day 2. It cost 1.5 euros! Why? Nobody knows.": [
        ("Then, at noon, Dr. Lee met J. R. Hay at 3 p.m. on day 2.", ()),
        ("It cost 1.5 euros!", ()),
        ("Why?", ()),
        ("Nobody knows.", ()),
    ],
    "HAY, JOHN (1838-1905), was a poet. He wrote.": [
        ("HAY, JOHN (1838-1905), was a poet.", ("Hay John",)),
        ("He wrote.", ("Hay John",)),
    ],
    "The Old Mill is shut.": [("The Old Mill is shut.", ("Old Mill",))],
    "开门时间是九点。周三休息。": [("开门时间是九点。", ()), ("周三休息。", ())],
    "# A\n## B\nOne.\n### C\nTwo.\n## D\nThree.": [
        ("One.", ("A", "B")),
        ("Two.", ("A", "B", "C")),
        ("Three.", ("A", "D")),
    ],
    "Rules\n=====\n\nPets\n----\n\nDogs wait.": [("Dogs wait.", ("Rules", "Pets"))],
    "Guide\n\nIt is short.\n\nOpening hours\nWe open at 9.": [
        ("It is short.", ("Guide",)),
        ("We open at 9.", ("Guide", "Opening hours")),
    ],
    "# Contact\n\n## Call 555\n\n## Mail\n\nWrite.": [("Call 555", ("Contact",)), ("Write.", ("Contact", "Mail"))],
    "A line of a paragraph that an editor has wrap-\nped, as it did with the\n3rd line.": [
        ("A line of a paragraph that an editor has wrapped, as it did with the 3rd line.", ())
    ],
    "Phone: 555\nMail: a@b.org": [("Phone: 555", ()), ("Mail: a@b.org", ())],
    "See **the** [form](https://a.org) ![logo](a.png)now.": [("See the form now.", ())],
    "See `the form <https://a.org>`_ now [#]_.\n\n.. [#] It is free.": [("See the form now.", ()), ("It is free.", ())],
    "Bring these:\n\n- a pen\n- a photo": [("a pen; a photo", ("Bring these:",))],
    "1. Knock twice.\n2. Wait.": [("Knock twice.", ()), ("Wait.", ())],
    "| Room | Floor | Seats |\n| --- | --- | --- |\n| Oak | 2 | 12 |": [("Room: Oak; Floor: 2; Seats: 12", ())],
    "Run this:\n```sh\n# not a heading\nmake all\n```": [
        ("# not a heading\nmake all", ("Run this:",)),
    ],
}


@pytest.mark.parametrize("text", CASES)
def test_the_passages_of_a_text(text):
    assert passages(text) == CASES[text]


@pytest.mark.parametrize("separator", [", ", " ", ""])
def test_a_sentence_beyond_the_limit_is_cut_and_each_part_keeps_its_opening(separator):
    words = [f"part{number}x" for number in range(300)]
    parts = [text for text, _ in passages(f"Never {separator.join(words)}.")]

    assert all(part.startswith("Never part0x") and len(part) <= MAX_SENTENCE for part in parts)
    assert sum(any(word in part for part in parts) for word in words) >= len(words) - len(parts) * (not separator)


def test_each_sentence_is_the_answer_of_its_own_questions():
    rows = rows_of([{"text": HANDBOOK}])
    sentences = re.findall(r"[A-Z][^.\n]+\.", HANDBOOK)

    assert [answer for _, answer in rows] == [each for each in sentences for _ in range(MIN_WORDINGS)]
    assert len({question for question, _ in rows}) == len(rows)
    assert any(question.startswith("Fees: ") for question, answer in rows if "Students" in answer)
    assert not any("Fees" in question for question, answer in rows if "opens" in answer)


def test_a_question_of_the_document_is_kept_and_another_language_gets_no_english():
    rows = rows_of([{"text": "## Wann ist geöffnet?\n\nDie Halle öffnet täglich um neun Uhr."}])
    assert rows[0] == ("Wann ist geöffnet?", "Die Halle öffnet täglich um neun Uhr.")
    assert not any(re.search("Wh|How", question) for question, _ in rows)


def test_words_with_vowel_signs_stay_whole():
    sentence = "पुस्तकालय सोमवार को बंद रहता है"
    asked = {word for question, _ in rows_of([{"text": sentence + "।"}]) for word in question[:-1].split()}
    assert asked == set(sentence.split())


def test_the_questions_are_the_same_in_every_process_and_release(tmp_path):
    """A stored run resumes only with the same rows, so other questions need a new run format."""
    (tmp_path / "a.md").write_text(HANDBOOK)
    command = [
        sys.executable,
        "-m",
        "tsugi_kpool",
        "train",
        tmp_path / "a.md",
        "--goal",
        "answer",
        "--dry-run",
        "--json",
    ]
    printed = subprocess.run(command, capture_output=True, text=True, check=True).stdout

    rows = [tuple(message["content"] for message in json.loads(line)["messages"]) for line in printed.splitlines()]
    assert rows == rows_of(tmp_path / "a.md")
    assert hashlib.sha256(printed.encode()).hexdigest()[:12] == "5d630146e812"


def document(count):
    draw = random.Random(0)
    sentences = [" ".join(["The", *(f"word{draw.randrange(500)}" for _ in range(12))]) + "." for _ in range(count)]
    return sentences, "# Title\n\n" + re.sub(r"(.{70,}?) ", "\\1\n", " ".join(sentences))


def test_headings_and_sentences_continue_across_the_rows_of_a_long_file(tmp_path):
    sentences, text = document(200)
    (tmp_path / "a.md").write_text(text)
    (tmp_path / "b.md").write_text("Another file has no heading at all.")
    rows = rows_of(tmp_path)

    assert [*dict.fromkeys(answer for _, answer in rows)] == [*sentences, "Another file has no heading at all."]
    assert any(question.startswith("Title") for question, _ in rows[-100:-MIN_WORDINGS])
    assert not any("Title" in question for question, _ in rows[-MIN_WORDINGS:])


def test_memory_grows_in_proportion():
    def peak(count):
        text = document(count)[1]
        tracemalloc.start()
        rows_of([{"text": text}])
        most = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        return most

    assert peak(500) < 12 * peak(50)
