"""The step at which a checkpoint resumes, so that no rank skips a batch.

A flush gives every rank the step count of the leading one. A rank that was behind may have run out of data, or have
been stopped by a signal or the clock. Only a later flush can tell: a rank that has run out takes no further step.
"""

from collections.abc import Sequence


class Position:
    """Counts the steps that flushes have credited to ranks which did not take them. It is equal on all ranks."""

    def __init__(self, ranks: int, step: int = 0):
        #: The step count at the start or the resume.
        self.first_step = step
        self._flushed = step  # the step count after the last flush
        self._missed = [0] * ranks
        self._was_behind = [False] * ranks
        #: The most steps that a rank with data has missed.
        self.missed_steps = 0

    def has_advanced(self, steps: Sequence[int]) -> bool:
        """Return whether a rank with one of these step counts has trained since the last flush."""
        return max(steps) > self._flushed

    def flush(self, steps: Sequence[int]) -> None:
        """Note a flush at which the ranks had these step counts."""
        if not self.has_advanced(steps):
            return

        leading = max(steps)
        has_data = [step > self._flushed or not was_behind for step, was_behind in zip(steps, self._was_behind)]
        self._missed = [missed + leading - step for missed, step in zip(self._missed, steps)]
        self._was_behind = [step < leading for step in steps]
        self._flushed = leading
        self.missed_steps = max(missed for missed, counts in zip(self._missed, has_data) if counts)
