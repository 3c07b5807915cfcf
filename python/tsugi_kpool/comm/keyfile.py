"""Reads a key file: 64 hexadecimal digits in a regular file that only its owner can access."""

import codecs
import os
import stat
import string

from ..util import system

_DIGITS = 64
#: Maximum file size, including whitespace around the digits.
_MAX_BYTES = 256
_FORMAT = f"a key is {_DIGITS} hexadecimal digits"
_FILE_TYPES = {stat.S_IFDIR: "directory", stat.S_IFIFO: "FIFO", stat.S_IFSOCK: "socket"}


def read_key(path: str | os.PathLike[str]) -> str:
    """Return the key in ``path`` as lowercase hexadecimal digits. Error messages never include the file's contents.

    Symbolic links are followed, since secrets are often mounted that way. On Windows, where access control lists
    protect files, the owner and mode are not checked.

    Raises:
        OSError: if the file cannot be read.
        ValueError: if it is not a private regular file, or does not contain a key.
    """
    try:
        _check_file(os.stat(path))  # opening a device can have side effects
        # Check the descriptor too, and do not block, in case the path has been replaced in the meantime.
        with open(path, "rb", opener=lambda name, flags: os.open(name, flags | getattr(os, "O_NONBLOCK", 0))) as file:
            _check_file(os.fstat(file.fileno()))
            return _parse(file.read(_MAX_BYTES + 1))
    except ValueError as error:
        raise ValueError(f"key file {os.fspath(path)}: {error}") from None


def _check_file(status: os.stat_result) -> None:
    if not stat.S_ISREG(status.st_mode):
        raise ValueError(f"it is a {_FILE_TYPES.get(stat.S_IFMT(status.st_mode), 'device')}, not a regular file")
    if not hasattr(os, "geteuid"):
        return
    if status.st_uid not in (os.geteuid(), 0):
        raise ValueError(
            f"it belongs to user {status.st_uid}, who could change it; it must belong to this process's user, "
            f"{os.geteuid()}, or to root"
        )
    if (mode := stat.S_IMODE(status.st_mode)) & 0o077:
        raise ValueError(f"its mode is {mode:04o}, but only its owner may have access; run chmod 600 on it")


def _parse(data: bytes) -> str:
    how = f"generate one with: {system.key_command()}"
    if len(data) > _MAX_BYTES:
        raise ValueError(f"it has more than {_MAX_BYTES} bytes, but {_FORMAT}")
    if data.startswith((codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise ValueError("it begins with a byte order mark (BOM): save it as plain ASCII")
    try:
        text = data.strip(b" \t\n\r\f").decode()
    except UnicodeDecodeError:
        raise ValueError(f"it is not text, but {_FORMAT}; {how}") from None
    if not text:
        raise ValueError(f"it is empty; {how}")
    if (lines := text.count("\n") + 1) > 1:
        raise ValueError(
            f"it has {lines} lines, but a key is one line of {_DIGITS} hexadecimal digits, without comments"
        )
    for position, character in enumerate(text, 1):
        if character not in string.hexdigits:
            raise ValueError(f"character {position} is not a hexadecimal digit (0-9, a-f, A-F), but {_FORMAT}; {how}")
    if len(text) != _DIGITS:
        raise ValueError(f"it has {len(text)} hexadecimal digits, but a key has {_DIGITS}; {how}")
    if len(set(text.lower())) == 1:
        raise ValueError(f"all its digits are the same, which is not a secure key; {how}")
    return text.lower()
