"""The public surface of a release: names, signatures, op schemas, CLI options and environment variables.

``write.py`` stores it for the last release, and a test compares the current version with it.
"""

from __future__ import annotations

import argparse
import dataclasses
import importlib
import inspect
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

#: The modules that the manual shows. "" is the top-level package.
MODULES = ("", "ops", "reference")

#: Classes that users receive but never construct, and their internal methods.
GIVEN = {
    "AggregationDecision", "BackendReport", "DataError", "Exported", "FinetuneError", "FinetuneResult",
    "LayerReport", "NonFiniteError", "Pool",
}  # fmt: skip
INTERNAL = {
    "abandon", "activate", "begin", "drop_gradients", "end", "has_gradients_for_the_caller", "holds_what_is_saved_nowhere", "let_go",
    "name_sender", "see_output", "watched_by",
}  # fmt: skip


def surface() -> dict[str, dict[str, Any]]:
    import tsugi_kpool

    return {
        "names": {name: sorted(module.__all__) for name, module in _modules().items()},
        "arguments": dict(sorted(_callables())),
        "fields": _fields(tsugi_kpool.KPoolLoraConfig),
        "schemas": _schemas(),
        "options": {command: _options(parser) for command, parser in sorted(_commands().items())},
        "variables": _variables(Path(tsugi_kpool.__file__).parents[2]),
    }


def lost(old: dict[str, dict[str, Any]], new: dict[str, dict[str, Any]]) -> list[str]:
    """List the entries of the old surface that the new one lacks."""
    found = [f"{kind} {name}" for kind, entries in old.items() for name in entries if name not in new[kind]]
    shared = {kind: [name for name in entries if name in new[kind]] for kind, entries in old.items()}
    for kind in ("names", "variables"):
        found += [f"{name}.{each}" for name in shared[kind] for each in old[kind][name] if each not in new[kind][name]]
    for name in shared["arguments"]:
        before, now = old["arguments"][name], new["arguments"][name]
        missing = [each for each in before if each[0] not in {argument[0] for argument in now}]
        found += [f"{name} has no argument {each[0]}" for each in missing]
        before = [each for each in before if each not in missing]
        if now[: len(before)] != before and not _is_compatible(before, now):
            found.append(f"{name}({', '.join(map(''.join, before))}) is ({', '.join(map(''.join, now))})")
    for name in shared["fields"]:
        if old["fields"][name] != new["fields"][name]:
            found.append(f"field {name}={old['fields'][name]} is {new['fields'][name]}")
    for name in shared["schemas"]:
        (before, result), (now, result_now) = (each["schemas"][name].split(") -> ") for each in (old, new))
        added = now.removeprefix(before)
        if (
            result != result_now
            or not now.startswith(before)
            or any("=" not in a for a in added.split(",") if a.strip())
        ):
            found.append(f"{before}) is {now})")
    for command in shared["options"]:
        for option, (values, choices) in old["options"][command].items():
            spellings = {*option.split()}  # an option may gain aliases
            now = next((v for k, v in new["options"][command].items() if spellings <= {*k.split()}), None)
            if now is None or now[0] != values or (now[1] and not {*choices} <= {*now[1]}):
                found.append(f"{command} {option}")
    return found


def _is_compatible(before: list[list[str]], now: list[list[str]]) -> bool:
    """Return whether every call that was valid for the old signature means the same for the new one."""
    now = [a[:1] if a[:1] in before else a for a in now]  # a required argument may gain a default
    named = [[a for a in arguments if a[0] != "*"] for arguments in (before, now)]
    positional_count = next((k for k, a in enumerate(before) if a[0] == "*"), len(before))
    return (
        named[1][:positional_count] == named[0][:positional_count]
        and all(a in named[1] for a in named[0])
        and all(a in named[0] or a[1:] for a in named[1])
    )


def _modules() -> dict[str, Any]:
    import tsugi_kpool

    return {name: getattr(tsugi_kpool, name) if name else tsugi_kpool for name in MODULES}


def _callables() -> Iterator[tuple[str, list[list[str]]]]:
    """Yield the signatures of the functions and classes in ``__all__`` and of their public methods."""
    modules = _modules()
    for module, names in modules.items():
        for name in names.__all__:
            what = getattr(names, name)
            full = f"{module}.{name}" if module in ("ops", "reference") else name  # these two modules share names
            if name not in GIVEN | {"KPoolLoraConfig"} and callable(what):  # the config is covered by _fields
                yield full, _arguments(what)
            if inspect.isclass(what) and name in modules[""].__all__ and name != "KPoolLoraConfig":
                yield from ((f"{full}.{method}", _arguments(getattr(what, method))) for method in _own(what))


def _own(what: type) -> list[str]:
    """Return a class's public attributes, excluding those inherited from other packages."""
    bases = {base: base.__module__.startswith("tsugi_kpool") for base in what.__mro__}
    found = {name for base, is_ours in bases.items() if is_ours for name in vars(base)}
    foreign = {name for base, is_ours in bases.items() if not is_ours for name in dir(base)}
    return sorted(name for name in found - foreign - INTERNAL if not name.startswith("_"))


def _arguments(what: Any) -> list[list[str]]:
    """Return each argument's name and default, with "*" before keyword-only arguments. Empty for non-callables."""
    if not callable(what):
        return []
    found: list[list[str]] = []
    for p in inspect.signature(what).parameters.values():
        if p.kind is p.KEYWORD_ONLY and ["*"] not in found:
            found.append(["*"])
        found.append([p.name] if p.default is p.empty else [p.name, "=", _shown(p.default)])
    return found


def _shown(value: Any) -> str:
    return re.sub(r" at 0x[0-9a-f]+", "", repr(value))


def _fields(config: type) -> dict[str, str]:
    """Return the defaults of the config fields that this package adds to PEFT's."""
    from peft import LoraConfig

    inherited = {field.name for field in dataclasses.fields(LoraConfig)}
    own = [field.name for field in dataclasses.fields(config) if field.name not in inherited]
    return {name: _shown(getattr(config(), name)) for name in [*own, "r", "lora_alpha"]}


def _schemas() -> dict[str, str]:
    import torch

    from tsugi_kpool import ops

    found = {}
    for name in ops.__all__:
        try:
            found[name] = str(getattr(torch.ops.tsugi, name).default._schema)
        except AttributeError:
            continue  # not an operator
    return found


def _commands() -> dict[str, argparse.ArgumentParser]:
    """Capture each subcommand's parser, however the release builds it."""

    class Found(Exception):
        pass

    def caught(self: argparse.ArgumentParser, *_: Any, **__: Any) -> None:
        raise Found(self)

    original, argparse.ArgumentParser.parse_args = argparse.ArgumentParser.parse_args, caught
    try:
        importlib.import_module("tsugi_kpool.__main__").main(["doctor"])
    except Found as error:
        (commands,) = (a for a in error.args[0]._actions if isinstance(a, argparse._SubParsersAction))
        return dict(commands.choices)
    finally:
        argparse.ArgumentParser.parse_args = original
    raise RuntimeError("the commands have no parser")


def _options(parser: argparse.ArgumentParser) -> dict[str, list[Any]]:
    """Map each option to its ``nargs`` and choices."""
    return {
        " ".join(action.option_strings) or action.dest: [action.nargs, sorted(map(str, action.choices or ()))]
        for action in parser._actions
        if not isinstance(action, argparse._HelpAction)
    }


def _variables(checkout: Path) -> dict[str, list[str]]:
    """Return the environment variables that the sources mention."""
    sources = [*checkout.glob("python/tsugi_kpool/**/*.py"), *checkout.glob("src/**/*.rs")]
    pattern = r'"((?:TSUGI|KPOOL)_[A-Z_]+|LLAMA_CPP|OPENAI_API_KEY|NO_COLOR|XDG_CACHE_HOME)"'
    found = {name for path in sources for name in re.findall(pattern, path.read_text())}
    return {"environment": sorted(found)}
