"""Import hooks that let PEFT load pools, and apply ``TSUGI_KPOOL_BACKEND``.

torch calls ``autoload`` on import, through a ``torch.backends`` entry point. Every program that uses torch therefore runs this
module, so it imports neither torch nor PEFT, and defers its work until they are imported.
"""

from __future__ import annotations

import atexit
import functools
import importlib
import os
import sys
from types import ModuleType

TYPE_CHECKING = False  # as in __init__.py
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

VARIABLE = "TSUGI_KPOOL_BACKEND"


@functools.cache  # called by both the package and torch
def autoload() -> None:
    """Install the import hooks."""
    _after_import("torch._ops", _register_lazy_ops)
    _after_import("peft.mapping", _register_pool_config)
    # Single agent only: with several, each counts just its own restarts.
    if os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0" and os.environ.get("GROUP_WORLD_SIZE") == "1":
        _after_import("torch.distributed.rendezvous", _isolate_restart)
    # Accept any case, and the whitespace and quotes that .env files leave in.
    if backend := os.environ.get(VARIABLE, "").strip(" \t\r\n'\"").lower():
        _after_import("peft.tuners.tuners_utils", functools.partial(_enable_backend, backend))


def _isolate_restart(rendezvous: Any, is_new: bool) -> None:
    """Use a new key prefix after a torchrun restart, since its store still holds the addresses of the dead workers."""
    create = rendezvous._create_c10d_store

    @functools.wraps(create)
    def create_prefixed(*args: Any, **kwargs: Any) -> Any:
        from torch._C._distributed_c10d import PrefixStore

        return PrefixStore(f"restart {os.environ['TORCHELASTIC_RESTART_COUNT']}", create(*args, **kwargs))

    rendezvous._create_c10d_store = create_prefixed


def _register_lazy_ops(torch_ops: Any, is_new: bool) -> None:
    """Add a placeholder for ``torch.ops.tsugi`` that loads the native library on first use."""
    ops = torch_ops.ops

    class LazyOps(ModuleType):
        def __getattr__(self, name: str) -> Any:
            if name.startswith("__"):
                raise AttributeError(name)
            if vars(ops).get("tsugi") is self:
                del ops.tsugi  # torch creates the real namespace
            importlib.import_module("tsugi_kpool.ops")
            return getattr(ops.tsugi, name)

    if "tsugi" not in vars(ops):
        ops.tsugi = LazyOps("torch.ops.tsugi")


class _LazyConfigMapping(dict):
    """PEFT's mapping from ``peft_type`` to config class, which imports the pool's config on demand."""

    def __missing__(self, name: str) -> Any:
        if name == "KPOOL":
            importlib.import_module("tsugi_kpool.pool.tuner")  # registers the config
        if name in self:
            return self[name]
        raise KeyError(name)


def _register_pool_config(mapping: Any, is_new: bool) -> None:
    if is_new:
        mapping.PEFT_TYPE_TO_CONFIG_MAPPING = _LazyConfigMapping(mapping.PEFT_TYPE_TO_CONFIG_MAPPING)
    else:  # other modules already hold the original mapping
        importlib.import_module("tsugi_kpool.pool.tuner")


def _enable_backend(backend: str, tuners_utils: Any, is_new: bool) -> None:
    """Call ``use_backend(backend=backend)`` just before PEFT injects its first adapter."""
    inject = tuners_utils.BaseTuner.inject_adapter

    @functools.cache
    def enable() -> None:
        # Validate only now: libraries treat an error during `import torch` as torch being missing.
        try:
            report = importlib.import_module("tsugi_kpool.backend").use_backend(backend=backend)
        except (RuntimeError, ValueError) as error:
            raise type(error)(f"{VARIABLE}={backend}: {error}") from None
        if backend != "peft" and os.environ.get("RANK", "0") == "0":
            atexit.register(_print_summary, f"{VARIABLE}={backend}", report)

    @functools.wraps(inject)
    def inject_adapter(*args: Any, **kwargs: Any) -> Any:
        enable()
        return inject(*args, **kwargs)

    tuners_utils.BaseTuner.inject_adapter = inject_adapter


def _print_summary(setting: str, report: Any) -> None:
    """Print the call counts, since a program configured by the variable has no report to print."""
    fast, by_peft = report.fast_calls, report.fallback_calls
    reasons = "".join(f"\n  {count:,}: {reason}" for reason, count in by_peft.items())
    print(
        f"{setting}: tsugi-kpool computed {fast:,} calls of LoRA layers, PEFT {sum(by_peft.values()):,} (not counting "
        f"calls under torch.compile){reasons}",
        file=sys.stderr,
    )


def _after_import(name: str, callback: Callable[[Any, bool], None]) -> None:
    """Call ``callback(module, is_new)`` once the module is imported. ``is_new`` is False if it already was."""
    if name in sys.modules:
        callback(sys.modules[name], False)
    else:
        sys.meta_path.insert(0, _PostImportHook(name, callback))


class _PostImportHook:
    """A finder that delegates to the others, and runs a callback after one module has been executed."""

    def __init__(self, name: str, callback: Callable[[Any, bool], None]):
        self.name, self.callback = name, callback

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        if name != self.name:
            return None
        others = (finder.find_spec(name, path, target) for finder in sys.meta_path if finder is not self)
        spec = next(filter(None, others), None)
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def exec_module(module: Any) -> None:
                execute(module)
                if self in sys.meta_path:
                    sys.meta_path.remove(self)
                    self.callback(module, True)

            spec.loader.__dict__["exec_module"] = exec_module
        return spec
