"""Tells which progress displays are still running."""

import threading


def progress_threads():
    return sum("progress" in thread.name for thread in threading.enumerate())
