"""Choose the files of a folder that hold one split of its data."""

import re
from collections.abc import Collection, Iterator
from pathlib import Path

from ..rows.report import Report

_FORMATS = {
    **dict.fromkeys((".csv", ".tsv", ".tab", ".psv"), "table"),
    **dict.fromkeys((".json", ".jsonl", ".ndjson"), "json"),
    **dict.fromkeys((".txt", ".text"), "text"),
    **dict.fromkeys((".md", ".mdx", ".markdown", ".rst"), "document"),
    **dict.fromkeys((".parquet", ".pq"), "parquet"),
    **dict.fromkeys((".arrow", ".feather"), "arrow"),
    **dict.fromkeys((".xlsx", ".xlsm"), "workbook"),
}
#: Formats that folders have from format 6 on.
_DOCUMENTS = {".pdf": "pdf", ".docx": "word", ".html": "html", ".htm": "html", ".xhtml": "html"}
_LATER_SUFFIXES = (".mdx", ".markdown", ".arrow", ".feather")
_NOT_DATA = re.compile(r"(readme|license|dataset_infos?|dataset_dict)(\.\w+)?|cache-\w+\.arrow", re.IGNORECASE)
_VALIDATION = ("validation", "valid", "val", "dev", "eval")
_SPLITS = {"train", "test", *_VALIDATION}


def format_of(path: Path) -> str | None:
    return _FORMATS.get(Path(re.sub(r"\.(gz|xz|zstd?)$", "", path.name.lower())).suffix)


def document_format_of(path: Path) -> str | None:
    return _DOCUMENTS.get(path.suffix.lower())


def is_prose(path: Path) -> bool:
    return format_of(path) in ("text", "document") or document_format_of(path) is not None


def is_about_the_folder(path: Path) -> bool:
    return _NOT_DATA.fullmatch(path.name) is not None


def spellings_of(split: str, present: Collection[str]) -> set[str]:
    """Return which of the present names mean this split. Validation rows stand in for a test split that is absent."""
    if split in present:
        return {split}
    return set(present) & {*_VALIDATION} if split in _SPLITS - {"train"} else set()


def is_documentation(files: Collection[Path]) -> bool:
    """Return whether most data files are pages, beside which a JSON file is likely to be a site's configuration."""
    kinds = [format_of(path) for path in files if not is_about_the_folder(path)]
    return 2 * kinds.count("document") > len(kinds) - kinds.count(None)


def visible_files(folder: Path, exclude: Path | None) -> list[Path]:
    excluded = exclude.resolve() if exclude and folder.resolve() in exclude.resolve().parents else None
    found = []
    for path in folder.rglob("*"):
        is_hidden = any(part.startswith((".", "~$", "__MACOSX")) for part in path.relative_to(folder).parts)
        if not (is_hidden or path.is_dir() or excluded in path.resolve().parents):
            found.append(path)
    return sorted(found, key=lambda path: path.parts)


def files_of_split(
    folder: Path, files: list[Path], split: str, report: Report, with_documents: bool = False
) -> Iterator[Path]:
    """Yield the data files of a split, or all of them if their names show no splits."""
    has_pages = is_documentation(files)
    words = {}
    for path in files:
        is_page = has_pages and path.parent != folder and path.stem.lower() == "readme"
        is_state = path.name == "state.json" and path.with_name("dataset_info.json").exists()
        is_known = format_of(path) or (with_documents and document_format_of(path))
        if not is_known or is_state or (is_about_the_folder(path) and not is_page):
            report.add("ignored", "file", "not a data file", str(path))
        else:
            words[path] = _words(path.relative_to(folder))

    present = set[str]().union(*words.values())
    wanted = spellings_of(split.lower(), present)
    has_splits = bool(wanted) and bool(present & _SPLITS - wanted)
    cause = "not the training split, see --eval-data" if split == "train" else f"not the {split} split"
    for path, own in words.items():
        if own & wanted or not has_splits:
            yield path
        else:
            report.add("ignored", "file", cause, str(path))


def _words(path: Path) -> set[str]:
    """Return the words of a path that may name a split. The title of a text, such as "by-train", has none."""
    if format_of(path) == "document" or document_format_of(path):
        return set(map(str.lower, path.parts[:-1]))
    if format_of(path) == "text":
        return set(re.split(r"[/.]|[-_](?=data|set|\d)", path.as_posix().lower()))
    return set(re.findall("[a-z]+", path.as_posix().lower()))


def legacy_files(folder: Path, files: list[Path], report: Report) -> Iterator[Path]:
    """Yield the files that the runs of earlier releases have read, whatever split they asked for."""
    words = {path: set(re.findall("[a-z]+", path.relative_to(folder).as_posix().lower())) for path in files}
    has_splits = any("train" in own for own in words.values())
    for path, own in words.items():
        if format_of(path) is None or path.suffix in _LATER_SUFFIXES or is_about_the_folder(path):
            report.add("ignored", "file", "not a data file", str(path))
        elif has_splits and "train" not in own and own & _SPLITS:
            report.add("ignored", "file", "not the training split, see --eval-data", str(path))
        else:
            yield path
