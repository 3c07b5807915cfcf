"""Refuse a folder of which only a few notes would be trained."""

from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from ..rows.report import Unrecognized, shorten
from .folders import document_format_of, format_of

_SOURCE_CODE = set(
    ".py .pyi .ipynb .js .jsx .ts .tsx .java .kt .c .h .cc .cpp .hpp .cs .go .rs .rb .php .swift .sh .sql".split()
)
_MAIL = {".eml", ".mbox", ".msg", ".pst"}
#: What pages embed, and what a browser also saves beside one.
_PICTURES = set(".png .jpg .jpeg .gif .svg .webp .avif .ico".split())
_ASSETS = {"document": _PICTURES, "html": _PICTURES | set(".css .js .download .woff .woff2 .ttf .eot .map".split())}
_LISTED = 8


def unsupported(path: Path) -> str | None:
    """Say what a file is, if people often try to train such files."""
    if path.suffix.lower() in _SOURCE_CODE:
        return "source code is not supported"
    return "mail is not supported" if path.suffix.lower() in _MAIL else None


def check_share(folder: Path, read: Sequence[Path], left_out: Sequence[Path], causes: Sequence[str]) -> None:
    """Raise if most files are left out. ``causes`` say why some of them could not be read."""
    formats = {format_of(path) or document_format_of(path) for path in read}
    assets = {suffix for name, suffixes in _ASSETS.items() if name in formats for suffix in suffixes}
    left_out = [path for path in left_out if path.suffix.lower() not in assets]
    if (len(left_out), _size(left_out)) <= (len(read), _size(read)):
        return

    kinds = dict.fromkeys(filter(None, map(unsupported, left_out)))
    reasons = "".join(f"; {each}" for each in [*kinds, *(shorten(cause, 300) for cause in causes[:1])])
    remedy = "Pass the files to train in a folder of their own, or train them anyway with --run-format 5"
    raise Unrecognized(
        f"{folder} has {_by_suffix(read) or 'no file'} to train, but would leave out {_by_suffix(left_out)}{reasons}"
        + f". {remedy}" * bool(read)
    )


def _size(files: Sequence[Path]) -> int:
    return sum(path.stat().st_size for path in files if path.exists())


def _by_suffix(files: Sequence[Path]) -> str:
    counts = Counter(path.suffix.lower() or "without a suffix" for path in files).most_common()
    listed = [f"{count:,} {suffix}" for suffix, count in counts[:_LISTED]]
    others = sum(count for _, count in counts[_LISTED:])
    return ", ".join(listed + [f"{others:,} others"] * bool(others))
