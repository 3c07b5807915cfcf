"""``sitecustomize`` of test_pure_python.py: hides from tsugi_kpool what Windows and macOS do not have.

Other packages still see it, because they have been built for Linux.
"""

import builtins
import os
import select
import signal
import socket
import sys
import time
import types

MODULES = {"fcntl", "grp", "pty", "pwd", "resource", "termios", "tty"}
NAMES = {
    os: """O_CLOEXEC O_DIRECTORY O_NOCTTY O_NOFOLLOW O_NONBLOCK chown confstr fchmod fdatasync fork getegid geteuid getloadavg
        getpgid getuid killpg mkfifo nice pipe2 posix_fadvise pread pwrite register_at_fork sched_getaffinity
        sched_setaffinity setsid statvfs sysconf uname wait""",
    select: "epoll poll",
    signal: """SIGALRM SIGBUS SIGCHLD SIGCONT SIGHUP SIGKILL SIGPIPE SIGQUIT SIGSTOP SIGTSTP SIGUSR1 SIGUSR2 SIGWINCH alarm
        pause pthread_sigmask setitimer""",
    socket: "AF_UNIX MSG_DONTWAIT MSG_NOSIGNAL SO_REUSEPORT TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME CLOCK_MONOTONIC clock_gettime",
}


class Restricted(types.ModuleType):
    def __getattr__(self, name):
        module = sys.modules[self.__name__]
        if name in NAMES[module].split():
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        return getattr(module, name)


def restricted_import(name, globals=None, locals=None, fromlist=(), level=0, original=builtins.__import__):
    ours = level == 0 and str((globals or {}).get("__package__")).startswith("tsugi_kpool")
    if ours and name in MODULES:
        raise ModuleNotFoundError(f"No module named {name!r}", name=name)
    module = original(name, globals, locals, fromlist, level)
    return Restricted(name) if ours and module in NAMES else module


builtins.__import__ = restricted_import
