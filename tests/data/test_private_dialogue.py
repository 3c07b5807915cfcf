"""Only a speaker's own words are trained, and without the numbers and addresses in them."""

import json
import zipfile
from pathlib import Path

import pytest

from tsugi_kpool.data import DataError, Report, read_examples
from tsugi_kpool.data.dialogue import files

OWN = "yep, there by eight"


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read(source, assistant="Me", **options):
    """Return the assistant's messages, and the remarks."""
    report = Report()
    examples = [example["messages"] for _, example in read_examples(source, report, assistant=assistant, **options)]
    return [message["content"] for each in examples for message in each[1::2]], "\n".join(report.pop_remarks())


def around(text):
    return enumerate([("Al", "Hello?"), ("Me", text), ("Al", "Coming?"), ("Me", OWN)])


def android(text):
    return "".join(f"01/03/2026, 18:0{n} - {who}: {each}\n" for n, (who, each) in around(text))


def ios(text, mark=""):
    return "".join(f"{mark * (n == 1)}[01/03/2026, 18:0{n}:00] {who}: {each}\n" for n, (who, each) in around(text))


def export(speaker, time, key, text, **more):
    rows = [
        {speaker: who, time: 1_770_000_000_000 + n, key: each} | (more if n == 1 else {})
        for n, (who, each) in around(text)
    ]
    return json.dumps({"messages": rows})


def messenger(text, **more):
    return export("sender_name", "timestamp_ms", "content", text, **more)


def saved(content):
    name = "chat.json" if content.startswith("{") else "chat.txt"
    Path(name).write_text(content, encoding="utf-8")
    return name


TIMER = "Ha cambiado el temporizador a \u200e24 horas. Cambiar temporizador"
NOTICES = {
    "a location": android("location: https://maps.google.com/?q=10.5,20.5"),
    "a named location": android("Old Mill\nQuarry Lane 3\nStandort: https://maps.google.com/?q=10.5,20.5"),
    "a live location": android("live location shared"),
    "a poll": android("ENQUÊTE :\nQuel jour ?\nOPTION : vendredi (\u200e0\xa0vote)\nOPTION : lundi (1 vote)"),
    "an event": android("EVENT: Picnic"),
    "a document": android("\u200eTrail list (file attached)\nTrail list"),
    "the timer": android("You turned off disappearing messages. Change timer"),
    "the timer in another language": android(f"{TIMER}\n01/03/2026, 18:01 - Me: Desactivado. Cambiar temporizador"),
    "a notice in Arabic": ios("\u202b\u200fمكالمة صوتية فائتة"),
    "a forwarded post": export("from", "date_unixtime", "text", "Subscribe!", forwarded_from=None),
    "a call": messenger("Al missed your call.", call_duration=0),
    "a share": messenger("Du hast einen Anhang gesendet.", share={"link": "https://example.org"}),
    "a reaction": messenger("Reacted \xe2\x9d\xa4 to your message "),
    "an unsent message": export("senderName", "timestamp", "text", "User unsent a message", isUnsent=True),
}


@pytest.mark.parametrize("name", NOTICES)
def test_a_notice_is_skipped(name):
    replies, remarks = read(saved(NOTICES[name]))
    assert replies == [OWN] and "a notice" in remarks


@pytest.mark.parametrize(
    ("content", "text"),
    [
        (android("\u200eno idea"), "no idea"),
        (android("plan:\nlunch\nafter that: a walk"), "plan:\nlunch\nafter that: a walk"),
        (android("IMG-1.jpg (file attached)\nour dog"), "our dog"),
        (ios("our dog \u200eBild weggelassen", mark="\u200e"), "our dog"),
        (messenger("see https://example.org", share={"link": "https://example.org"}), "see https://example.org"),
    ],
)
def test_own_words_are_kept(content, text):
    assert read(saved(content))[0] == [text, OWN]


MASKED = {
    "card number": ["4111 1111 1111 1111", "4111-1111-1111-1111", "378282246310005"],
    "account number": ["DE89 3704 0044 0532 0130 00", "gb82west12345698765432"],
    "phone number": ["+1 202 555 0143", "+44 (0)20 7946 0958", "(202) 555-0143", "0171/2345678", "06.12.34.56.78"],
    "number": ["202-555-0143", "555 0143", "31926819", "4111 1111 1111 1112", "٠٥٠١٢٣٤٥٦٧"],
    "mail address": ["ann.lee+club@example.dev", "zoë@müller.example"],
    "location": ["48.8584, 2.2945", "-33.8568,151.2153", "48°51'30\"N 2°17'40\"E", "https://maps.app.goo.gl/abc"],
}


@pytest.mark.parametrize(("kind", "secret"), [(kind, each) for kind in MASKED for each in MASKED[kind]])
def test_personal_data_is_masked_and_counted_unless_it_is_kept(kind, secret):
    rows = [{"speaker": who, "text": f"it is {secret} ok"} for who in ("Al", "Me")]
    replies, remarks = read(rows)

    assert replies == [f"it is [{kind}] ok"] and remarks.startswith(f"masked 2 {kind}")
    assert read(rows, keep_personal_data=True) == ([f"it is {secret} ok"], "")


@pytest.mark.parametrize(
    "text",
    ["on 12.03.2026 18:30", "2026-03-12", "1939-1945", "18.00 - 19.30", "1,250,000 or 2.500.000", "@ann, 3.5 4.5"],
)
def test_dates_times_and_amounts_stay(text):
    assert read([{"speaker": who, "text": text} for who in ("Al", "Me")]) == ([text], "")


def test_a_faq_is_not_private():
    answer = "Call +1 202 555 0143."
    assert read(saved(f"Q: Help?\nA: {answer}\nQ: Who?\nA: Us."), "A")[0] == [answer, "Us."]
    assert read([{"intents": [{"patterns": ["Help?"], "responses": [answer]}]}], "assistant")[0] == [answer]


def zipped(**members):
    with zipfile.ZipFile("export.zip", "w", zipfile.ZIP_DEFLATED) as archive:
        for name, content in members.items():
            archive.writestr(name, content)
    return "export.zip"


def test_a_zip_file_is_read_like_its_folder():
    file = zipped(**{"../chats/_chat.txt": android("<Media omitted>"), "IMG-1.jpg": bytes(100)})
    replies, remarks = read(file)

    assert replies == [OWN] and "(export.zip/chats/_chat.txt, line 2)" in remarks.replace("\\", "/")
    assert [path.name for path in Path().iterdir()] == ["export.zip"]
    with pytest.raises(DataError, match="export.zip looks like dialogue.*--assistant Me"):
        read(file, None)


def test_a_zip_file_that_is_too_large_or_damaged_is_refused(monkeypatch):
    monkeypatch.setattr(files, "_MAX_UNPACKED", 10**6)
    with pytest.raises(DataError, match="unpacks to 2 MB of text, but at most 1 MB"):
        read(zipped(**{"chat.txt": " " * 2 * 10**6}))

    content = Path(zipped(**{"chat.txt": android("hi")})).read_bytes()
    Path("export.zip").write_bytes(content[:50] + bytes(20) + content[70:])
    with pytest.raises(DataError, match="export.zip could not be unpacked"):
        read("export.zip")


QUESTION, ANSWER = {"role": "user", "content": "<image>Who?"}, {"role": "assistant", "content": "Kane."}


@pytest.mark.parametrize("assistant", [None, "assistant"])
@pytest.mark.parametrize(
    "row",
    [
        {"messages": [QUESTION, ANSWER], "images": ["1.jpg"]},
        {"messages": [QUESTION | {"audio": "1.wav"}, ANSWER]},
        {"messages": [QUESTION | {"content": [{"type": "video"}, {"type": "text", "text": "Who?"}]}, ANSWER]},
    ],
)
def test_rows_with_media_are_refused_for_that_reason(row, assistant):
    with pytest.raises(DataError, match="^the list has no examples; skipped 2 rows: images, audio and video") as caught:
        read([row, row], assistant)
    assert "--assistant" not in str(caught.value)

    replies, remarks = read([row, {"messages": [QUESTION, ANSWER]}], assistant)
    assert replies == ["Kane."] and "skipped 1 row: images, audio and video" in remarks
