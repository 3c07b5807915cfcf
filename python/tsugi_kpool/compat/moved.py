"""Forwarding of modules and names that released versions had elsewhere, for old imports and pickles.

This module is imported only when a module has no file, or when a package that was once a module lacks a name.
"""

import configparser
import functools
import importlib.util
import sys
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

PACKAGE = "tsugi_kpool."
_table = configparser.ConfigParser()
_table.read_string(Path(__file__).with_suffix(".ini").read_text(encoding="utf-8"))
#: Old module -> the modules that have its names now.
HOMES = {old: homes.split() for old, homes in _table["modules"].items()}
AGGREGATOR_NAMES = {("sync", "Aggregator"), ("distributed.released", "ReleasedAggregator")}


def find_spec(name: str) -> ModuleSpec | None:
    """Return the spec of a forwarding module, if ``name`` used to exist."""
    old = name.removeprefix(PACKAGE)
    is_package = any(each.startswith(f"{old}.") for each in HOMES)
    return ModuleSpec(name, _Loader(), is_package=is_package) if old in HOMES else None


def look_up(module: str, name: str) -> Any:
    """Return what ``name`` was in an old module, or raise AttributeError."""
    old = module.removeprefix(PACKAGE)
    homes = (vars(importlib.import_module(PACKAGE + home)) for home in HOMES[old])  # lazy: some are pool modules
    if name == "__all__":
        public = (each for home in homes for each in home.get("__all__", home) if not each.startswith("_"))
        return _table["exports"].get(old, "").split() or sorted(set(public))
    if not name.startswith("__"):  # the import system probes every module for such names
        if hasattr(sys.modules[module], "__path__") and importlib.util.find_spec(f"{module}.{name}"):
            return importlib.import_module(f"{module}.{name}")
        new = "LegacyAggregator" if (old, name) in AGGREGATOR_NAMES else name
        for home in homes:
            if new in home:
                return home[new]
    raise AttributeError(f"module {module!r} has no attribute {name!r}")


def pool_config_attribute(config: Any, name: str) -> Any:
    """Return an attribute of the ``KPoolLoraConfig(all_learn=True)`` that corresponds to a ``SyncConfig``."""
    if not name.startswith("_"):
        fields = {"n_adapters": config.num_fragments, "k_active": min(config.fragments_per_sync, config.num_fragments)}
        equivalent = importlib.import_module(PACKAGE + "pool.config").KPoolLoraConfig(all_learn=True, **fields)
        vars(equivalent).update(vars(config))
        if hasattr(equivalent, name):
            return getattr(equivalent, name)
    raise AttributeError(f"'SyncConfig' object has no attribute {name!r}")


class _Loader(Loader):
    """Creates a module that resolves its names with :func:`look_up`."""

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = functools.partial(look_up, module.__name__)
