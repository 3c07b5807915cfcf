"""Find the utterances of a file, a folder or rows, in whichever form they are."""

import json
import tempfile
import zipfile
import zlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from ...util.texts import first_line
from ..files import folders
from ..files.decoding import find_encoding, lines_of, open_text
from ..files.documents.word import is_word
from ..files.json_files import looks_like_json
from ..files.sources import Sources
from ..files.workbooks import is_workbook
from ..rows.report import DataError
from .prefixes import read_prefixed
from .records import read_records
from .utterances import Utterance
from .whatsapp import read_whatsapp

#: The most bytes of text in an export's ZIP file. A small file can unpack to any size.
_MAX_UNPACKED = 1_000_000_000
_TEXTS = (".txt", ".json", ".csv")


def read_lines(lines: Sequence[tuple[str, str]], name: str) -> list[Utterance]:
    return read_whatsapp(lines, name) or read_prefixed(lines, name)


def read_file(path: Path, sources: Sources, chosen: Mapping[str, str]) -> list[Utterance]:
    if folders.format_of(path) in ("text", "document") and "speaker" not in chosen:
        with open_text(path, find_encoding(path, sources.encoding, sources.report)) as file:
            numbered = enumerate(lines_of(file, str(path)), 1)
            lines = [(f"{path}, line {number}", line.rstrip("\n")) for number, line in numbered]
        is_json = looks_like_json("\n".join(line for _, line in lines[:100]))
        if not is_json and (utterances := read_lines(lines, str(path))):
            return utterances
    return read_records(sources.file(path), chosen, sources.report)


def read_folder(folder: Path, exclude: Path | None, sources: Sources, chosen: Mapping[str, str]) -> Iterator[Utterance]:
    """An export also holds pictures, and lists of its users. A damaged file is reported with its cause."""
    files = folders.visible_files(folder, exclude)
    names = _slack_users(folder / "users.json")
    for path in folders.files_of_split(folder, files, sources.split, sources.report):
        try:
            utterances, problem = read_file(path, sources, chosen), str(path)
        except DataError as error:
            utterances, problem = [], str(error)
        if any(each.speaker and each.text for each in utterances):
            yield from (each._replace(speaker=names.get(each.speaker, each.speaker)) for each in utterances)
        else:
            sources.report.add("ignored", "file", "no dialogue", problem)


def is_archive(path: Path) -> bool:
    return zipfile.is_zipfile(path) and not (is_workbook(path) or is_word(path))


def read_archive(path: Path, sources: Sources, chosen: Mapping[str, str]) -> list[Utterance]:
    """Read an export's ZIP file like its folder. Its pictures are not unpacked."""
    with tempfile.TemporaryDirectory() as folder:
        _unpack(path, Path(folder))
        utterances = list(read_folder(Path(folder), None, sources, chosen))

    sources.report.rename(folder, str(path))
    return [each._replace(where=each.where.replace(folder, str(path), 1)) for each in utterances]


def _unpack(path: Path, folder: Path) -> None:
    try:
        with zipfile.ZipFile(path) as archive:
            members = [each for each in archive.infolist() if each.filename.lower().endswith(_TEXTS)]
            size = sum(each.file_size for each in members)  # zipfile never reads more than this
            if size > _MAX_UNPACKED:
                raise DataError(
                    f"{path} unpacks to {size / 1e6:,.0f} MB of text, but at most {_MAX_UNPACKED // 10**6:,} MB are "
                    "read. Unpack it, and pass the files of some chats"
                )
            archive.extractall(folder, members)
    except (zipfile.BadZipFile, zlib.error, EOFError, OSError, RuntimeError) as error:  # the last for a password
        raise DataError(f"{path} could not be unpacked: {first_line(error)}") from None


def _slack_users(file: Path) -> dict[str, str]:
    """Return the names for the IDs, which are all that some of Slack's messages have."""
    try:
        return {user["id"]: user.get("real_name") or user["name"] for user in json.loads(file.read_bytes())}
    except (OSError, ValueError, LookupError, TypeError, AttributeError):
        return {}
