"""Imports obstore so that it also works in a forked process.

obstore's native library starts one I/O runtime, which does not survive a fork: a child that uses it hangs, and can crash
its parent. A copy of the library that is loaded from another path has a runtime of its own.
"""

import importlib
import os
import shutil
import sys
import tempfile
import threading
from typing import Any

from ..comm.errors import SyncError

# Both are keyed by process ID.
_classes: dict[int, Any] = {}
_locks: dict[int, threading.Lock] = {}


def s3_store_class() -> Any:
    """Return an ``obstore.store.S3Store`` class that is safe to use in this process."""
    pid = os.getpid()
    with _locks.setdefault(pid, threading.Lock()):
        if pid not in _classes:
            try:  # if obstore is already loaded, a parent process may have started its runtime
                _classes[pid] = _import_copy() if sys.modules.get("obstore") and hasattr(os, "fork") else _import()
            except ImportError as error:
                raise SyncError(
                    f"s3:// addresses need obstore, which cannot be imported ({error}). Run "
                    "`pip install 'tsugi-kpool[s3]'` with Python 3.11 or newer"
                ) from error
        return _classes[pid]


def _import() -> Any:
    return importlib.import_module("obstore.store").S3Store


def _import_copy() -> Any:
    with tempfile.TemporaryDirectory() as folder:
        shutil.copytree(sys.modules["obstore"].__path__[0], os.path.join(folder, "obstore"))
        original = _remove_modules()
        sys.path.insert(0, folder)
        try:
            return _import()
        finally:
            sys.path.remove(folder)
            _remove_modules()
            sys.modules.update(original)


def _remove_modules() -> dict[str, Any]:
    return {name: sys.modules.pop(name) for name in list(sys.modules) if name.partition(".")[0] == "obstore"}
