"""``read_examples``: from a path or a Hub name to checked examples."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

from .columns import Columns, normalize
from .layouts import Example, to_example
from .report import DataError, Report, SkipRow, shorten
from .sources import Sources, is_hub_name, read_hub

#: Some files have a different key in every row.
_MAX_IGNORED_COLUMNS = 100


def read_examples(
    source: str | Path,
    report: Report,
    *,
    columns: Mapping[str, str] | None = None,
    encoding: str | None = None,
    config: str | None = None,
    split: str = "train",
    exclude: Path | None = None,
) -> Iterator[tuple[str, Example]]:
    """Yield the location and the content of each example, as ``{"messages": [...]}`` or ``{"text": ...}``.

    Args:
        source: A file, a folder, or the name of a data set on the Hugging Face Hub.
        report: Receives the counts of examples, and of everything that is skipped or ignored.
        columns: The columns of fields that have unusual names, such as ``{"answer": "Antwort"}``.
        encoding: The encoding of files that are not Unicode.
        config: The configuration of a Hub data set.
        split: The split of a Hub data set.
        exclude: A subfolder to leave out.

    Raises:
        DataError: The data is invalid or ambiguous, or has no examples.
    """
    path, matcher = Path(source).expanduser(), Columns(columns or {})
    if path.is_dir():
        rows = Sources(matcher, report, encoding).folder(path, exclude)
    elif path.is_file():
        rows = Sources(matcher, report, encoding).file(path)
    elif isinstance(source, str) and is_hub_name(source):
        rows = read_hub(source, config, split)
    else:
        problem = "is not a regular file" if path.exists() else "does not exist"
        raise DataError(f"{source} {problem}. Pass a file, a folder, or a Hub data set as owner/name")

    is_empty, ignored, last_names = True, set[str](), None
    for where, names, values in rows:
        try:
            indexes = matcher.match(names)
            example = to_example({field: values[index] for field, index in indexes.items()})
        except SkipRow as cause:
            report.add("skipped", "row", str(cause), where)
            continue
        except DataError as error:
            raise DataError(f"{where}: {error}") from None
        if names != last_names:
            last_names = names
            layout = "/".join(
                normalize(names[i]) for f, i in indexes.items() if f not in ("system", "context", "history")
            )
            for name in (name for i, name in enumerate(names) if i not in indexes.values() and name.strip()):
                if name not in ignored and len(ignored) < _MAX_IGNORED_COLUMNS:
                    ignored.add(name)
                    report.add("ignored", "column", "not part of the layout", shorten(repr(name)))
        if "messages" in example and example["messages"][-1]["role"] != "assistant":
            report.add("kept", "row", "messages after the last assistant turn are not trained on", where)
        report.layouts[layout] += 1
        is_empty = False
        yield where, example
    if is_empty:
        raise DataError("; ".join([f"{source} has no examples", *report.pop_remarks()]))
