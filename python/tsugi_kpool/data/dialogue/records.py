"""Dialogue in the rows of a table, or in the JSON of Telegram, Discord, Slack, Messenger or ChatGPT."""

import contextlib
import itertools
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from ..files.arrow import Row
from ..rows.columns import Columns, Layout
from ..rows.fields import Field, UnknownLayout, listed, normalize
from ..rows.messages import MEDIA, MEDIA_NAME, is_media
from ..rows.report import DataError, Report
from ..rows.values import is_blank, parsed
from .prefixes import read_prefixed
from .times import read_times
from .utterances import Utterance

Record = Mapping[str, object]

#: The names of each field, with the best first.
NAMES = {
    "speaker": "user_profile speaker role from sender sender_name sendername author character talker username user "
    "name who",
    "text": "text content message line utterance msg body value dialogue dialog sentence",
    "time": "date_unixtime timestamp_ms timestamp ts datetime created_at create_time createtime date time",
    "thread": "thread_ts conversation_id conversationid thread thread_id chat_id dialogue_id dialog_id session_id "
    "conversation session channel scene episode episode_no",
}
_LISTS = ("messages", "chat_messages", "conversations", "conversation", "turns", "utterances", "dialogue", "dialog")
#: ChatGPT's marks for the sources that it shows beside a text: private characters, or in older chats "【13†source】".
_CITATION = re.compile(r" ?(?:\ue200[^\ue200\ue201]*\ue201|\u200b?【[\d:]+†[^【】]*】\u200b?)")
_TREES = ("mapping", "chats", "intents")
#: What people have written, as opposed to joins, calls and pins: Discord's types, and Slack's subtypes.
_DISCORD_TYPES = ("Default", "Reply")
_SLACK_SUBTYPES = (None, "thread_broadcast", "file_share", "me_message", "bot_message")
#: Messenger writes these in place of a message, and has no key for them.
_MESSENGER_NOTICE = re.compile(
    r"Reacted .{1,20} to your message|Liked a message|.{1,80} (sent (an attachment|a (live )?location|a photo)|"
    r"(created|voted for .{1,200} in|removed .{1,200} in) (a|the) poll.*|pinned a message|unsent a message)\.?"
)
#: The keys under which exports list a message's files.
_ATTACHMENTS = ("photo", "photos", "file", "files", "attachments", "videos", "audio_files", "gifs", "media")


class RecordColumns(Columns):
    """Recognizes the rows that may hold dialogue, so that the header of a table is found."""

    def _match(self, names: tuple[str, ...]) -> Layout:
        keys = [normalize(name) for name in names]
        wanted = {field: _names_of(field, self.given) for field in NAMES} | {"messages": [*_LISTS, *_TREES]}
        found = {field: [keys.index(name) for name in own if name in keys] for field, own in wanted.items()}
        if not (found["text"] or found["messages"]):
            raise UnknownLayout(f"no dialogue: found {listed(names)}. Pass --columns speaker=NAME,text=NAME")
        return Layout({field: Field.of(columns[0]) for field, columns in found.items() if columns}, "dialogue")


def read_records(rows: Iterable[Row], chosen: Mapping[str, str], report: Report) -> list[Utterance]:
    """Return the utterances of one file. ``chosen`` has the user's names of the fields."""
    utterances, stamps, keys = list[Utterance](), list[str](), dict[str, None]()
    for number, (where, names, values) in enumerate(rows):
        row = _normalized(zip(names, values))
        messages = _of_row(where, row, chosen, f"{where} {number}")
        if _is_about_media(row, [record for _, record, _ in messages], chosen):
            report.add("skipped", "row", MEDIA, where)
            continue

        for place, record, thread in messages:
            utterances.append(_utterance(place, record, chosen, thread)._replace(is_public="intents" in row))
            if utterances[-1].text and any(record.get(key) for key in _ATTACHMENTS):
                report.add("ignored", "attachment", "only the text beside it is trained", place)
            stamps.append(_stamp_of(record, chosen))
            keys |= dict.fromkeys(record)

    for name in chosen.values():
        if utterances and normalize(name) not in keys:
            raise DataError(f"{utterances[0].where}: --columns names {name!r}, but the columns are {listed([*keys])}")

    times = read_times(stamps)
    for utterance, stamp, time in zip(utterances, stamps, times):
        if stamp and time is None:
            report.add("ignored", "time", "not understood, so no pause is seen there", f"{utterance.where}: {stamp!r}")
    return [utterance._replace(time=time) for utterance, time in zip(utterances, times)]


def file_of(where: str) -> str:
    """Return the file of a row's location, such as "chat.csv, line 3"."""
    return where.rpartition(", line")[0] or where.rpartition(", ")[0]


def _normalized(pairs: Iterable[tuple[object, object]]) -> Record:
    return {normalize(str(key)): value for key, value in pairs}


def _of_row(where: str, row: Record, chosen: Mapping[str, str], own: str) -> list[tuple[str, Record, str]]:
    """Return the location, the record and the thread of each message. ``own`` names a thread of only this row."""
    nested = [
        (f"{where}, message {number}", _normalized(record.items()), f"{own} {index}")
        for index, records in enumerate(_threads_in(row))
        for number, record in enumerate(records, 1)
    ]
    if nested:
        return nested
    if not row.keys().isdisjoint(_names_of("speaker", chosen)):
        file = file_of(where)
        return [(where, row, str(Path(file).parent) if "ts" in row else file)]  # Slack writes a file for each day

    lines = [(where, line) for line in _text_of(_field(row, "text", chosen)).split("\n")]
    key = _names_of("text", chosen)[0]
    found = read_prefixed(lines, own)
    return [(where, {"speaker": each.speaker, key: each.text}, each.thread) for each in found] or [(where, row, own)]


def _is_about_media(row: Record, records: Sequence[Record], chosen: Mapping[str, str]) -> bool:
    """Return whether a row is for a model that sees or hears. An export's picture is only that of its group."""
    if any(_field(record, "time", chosen) for record in records):
        return False
    parts = (part for record in records for part in _records(_field(record, "text", chosen)))
    has_part = any(MEDIA_NAME.fullmatch(str(part.get("type"))) for part in parts)
    return has_part or any(is_media(name, value) for each in (row, *records) for name, value in each.items())


def _threads_in(row: Record) -> Iterator[list[Record]]:
    """Yield the lists of messages that a row holds."""
    chats = row.get("chats")
    if isinstance(mapping := row.get("mapping"), dict):
        yield _shown_by_chatgpt(mapping, row.get("current_node"))
    elif isinstance(chats, dict):  # Telegram's export of an account
        yield from (_records(chat.get("messages")) for chat in _records(chats.get("list")))
    elif intents := _records(row.get("intents")):
        yield from (thread for intent in intents for thread in _of_intent(intent))
    else:
        yield from itertools.islice(filter(None, (_records(row.get(name)) for name in _LISTS)), 1)


def _record(value: object) -> Record:
    return value if isinstance(value, dict) else {}


def _records(value: object) -> list[Record]:
    value = parsed(value)
    return [each for each in value if isinstance(each, dict)] if isinstance(value, list) else []


def _shown_by_chatgpt(nodes: Mapping[str, object], last: object) -> list[Record]:
    """Follow the branch that was shown last. Its times are left out, because a pause does not end such a chat."""
    remaining, records = dict(nodes), list[Record]()
    node = remaining.pop(str(last or next(reversed(remaining), "")), None)
    while isinstance(node, dict):
        message = _record(node.get("message"))
        role, parts = _record(message.get("author")).get("role"), _record(message.get("content")).get("parts")
        is_hidden = _record(message.get("metadata")).get("is_visually_hidden_from_conversation")
        if role in ("user", "assistant") and message.get("recipient", "all") == "all" and not is_hidden:
            texts = [part for part in parts if isinstance(part, str)] if isinstance(parts, list) else []
            records.append({"role": role, "text": _CITATION.sub("", "\n".join(texts))})
        node = remaining.pop(str(node.get("parent")), None)
    return records[::-1]


def _of_intent(intent: Record) -> Iterator[list[Record]]:
    """A chatbot's ``intents.json`` has wordings and replies, of which each wording gets one."""
    patterns, responses = intent.get("patterns"), intent.get("responses")
    if isinstance(patterns, list) and isinstance(responses, list):
        for pattern, response in zip(patterns, itertools.cycle(responses)):
            yield [{"role": "user", "text": pattern}, {"role": "assistant", "text": response}]


def _utterance(where: str, record: Record, chosen: Mapping[str, str], thread: str) -> Utterance:
    speaker, text = _name_of(_field(record, "speaker", chosen)), _text_of(_field(record, "text", chosen))
    if "timestamp_ms" in record:  # Messenger writes each byte of UTF-8 as a character
        with contextlib.suppress(UnicodeError):
            speaker, text = (each.encode("latin-1").decode() for each in (speaker, text))

    if "ts" in record:  # Slack escapes these three
        text = text.replace("&lt;", "<").replace("&gt;", ">").replace("&amp;", "&")

    thread += f" {_text_of(_field(record, 'thread', chosen))}"
    return Utterance(where, speaker, "" if _is_notice(record, text) else text, None, thread)


def _stamp_of(record: Record, chosen: Mapping[str, str]) -> str:
    if "time" not in chosen and "date" in record and "time" in record:
        return f"{record['date']} {record['time']}"
    return _text_of(_field(record, "time", chosen))


def _names_of(field: str, chosen: Mapping[str, str]) -> list[str]:
    return [normalize(chosen[field])] if field in chosen else NAMES[field].split()


def _field(record: Record, field: str, chosen: Mapping[str, str]) -> object:
    values = (record[name] for name in _names_of(field, chosen) if name in record)
    return next((value for value in values if not is_blank(value)), None)


def _is_notice(record: Record, text: str) -> bool:
    is_discord = isinstance(record.get("author"), dict) and record.get("type", "Default") not in _DISCORD_TYPES
    is_slack = "ts" in record and record.get("subtype") not in _SLACK_SUBTYPES
    is_marked = record.get("type") == "service" or any(key in record for key in ("forwarded_from", "via_bot"))
    is_messenger = "sender_name" in record or "sendername" in record
    return is_discord or is_slack or is_marked or (is_messenger and _is_messengers_notice(record, text))


def _is_messengers_notice(record: Record, text: str) -> bool:
    """A shared link is the sender's own message only if the text has it."""
    is_shared = "share" in record and str(_record(record["share"]).get("link")) not in text
    is_unsent = record.get("is_unsent") or record.get("isunsent")
    is_event = "call_duration" in record or "users" in record
    return bool(is_shared or is_unsent or is_event or _MESSENGER_NOTICE.fullmatch(text))


def _name_of(speaker: object) -> str:
    if isinstance(speaker, dict):
        names = (speaker.get(key) for key in ("real_name", "name", "username", "role", "id"))
        speaker = next(filter(None, names), None)
    return _text_of(speaker)


def _text_of(value: object) -> str:
    """Telegram cuts a text into parts where its style changes."""
    if isinstance(value, list):
        return "".join(str(part.get("text", "") if isinstance(part, dict) else part) for part in value).strip()
    return "" if is_blank(value) or isinstance(value, dict) else str(value).strip()
