"""Every form of a dialogue gives the rows of its conversations written by hand, or says how to get them."""

import csv
import datetime
import json
import re
import shlex
import tracemalloc

import pytest

from tsugi_kpool.data import DataError, Report, read_examples
from tsugi_kpool.data.dialogue.conversations import MAX_CHARACTERS


def at(day, hour, minute, month=3):
    return datetime.datetime(2026, month, day, hour, minute)


#: No day is above 12, so only the order of the times tells days from months. Two conversations cross noon or midnight.
MESSAGES = [
    (at(1, 11, 58), "Zoë Ann", "Are you coming?"),
    (at(1, 11, 59), "Zoë Ann", "It starts at 18:00 - be early"),
    (at(1, 12, 1), "Me", "yep: by eight"),
    (at(1, 13, 2), "Zoë Ann", "Bring a list"),
    (at(1, 13, 3), "Me", "bread\nmilk"),
    (at(1, 23, 58), "Zoë Ann", "Awake?"),
    (at(2, 0, 3), "Me", "barely"),
    (at(3, 9, 0), "Zoë Ann", "Coffee?"),
    (at(3, 9, 5), "Me", "yes"),
    (at(3, 9, 5), "Me", "please"),
]


def chat(*texts):
    return {"messages": [{"role": ("user", "assistant")[i % 2], "content": text} for i, text in enumerate(texts)]}


BY_HAND = [
    chat("Are you coming?\nIt starts at 18:00 - be early", "yep: by eight", "Bring a list", "bread\nmilk"),
    chat("Awake?", "barely"),
    chat("Coffee?", "yes\nplease"),
]


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, content):
    with open(name, "w", encoding="utf-8", newline="") as file:
        if isinstance(content, str):
            file.write(content)
        elif name.endswith(".csv"):
            csv.writer(file).writerows([content[0], *(row.values() for row in content)])
        elif name.endswith(".jsonl"):
            file.writelines(json.dumps(row) + "\n" for row in content)
        else:
            json.dump(content, file, indent=1)
    return name


def read(source, **options):
    report = Report()
    examples = [example for _, example in read_examples(source, report, **options)]
    return examples, "\n".join(report.pop_remarks())


def hint_for(source):
    """Return the speaker of the first printed option, from a warning or an error."""
    try:
        message = read(source)[1]
    except DataError as error:
        message = str(error)
    return shlex.split(re.search(r"--assistant (.*)", message)[1])[0], message


def twelve(time, morning, afternoon):
    return f"{(time.hour - 1) % 12 + 1}:{time:%M}", afternoon if time.hour >= 12 else morning


ARABIC = str.maketrans("0123456789", "٠١٢٣٤٥٦٧٨٩")
STAMPS = {
    "British": lambda t: f"{t:%d/%m/%Y, %H:%M}",
    "American": lambda t: f"{t.month}/{t.day}/{t:%y}, " + "\u202f".join(twelve(t, "AM", "PM")),
    "German": lambda t: f"{t:%d.%m.%y, %H:%M}",
    "French": lambda t: f"{t:%d/%m/%Y à %H:%M}",
    "Dutch": lambda t: f"{t:%d-%m-%Y %H:%M}",
    "Spanish": lambda t: f"{t.day}/{t.month}/{t:%y} " + " ".join(twelve(t, "a.\xa0m.", "p.\xa0m.")),
    "Finnish": lambda t: f"{t.day}.{t.month}.{t.year} klo {t:%H.%M}",
    "Indonesian": lambda t: f"{t:%d/%m/%y %H.%M}",
    "Swedish": lambda t: f"{t:%Y-%m-%d %H:%M:%S}",
    "Korean": lambda t: f"{t.year}. {t.month}. {t.day}. " + " ".join(twelve(t, "오전", "오후")[::-1]),
    "Chinese": lambda t: f"{t.year}/{t.month}/{t.day} " + "".join(twelve(t, "上午", "下午")[::-1]),
    "Arabic": lambda t: (f"{t.day}\u200f/{t.month}\u200f/{t.year}، " + " ".join(twelve(t, "ص", "م"))).translate(ARABIC),
}


def android(stamp):
    first = stamp(MESSAGES[0][0])
    notices = ["Messages are encrypted. Tap to learn more.", 'Me changed the subject to "a: b"', "Me: <Media omitted>"]
    notices += ["Me: This message was deleted", "Me: IMG-20260301-WA0001.jpg (file attached)"]
    lines = [f"{first} - {notice}" for notice in notices]
    lines += [f"{stamp(time)} - {who}: {text} <This message was edited>" for time, who, text in MESSAGES]
    return "\n".join(lines)


def ios(stamp):
    first = stamp(MESSAGES[0][0])
    lines = [f"[{first}] Group: \u200eNachrichten sind verschlüsselt.", f"\u200e[{first}] Me: \u200eBild weggelassen"]
    lines += [f"[{stamp(time)}] ~\u202f{who}: {text} \u200e<Bearbeitet.>" for time, who, text in MESSAGES]
    return "\r\n".join(lines) + "\r\n"


@pytest.mark.parametrize("system", [android, ios])
@pytest.mark.parametrize("locale", STAMPS)
def test_whatsapp_in_any_locale(system, locale):
    file = write("chat.txt", system(STAMPS[locale]))

    examples, remarks = read(file, assistant="me")
    assert examples == BY_HAND and "a notice" in remarks

    assert all("text" in example for example in read(file)[0])
    assert hint_for(file)[0] == "Me"


def test_a_clock_that_is_set_back_keeps_the_order():
    lines = ["25/10/2026, 02:50 - Ann: one", "25/10/2026, 02:05 - Me: two"]
    assert read(write("chat.txt", "\n".join(lines)), assistant="Me")[0] == [chat("one", "two")]


def test_a_chat_is_not_called_a_table():
    lines = [
        f"[8/15/23, 9:{n + 10}:00 AM] {('Al', 'Me')[n % 2]}: these are the words of message {n}" for n in range(20)
    ]
    assert "--columns" not in read(write("chat.txt", "\n".join(lines)))[1]


def test_a_slow_correspondence_is_read_with_a_warning():
    lines = ["25/10/2026, 10:00 - Ann: one", "27/10/2026, 10:00 - Me: two"]
    examples, remarks = read(write("chat.txt", "\n".join(lines)), assistant="Me")
    assert examples == [chat("one", "two")] and "pauses do not end conversations" in remarks


def seconds(time):
    return time.replace(tzinfo=datetime.timezone.utc).timestamp()


def records(make):
    return [make(*message) for message in MESSAGES]


def telegram(time, who, text):
    parts = [text[:2], {"type": "bold", "text": text[2:]}]
    return {"id": 1, "type": "message", "date": time.isoformat(), "from": who, "from_id": "user1", "text": parts}


def discord(time, who, text, kind="Default"):
    return {"type": kind, "timestamp": f"{time.isoformat()}.123+01:00", "content": text, "author": {"name": who}}


def slack(time, who, text):
    return {"type": "message", "user": "U1", "user_profile": {"real_name": who}, "text": text, "ts": f"{seconds(time)}"}


def messenger(time, who, text):
    return {"sender_name": who.encode().decode("latin-1"), "timestamp_ms": int(seconds(time) * 1000), "content": text}


JOIN = MESSAGES[0][0], "Me", "joined"
TELEGRAM = {"name": "Zoë", "messages": [{"type": "service", "actor": "Me", "text": "pinned"}, *records(telegram)]}
EXPORTS = {
    "telegram.json": TELEGRAM,
    "telegram_account.json": {"about": "...", "chats": {"about": "...", "list": [TELEGRAM]}},
    "discord.json": {"channel": {"name": "chat"}, "messages": [discord(*JOIN, "GuildMemberJoin"), *records(discord)]},
    "discord.csv": records(
        lambda t, who, text: dict(AuthorID=1, Author=who, Date=f"{t:%d-%b-%y %I:%M %p}", Content=text)
    ),
    "discord.txt": "====\nGuild: x\n====\n\n" + "".join(f"[{t:%m/%d/%Y %H:%M}] {w}\n{x}\n\n" for t, w, x in MESSAGES),
    "slack.json": [slack(*JOIN) | {"subtype": "channel_join"}, *records(slack)],
    "messenger.json": {"participants": [], "messages": [*records(messenger)[7:], *records(messenger)[6::-1]]},
    "with_a_picture.json": {"image": {"uri": "group.png"}, "messages": records(telegram)},
    "dates.csv": records(lambda t, who, text: dict(Date=f"{t:%d.%m.%Y}", Time=f"{t:%H:%M}", Sender=who, Message=text)),
    "script.csv": [dict(episode=n, name=who, line=text) for n, (_, who, text) in zip("1111122333", MESSAGES)],
}


@pytest.mark.parametrize("name", EXPORTS)
def test_an_export_gives_the_conversations(name):
    file = write(name, EXPORTS[name])
    speaker, message = hint_for(file)

    assert "'Zoë Ann' (5)" in message and "'Me' (5)" in message
    assert read(file, assistant=speaker)[0] == BY_HAND


def test_a_folder_from_slack_keeps_channels_and_threads_apart(tmp_path):
    for channel in ("export/general", "export/random"):
        (tmp_path / channel).mkdir(parents=True)
    write("export/users.json", [{"id": "U1", "name": "zoe"}, {"id": "U2", "name": "me", "real_name": "Me"}])
    for day in (1, 2, 3):
        write(f"export/general/2026-03-0{day}.json", [slack(*each) for each in MESSAGES if each[0].day == day])
    noon = at(1, 12, 0)
    by_id = {"user": "U2", "text": "you &amp; I", "ts": f"{seconds(noon)}"}
    thread = [slack(noon, who, text) | {"thread_ts": "1"} for who, text in (("Bo", "Lunch?"), ("Me", "ok"))]
    write("export/random/2026-03-01.json", [thread[0], slack(noon, "Bo", "Hi"), thread[1], by_id])

    examples, remarks = read("export", assistant=hint_for("export")[0])
    assert examples == [*BY_HAND, chat("Lunch?", "ok"), chat("Hi", "you & I")]
    assert "ignored 1 file: no dialogue" in remarks


@pytest.mark.parametrize("citation", [" \ue200cite\ue202turn0\ue201", "【13†source】", "【3:0†a.pdf】【3:1†source】"])
def test_chatgpt_gives_the_branch_that_was_shown(citation):
    def node(parent, role, *parts, **more):
        return {"parent": parent, "message": {"author": {"role": role}, "content": {"parts": parts}, **more}}

    mapping = {
        "root": {"parent": None, "message": None},
        "system": node("root", "system", ""),
        "question": node("system", "user", {"asset_pointer": "file"}, "Hi", create_time=0),
        "search": node("question", "assistant", "query", recipient="web"),
        "result": node("search", "tool", "found"),
        "answer": node("result", "assistant", f"Hello 【1】{citation}", create_time=1e6),
        "regenerated": node("question", "assistant", "Bye"),
    }
    file = write("conversations.json", [{"title": "x", "mapping": mapping, "current_node": "answer"}])
    assert read(file)[0] == read(file, assistant="assistant")[0] == [chat("Hi", "Hello 【1】")]


TURNS = [("Hi?", "Hello.\n\nNote: two paragraphs", "More?", "No."), ("Bye?", "Bye.")]


def spelled(form, between=""):
    return [between.join(form.format(*pair) for pair in zip(texts[::2], texts[1::2])) for texts in TURNS]


MARKED = {
    "inst": spelled("<s>[INST] {} [/INST] {} </s>"),
    "guanaco": spelled("### Human: {}### Assistant: {}"),
    "chatml": spelled("<|im_start|>user\n{}<|im_end|>\n<|im_start|>assistant\n{}<|im_end|>\n"),
    "anthropic": spelled("\n\nHuman: {}\n\nAssistant: {}"),
}
TEXTS = {
    **{f"{name}.jsonl": [{"text": text} for text in texts] for name, texts in MARKED.items()},
    "inst.csv": [{"text": text} for text in MARKED["inst"]],
    "inst.txt": "\n".join(MARKED["inst"]),
    "blank_lines.txt": "\n\n".join(spelled("USER: {}\nASSISTANT: {}", "\n")),
    "rules.md": "\n\n---\n\n".join(spelled("**User:** {}\n\n**Bot:** {}", "\n\n")),
}


@pytest.mark.parametrize("name", TEXTS)
def test_speakers_within_a_text(name):
    file = write(name, TEXTS[name])
    assert all("text" in example for example in read(file)[0])
    assert read(file, assistant=hint_for(file)[0])[0] == [chat(*texts) for texts in TURNS]


def test_each_question_of_a_list_is_a_conversation_and_a_system_prompt_stays():
    assert read(write("faq.txt", "Q: a\nA: b\nQ: c\nA: d"), assistant="A")[0] == [chat("a", "b"), chat("c", "d")]

    rows = [{"text": "<s>[INST] <<SYS>>\nBe brief.\n<</SYS>>\n\na [/INST] b </s>"}]
    system = {"role": "system", "content": "Be brief."}
    assert read(rows, assistant="assistant")[0] == [{"messages": [system, *chat("a", "b")["messages"]]}]


def test_other_names_of_columns():
    rows = records(lambda time, who, text: {"Wer": who, "Was": text, "Wann": time.isoformat()})
    columns = {"speaker": "Wer", "text": "Was", "time": "Wann"}
    assert read(write("chat.csv", rows), columns=columns, assistant="Me")[0] == BY_HAND

    with pytest.raises(DataError, match="is a dialogue. The speakers are"):
        read("chat.csv", columns=columns)
    with pytest.raises(DataError, match="--columns names 'Zeit', but the columns are 'wer'"):
        read("chat.csv", columns=columns | {"time": "Zeit"}, assistant="Me")


TIMES = {
    "month first": lambda time: f"{time:%B} {time.day}, {time:%Y %I:%M %p}",
    "day first": lambda time: f"{time:%a, %d %b %Y %H:%M:%S} +0000",
    "spreadsheet": lambda time: str(seconds(time) / 86_400 + 25_569),
}


@pytest.mark.parametrize("form", TIMES)
def test_other_spellings_of_times(form):
    rows = records(lambda time, who, text: {"speaker": who, "text": text, "time": TIMES[form](time)})
    assert read(rows, assistant="Me") == (BY_HAND, "")


def test_a_time_that_is_not_understood_is_reported():
    rows = records(lambda time, who, text: {"speaker": who, "text": text, "time": "gestern"})
    assert "ignored 10 times: not understood" in read(rows, assistant="Me")[1]


def test_a_long_conversation_is_split_between_exchanges():
    whole = chat(*(f"message {number}" for number in range(4000)))
    parts = [example["messages"] for example in read([whole], assistant="assistant")[0]]

    assert [message for part in parts for message in part] == whole["messages"]
    assert all(part[0]["role"] == "user" and len(json.dumps(part)) < 2 * MAX_CHARACTERS for part in parts)


def test_turns_that_cannot_be_trained_are_counted():
    rows = [{"speaker": who, "text": text} for who, text in zip(["Me", "Al", "Bo", "Me", "Al"], "abcde")]
    examples, remarks = read(rows, assistant="Me")

    assert examples == [chat("b\nc", "d")]
    assert "the assistant begins the conversation (row 1)" in remarks and "does not reply (row 5)" in remarks


@pytest.mark.parametrize(
    ("content", "assistant", "message"),
    [
        (android(STAMPS["German"]), "You", "has no speaker 'You', whom --assistant names. The speakers are"),
        ("Once upon a time.\n", "Me", "has no dialogue"),
        ("Me: a\nMe: b\nAl: c\nAl: d", "Me", "no message of 'Me' that replies"),
    ],
)
def test_a_wrong_assistant_is_refused(content, assistant, message):
    with pytest.raises(DataError, match=message):
        read(write("chat.txt", content), assistant=assistant)


def test_a_mistake_in_the_usual_layout_stays_an_error():
    row = {"messages": [*chat("a", "b")["messages"], {"role": "critic", "content": "c"}]}
    with pytest.raises(DataError, match="message 3 has the role 'critic'"):
        read([row])


@pytest.mark.parametrize(
    "content",
    [
        "Note: wear a mask.\n\nThe hall is large, and it is cold.\nIt opens at 9.\n\nWarning: the floor is wet.\n",
        "\tAn indented line.\n" * 20,
        [{"user": f"reader {number}", "text": "A fine book."} for number in range(20)],
    ],
)
def test_prose_gets_no_warning(content):
    assert "looks like" not in read(write("notes.txt" if isinstance(content, str) else "reviews.jsonl", content))[1]


@pytest.mark.parametrize(("header", "option"), [("", "question=1,answer=2"), ("en\tde\n", "question=en,answer=de")])
def test_a_table_in_a_text_file_gets_the_option(header, option):
    file = write("pairs.txt", header + "".join(f"I have {n} cats.\tIch habe {n} Katzen.\n" for n in range(9)))
    assert f"looks like a table. To train its rows as conversations, pass --columns {option}" in read(file)[1]

    columns = dict(pair.split("=") for pair in option.split(","))
    assert read(file, columns=columns)[0][0] == chat("I have 0 cats.", "Ich habe 0 Katzen.")


def test_memory_grows_in_proportion():
    def peak(count):
        lines = (f"01/03/2026, 18:00 - {('Al', 'Me')[n % 2]}: message {n}\n" for n in range(count))
        file = write("chat.txt", "".join(lines))
        tracemalloc.start()
        read(file, assistant="Me")
        most = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        return most

    assert peak(5000) < 12 * peak(500)
