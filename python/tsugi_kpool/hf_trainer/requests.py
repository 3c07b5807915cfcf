"""Makes all ranks save, evaluate and stop after the same step, whichever of them asks for it and whenever.

A callback asks by setting a flag of ``TrainerControl``. The flag is cleared and put to a ballot, and is set on all
ranks at the moment that they choose. A request that depends only on the step is granted in that step, because the
leading rank makes it first. One that follows a signal or the clock is granted when the others have reached that rank.
"""

import contextlib
from collections.abc import Callable, Iterator

from transformers import TrainerControl

from ..comm.ballot import Ballots

_SAVE, _EVALUATE, _END_EPOCH, _STOP, _INTERRUPT = 1, 2, 4, 8, 16
_FLAGS = {
    _SAVE: "should_save",
    _EVALUATE: "should_evaluate",
    _END_EPOCH: "should_epoch_stop",
    _STOP: "should_training_stop",
}


class Requests:
    """The requests of one rank's callbacks.

    Args:
        has_common_epochs: Whether the epochs end after the same steps on all ranks.
        on_grant: Is called on all ranks after flags were set, and must wait for the other ranks.
    """

    def __init__(self, ballots: Ballots, has_common_epochs: bool, on_grant: Callable[[TrainerControl], None]):
        self._ballots = ballots
        self._has_common_epochs = has_common_epochs
        self._on_grant = on_grant
        self._granted = 0  # the flags that are set on all ranks
        self._reviews = 0  # in the current event, which identifies a callback
        self._askers: set[int] = set()  # the callbacks that have asked since the last grant
        self._is_in_event = False
        self._is_moment = False  # whether all ranks pass the current event, and can act after it
        self._is_deciding = False  # whether new flags are requests
        #: Whether the ranks have agreed to stop because one of them has called :meth:`interrupt`.
        self.is_interrupted = False

    @contextlib.contextmanager
    def during(self, event: str, control: TrainerControl) -> Iterator[None]:
        """Run the callbacks of an event in this block. An event that a callback causes belongs to the outer one."""
        if self._is_in_event:
            yield
            return

        self._begin_event(event, control)
        self._is_in_event = True
        try:
            yield
        finally:
            self._is_in_event = False
        self.end_event(control)

    def _begin_event(self, event: str, control: TrainerControl) -> None:
        self._reviews = 0
        self._granted &= _flags_of(control)
        if event == "on_epoch_end":  # these flags are from logs, evaluations or checkpoints, which the ranks share
            self._granted = _flags_of(control)

        is_common_end = self._has_common_epochs or bool(self._granted & (_STOP | _END_EPOCH))
        self._is_moment = event == "on_step_end" or (event == "on_epoch_end" and is_common_end)
        self._is_deciding = event in ("on_substep_end", "on_step_end", "on_epoch_end")

    def review(self, control: TrainerControl) -> None:
        """Put new flags to the vote. Call it after each callback, so that the next one sees what is granted.

        A repeated request waits for the end of the event, because the leading rank may be in a callback's collective.
        """
        self._reviews += 1
        if self._withhold(control) and self._is_moment and self._reviews not in self._askers:
            self._askers.add(self._reviews)
            self._decide(control, ends_moment=False)

    def end_event(self, control: TrainerControl) -> None:
        """Follow the other ranks' requests too. Flags that are set later in this event must be equal on all ranks."""
        self._withhold(control)
        if self._is_moment:
            self._decide(control, ends_moment=True)
        self._is_moment = self._is_deciding = False

    def exempt(self, control: TrainerControl, decide: Callable[[], bool]) -> bool:
        """Return ``decide()``. The flags that it sets need no ballot, because it sets them on all ranks alike."""
        before = _flags_of(control)
        result = decide()
        self._granted |= _flags_of(control) & ~before
        return result

    def interrupt(self, control: TrainerControl) -> None:
        """Ask to save and stop, in order to be resumed. What was granted before still holds."""
        self._ballots.add(_SAVE | _STOP | _INTERRUPT)
        _set(control, self._granted, True)

    def close(self) -> None:
        """Call it on all ranks, after the last event that can grant a request."""
        self._ballots.close()

    def _withhold(self, control: TrainerControl) -> bool:
        """Turn the flags that were not granted into wishes, and return whether there were any."""
        if not self._is_deciding:
            return False
        self._granted &= _flags_of(control)
        wish = _flags_of(control) & ~self._granted
        self._ballots.add(wish)
        _set(control, wish, False)
        return bool(wish)

    def _decide(self, control: TrainerControl, ends_moment: bool) -> None:
        while granted := self._ballots.decide(ends_moment=ends_moment):
            self.is_interrupted |= bool(granted & _INTERRUPT)
            self._granted |= granted
            self._askers.clear()
            _set(control, granted, True)
            self._on_grant(control)


def _flags_of(control: TrainerControl) -> int:
    return sum(bit for bit, name in _FLAGS.items() if getattr(control, name))


def _set(control: TrainerControl, flags: int, value: bool) -> None:
    for bit, name in _FLAGS.items():
        if flags & bit:
            setattr(control, name, value)
