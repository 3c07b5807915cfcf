"""Entry point of ``tsugi-kpool`` and ``python -m tsugi_kpool``. The commands are in ``cli/``."""

import contextlib
import errno
import importlib
import os
import signal
import sys
import traceback
from collections.abc import Iterator

from .cli.common import CommandError, handling
from .cli.options import read_options
from .util.system import is_windows, write_output_as_utf8

INTERRUPTED = 128 + signal.SIGINT
OUTPUT_CLOSED = 128 + 13  # SIGPIPE, which Windows lacks


def main(arguments: list[str] | None = None) -> int:
    """Run one command and return its exit status. torch and PEFT are imported only after the options are parsed."""
    write_output_as_utf8()
    if is_windows():  # the Fortran runtime of Anaconda's SciPy would abort the process on Ctrl-C
        os.environ.setdefault("FOR_DISABLE_CONSOLE_CTRL_HANDLER", "1")
    try:
        options = read_options(arguments)
        try:
            with handling(exit_interrupted, signal.SIGINT), status_line("importing torch and PEFT ..."):
                command = importlib.import_module(f".cli.{options.command}", __package__)
            return command.main(options)
        except BrokenPipeError:
            raise
        except Exception as error:
            message = describe_error(error)
            if not message:
                raise
        print(f"{options.command}: {message}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print_interrupted()
        return INTERRUPTED
    except BrokenPipeError:  # as in `... doctor | head -1`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # stdout is flushed again at exit
        return OUTPUT_CLOSED


@contextlib.contextmanager
def status_line(text: str) -> Iterator[None]:
    """Show ``text`` on a terminal while the block runs."""
    if not sys.stderr.isatty():
        yield
        return
    print(text, end="", file=sys.stderr, flush=True)
    try:
        yield
    finally:
        print(f"\r{' ' * len(text)}\r", end="", file=sys.stderr, flush=True)


def describe_error(error: Exception) -> str:
    """Return the message of a foreseen failure or the traceback of another, and then the packages that may have caused it.

    It is empty if there is nothing to add to Python's own traceback.
    """
    from .cli.companions import conflicts

    message = str(error) if isinstance(error, CommandError) else describe_disk_error(error)
    advice = [f"{name} {text}" for name, text in conflicts(error).items()]
    if not advice:
        return message
    return "\n".join([message or "".join(traceback.format_exception(error)).rstrip(), *advice])


def describe_disk_error(error: Exception) -> str:
    """Return a message for a full disk or a permission error, and an empty string for any other error."""
    full = os.strerror(errno.ENOSPC)
    if full in str(error) and not isinstance(error, OSError):  # safetensors and torch.save raise their own types
        return f"{full}."
    known = (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EACCES)
    if not isinstance(error, OSError) or error.errno not in known:
        return ""
    return f"{error.strerror}: {error.filename}" if error.filename else f"{error.strerror}."


def print_interrupted() -> None:
    try:
        print("\ninterrupted", file=sys.stderr, flush=True)
    except OSError:  # Ctrl-C has also ended a `tee`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stderr.fileno())  # stderr is flushed again at exit


def exit_interrupted(*_: object) -> None:
    """Exit immediately on Ctrl-C. During import, libraries mistake a KeyboardInterrupt for a missing module and continue."""
    print_interrupted()
    os._exit(INTERRUPTED)


if __name__ == "__main__":
    sys.exit(main())
