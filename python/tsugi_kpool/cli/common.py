"""Errors, signals and terminal output shared by the commands. Does not import torch."""

import contextlib
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator

from ..util import system, windows
from ..util.texts import first_line, is_run_address, without_key

__all__ = ["CommandError", "colored", "first_line", "handling", "is_run_address", "shell_assignment", "without_key"]

_COLORS = {"red": 31, "green": 32, "yellow": 33}


class CommandError(Exception):
    """An error that ``__main__`` prints without a traceback, before exiting with status 1."""


@contextlib.contextmanager
def handling(handler: Callable[..., object], *numbers: int) -> Iterator[None]:
    """Handle these signals in the block, except those that the caller handles or ignores."""
    with contextlib.ExitStack() as stack:
        for number in numbers:
            default = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
            if threading.current_thread() is threading.main_thread() and signal.getsignal(number) is default:
                signal.signal(number, handler)
                stack.callback(signal.signal, number, default)
        yield


def colored(text: str, color: str) -> str:
    """Color ``text`` if stdout is a terminal and NO_COLOR is unset (https://no-color.org)."""
    if not sys.stdout.isatty() or "NO_COLOR" in os.environ or os.environ.get("TERM") == "dumb":
        return text
    return f"\x1b[{_COLORS[color]}m{text}\x1b[0m" if windows.enable_colors() else text


def shell_assignment(name: str, value: str) -> str:
    """Return the command that sets an environment variable in the user's shell."""
    shell = system.shell_name()
    if shell == "cmd":
        return f'set "{name}={value}"'
    if shell in ("pwsh", "powershell"):
        return "$env:{} = '{}'".format(name, value.replace("'", "''"))
    templates = {"fish": "set -gx {} '{}'", "csh": "setenv {} '{}'", "tcsh": "setenv {} '{}'"}
    return templates.get(shell, "export {}='{}'").format(name, value.replace("'", "'\\''"))
