"""Time, waiting and threads. The protocol uses nothing else for these, so that tests can run it in simulated time."""

import threading
import time
from collections.abc import Callable


class Clock:
    """Lets the threads of one process wait for each other."""

    def __init__(self) -> None:
        self._changed = threading.Condition()

    def now(self) -> float:
        return time.monotonic()

    def unix_time(self) -> float:
        return time.time()

    def wait(self, is_ready: Callable[[], object], seconds: float) -> bool:
        """Wait up to ``seconds`` until ``is_ready()``, which is evaluated again after each :meth:`notify`."""
        deadline = time.monotonic() + seconds
        with self._changed:
            while not (result := is_ready()) and (remaining := deadline - time.monotonic()) > 0:
                self._changed.wait(min(remaining, 0.5))  # on Windows, Ctrl-C takes effect only between waits
        return bool(result)

    def notify(self) -> None:
        with self._changed:
            self._changed.notify_all()

    def spawn(self, function: Callable[[], None]) -> None:
        threading.Thread(target=function, name=f"tsugi_kpool {function.__name__}", daemon=True).start()
