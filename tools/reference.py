"""``python -m tools.reference``: write docs/options.md from the commands' parsers and the config classes."""

from __future__ import annotations

import argparse
import dataclasses
import inspect
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import tsugi_kpool
from tools.markdown import table
from tsugi_kpool.cli.options import make_parser

PAGE = Path(__file__).resolve().parent.parent / "docs" / "options.md"
INTRODUCTION = """# Options

This page lists every option of the commands and every field of the config classes. `python -m tools.reference` generates it from
the code.

The options of `train` are also the fields of `FinetuneConfig` and the keys of a `--config` file, with underscores in place of
hyphens: `--lora-r 32` is `FinetuneConfig(..., lora_r=32)` and `lora_r: 32`.
"""


def as_markdown(text: str) -> str:
    """Join the lines of a help text or a docstring, and convert its reStructuredText."""
    return re.sub(r":\w+:(?=`)", "", " ".join(text.split())).replace("``", "`").replace("%%", "%")


def commands() -> Iterator[tuple[str, argparse.ArgumentParser]]:
    (action,) = (each for each in make_parser()._actions if isinstance(each, argparse._SubParsersAction))
    return ((each.dest, action.choices[each.dest]) for each in action._choices_actions)


def option_rows(parser: argparse.ArgumentParser) -> Iterator[list[str]]:
    formatter: Any = parser.formatter_class(parser.prog)
    for action in parser._actions:
        if action.help == argparse.SUPPRESS or isinstance(action, argparse._HelpAction):
            continue
        name = action.metavar or action.dest.upper()
        if action.option_strings:  # argparse formats several spellings differently from version to version
            name = f"{action.option_strings[0]} {formatter._format_args(action, action.dest.upper())}"
        yield [f"`{str(name).strip()}`", as_markdown(formatter._expand_help(action))]


def field_rows(config: type) -> Iterator[list[str]]:
    """Describe the fields that the class declares itself, from the ``Args`` of its docstring."""
    arguments = str(inspect.getdoc(config)).partition("Args:\n")[2].partition("\n\n")[0]
    meanings = dict(re.findall(r"^    (\w+): (.*(?:\n {8}.*)*)", arguments, re.MULTILINE))
    for field in dataclasses.fields(config):
        if field.name in inspect.get_annotations(config):
            default = field.default_factory() if callable(field.default_factory) else field.default
            shown = repr(default).replace("'", '"')
            yield [f"`{field.name}`", f"`{shown}`", as_markdown(meanings[field.name])]


def page() -> str:
    """A command's table leaves out the options that an earlier command has with the same meaning."""
    parts = [INTRODUCTION]
    described: list[list[str]] = []
    for name, parser in commands():
        rows = [*option_rows(parser)]
        shared = [row[0].split()[0].rstrip("`") + "`" for row in rows if row in described]
        parts += [f"## {name}\n", as_markdown(str(parser.description)) + "\n"]
        parts.append(table(["Option", "Meaning"], (row for row in rows if row not in described)))
        if shared:
            parts.append(f"As above: {', '.join(shared)}.\n")
        described += rows
    for config in (tsugi_kpool.SyncConfig, tsugi_kpool.KPoolLoraConfig):
        parts += [f"## {config.__name__}\n", as_markdown(str(config.__doc__).splitlines()[0]) + "\n"]
        parts.append(table(["Field", "Default", "Meaning"], field_rows(config)))
    return "\n".join(parts)


if __name__ == "__main__":
    PAGE.write_text(page())
